//! Verifies what the checksums of a compacted log cannot show: that it has a usable checkpoint, and
//! every record that is alive in that checkpoint. Streams also need a checkpoint if the log has
//! dropped its oldest segments.
//!
//! A record is alive in a checkpoint if its stream still has it there. The horizon is the LSN
//! before which compaction may have removed records, so only a checkpoint at or after the horizon
//! can restore the streams.

use std::io::{self, BufReader};

use super::{DamagedFile, VerifyReport, read_horizon_lsn};
use crate::directory::superblock::SuperblockStore;
use crate::disk::Disk;
use crate::format::checkpoint::{Kind, file_name};
use crate::format::{BatchHeader, Superblock};
use crate::streams::server::LivingCheck;
use crate::{Fault, Lsn, checkpoint};

/// Looks for the records that are alive in one checkpoint. The default looks for none.
#[derive(Debug, Default)]
pub(super) struct StreamsCheck {
    checkpoint_lsn: Lsn,
    live: Option<LivingCheck>,
}

impl StreamsCheck {
    /// Reads the newest usable checkpoint if the streams need one, or reports that there is none.
    pub(super) fn begin(
        disk: &dyn Disk,
        superblock: &Superblock,
        report: &mut VerifyReport,
    ) -> io::Result<StreamsCheck> {
        let horizon_lsn = report.horizon_lsn;
        let start_lsn = horizon_lsn.max(superblock.first_lsn);
        // While a snapshot is installed, its checkpoint does not have its final name yet, and must
        // not be reported as missing.
        let has_trimmed_streams = superblock.first_lsn > Lsn::FIRST
            && !superblock.cut.installs_snapshot()
            && SuperblockStore::read_requirements(disk)?.level.has_streams();
        if horizon_lsn == Lsn::NONE && !has_trimmed_streams {
            return Ok(StreamsCheck::default());
        }
        let listed = checkpoint::list(disk, Kind::State)?;
        let mut lsns = listed.clone();
        lsns.retain(|lsn| *lsn >= start_lsn);
        // Prefer checkpoints within the verified records. A writer may have taken later ones
        // meanwhile.
        lsns.sort_by_key(|lsn| *lsn > report.end_lsn);
        let (usable, _) = checkpoint::newest(disk, Kind::State, &lsns, superblock.log_id, &|| ());
        if let Some(checkpoint) = usable {
            if horizon_lsn == Lsn::NONE {
                return Ok(StreamsCheck::default());
            }
            let checkpoint_lsn = checkpoint.lsn();
            let live = LivingCheck::new(&mut BufReader::new(checkpoint))?;
            return Ok(StreamsCheck { checkpoint_lsn, live });
        }

        if checkpoint::list(disk, Kind::State)? != listed {
            report.notes.push(OUTDATED_NOTE.to_owned());
            return Ok(StreamsCheck::default());
        }
        if lsns.is_empty() {
            let name = file_name(Kind::State, start_lsn);
            report.damaged_files.push(DamagedFile { name, fault: Fault::Missing });
        }
        report.notes.push(format!(
            "no checkpoint from LSN {start_lsn} on is usable, so the streams cannot \
             be opened. Restore the directory from a backup; `read --dir` still prints its records"
        ));
        Ok(StreamsCheck::default())
    }

    /// Adds the next intact batch.
    pub(super) fn add(&mut self, header: &BatchHeader, batch: &[u8]) {
        if let Some(live) = &mut self.live {
            // If the lengths of the records are inconsistent, the records count as missing.
            let _ = live.add(header, batch);
        }
    }

    /// Reports the live records that no batch had.
    pub(super) fn finish(self, disk: &dyn Disk, report: &mut VerifyReport) -> io::Result<()> {
        let Some(live) = self.live else { return Ok(()) };
        if report.writer_lives && read_horizon_lsn(disk)? > self.checkpoint_lsn {
            report.notes.push(OUTDATED_NOTE.to_owned());
        } else {
            report.missing_records = live.finish();
        }
        Ok(())
    }
}

const OUTDATED_NOTE: &str = "the streams were not checked for missing records: the writer replaced \
                             their checkpoint during the check";
