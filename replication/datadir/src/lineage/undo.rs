//! Undoes a rollback. The rollback has saved the records that it removed in a fork file, and this
//! appends them again, at their old LSNs.
//!
//! Crash: the log has some of these records. A second undo appends the others.

use std::path::Path;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::{OpenError, ReadError};
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::replica::{Identity, LeaderId, Promise, Replica};
use cairnlog_engine::{Config, LogReader, Lsn, LsnRange};

use super::rollback::rollback_config;
use super::rollback_target::check_end_is_known;
use super::{LineageError, StoppedLog, go_on_alone};
use crate::cluster_state;

/// Undoes a rollback: restores the removed records at their old LSNs, with their streams, producers
/// and timestamps. Fails if anything else has been appended since. If other nodes have joined a
/// server's log in the meantime, the log starts another lineage without those nodes.
///
/// # Errors
/// [`LineageError`]. After a crash or an I/O error, repeat the call.
pub fn undo(directory: &Path, lsn: Lsn, epoch: Epoch) -> Result<LsnRange, LineageError> {
    StoppedLog::at(directory)?.undo(lsn, epoch)
}

impl StoppedLog {
    /// See [`undo`].
    pub(super) fn undo(&self, lsn: Lsn, epoch: Epoch) -> Result<LsnRange, LineageError> {
        let mut fork = ForkReader::open_on(self.disk(), lsn, epoch)?;
        let restored = lsn..fork.header().end_lsn;
        let reader = self.reader()?;
        check_end_is_known(&reader)?;
        let end_lsn = reader.range().end;
        let mut missing = ForkReader::open_on(self.disk(), lsn, epoch)?;
        if !skip_restored_records(&mut missing, &reader)? {
            return Err(LineageError::Continued { lsn, end_lsn, epoch });
        }
        // A reader keeps the segments from being rewritten in place.
        drop(reader);
        // An earlier call has appended all records.
        if end_lsn > lsn && end_lsn == restored.end {
            return Ok(restored);
        }

        // Refuse before the lineage or the epoch changes.
        fork.check_not_compacted()?;
        let first_time_ms = missing.next_record()?.map(|record| record.time_ms);
        let config = rollback_config(self, fork.header().content_bytes)?;
        if self.other_members()? > 0 {
            self.leave_other_members(&fork, config.clone())?;
        }

        match self.open(config.clone()) {
            // The log of a server accepts records only from a leader.
            Err(OpenError::Replica(_)) => {
                let replica = self.open_replica(config)?;
                if let Some(time_ms) = first_time_ms {
                    // If the node has run since the rollback, its log ends with newer epoch starts.
                    replica.rewind_time(time_ms)?;
                }
                // A record cannot be older than its epoch, so backdate the epoch to the first one.
                lead_new_epoch(&replica, first_time_ms.unwrap_or(0))?;
                fork.append_to(replica.log())?;
                replica.close()?;
            }
            opened => {
                let log = opened?;
                fork.append_to(&log)?;
                log.close()?;
            }
        }
        Ok(restored)
    }

    /// Starts a lineage without the nodes that have joined since the rollback.
    fn leave_other_members(&self, fork: &ForkReader, config: Config) -> Result<(), LineageError> {
        let replica = self.open_replica(config)?;
        let own_lineage = replica.identity().lineage_id;
        replica.close()?;
        // A rollback starts a new lineage. So a fork from the current lineage was created by a
        // leader change, and must not be undone.
        if fork.header().lineage_id == own_lineage {
            return Err(LineageError::Replaced { lsn: fork.header().lsn });
        }
        go_on_alone(self.directory(), None, false).map(drop)
    }
}

/// Moves `fork` past the records that an earlier undo has appended. Returns false if the log ends
/// before the fork, or has other records at its LSNs.
fn skip_restored_records(fork: &mut ForkReader, reader: &LogReader) -> Result<bool, LineageError> {
    let lsns = fork.header().lsn..reader.range().end;
    if lsns.is_empty() {
        return Ok(lsns.start == lsns.end);
    }
    if lsns.start < reader.range().start || lsns.end > fork.header().end_lsn {
        return Ok(false);
    }
    for record in reader.iter(lsns)? {
        let record = match record {
            Err(ReadError::Lost { .. } | ReadError::Removed { .. }) => return Ok(false),
            record => record?,
        };
        let is_same = fork.next_record()?.is_some_and(|saved| {
            saved.lsn == record.lsn
                && saved.time_ms == record.time_ms
                && saved.bytes() == record.bytes()
        });
        if !is_same {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Makes a replica without other members the leader of a new epoch that starts at `time_ms`.
fn lead_new_epoch(replica: &Replica, time_ms: u64) -> Result<(), LineageError> {
    replica.log().set_wall_clock(move || time_ms);
    let Identity { incarnation, nonce, .. } = replica.identity();
    let members = cluster_state::decode(&replica.log().cell()).unwrap_or_default().members;
    let node = members.node_of(incarnation).ok_or(LineageError::Nameless)?;
    let leader = LeaderId { node: node.get(), incarnation, nonce };
    replica.promise(Promise { epoch: replica.epoch().next(), leader })?;
    replica.lead()?.wait()?;
    Ok(())
}
