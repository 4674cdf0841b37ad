//! Searches one log for the records of all streams below a prefix.
//!
//! Invariant P1. A scan shows committed records only, and passes over a record only because of a
//! deletion or a trim that is committed. See `Log::committed_view`.

use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::FolderRecord;

use super::look::Stopped;
use crate::node::Log;
use crate::protocol::lineages::{end_of_common, lineage_digest};
use crate::wire::prefix::{Located, Scan, Scanned};

/// Most records that a leader locates for another node at once.
const LOCATED_MAX: usize = 1000;
/// Most bytes of these records, unless one record is longer.
const LOCATED_BYTES_MAX: usize = 1 << 20;

impl Log {
    /// A mark of the lineage of this log. May wait for the disk.
    pub(crate) fn lineage(&self) -> u32 {
        lineage_digest(self.storage.identity().lineage_id)
    }

    /// Whether this log, which is in `own_lineage`, still has the record that had this LSN in
    /// `lineage`. True if that is unknown.
    pub(crate) fn has_kept(&self, own_lineage: u32, lineage: u32, lsn: Lsn) -> bool {
        if lineage == own_lineage || lineage == 0 || own_lineage == 0 || lsn == Lsn::NONE {
            return true;
        }
        lsn < end_of_common(&self.storage.replica().log().epochs(), lineage)
    }

    /// Scans the copy of this node, which is in `own_lineage`. `None` if only the leader can tell.
    /// `permit` is held while the log is read, and not while a leader waits for a commit.
    pub(crate) async fn scan(
        self: &Arc<Self>,
        scan: Scan,
        own_lineage: u32,
        permit: impl Send + 'static,
    ) -> Result<Option<Scanned<FolderRecord>>, Stopped> {
        let Scan { prefix, from, lineage, records_max, bytes_max } = scan;
        let first_lsn = self.storage.replica().log().first_lsn();
        let end_lsn = self.committed_lsn();
        let last_read = Lsn::new(from.get().saturating_sub(1));
        let is_kept = from == Lsn::NONE
            || (first_lsn <= from && self.has_kept(own_lineage, lineage, last_read));
        let nothing = Scanned {
            is_kept,
            lineage: own_lineage,
            records: Vec::new(),
            next: from,
            is_at_end: false,
        };
        if !is_kept || records_max == 0 {
            return Ok(Some(nothing));
        }
        if !self.has_streams() {
            // A copy that began with a snapshot may lack the only records of streams.
            let is_sure = self.led().is_some() || first_lsn <= from.max(Lsn::FIRST);
            return Ok(is_sure.then_some(Scanned { is_at_end: true, ..nothing }));
        }
        let limits = (records_max, bytes_max);
        let read = self.committed_view(move |streams| {
            let _permit = permit;
            streams.read_folder(&prefix, from, limits)
        });
        let Some((records, next)) = read.await? else { return Ok(None) };
        Ok(Some(Scanned { records, next, is_at_end: next >= end_lsn, ..nothing }))
    }

    /// Scans the log of this leader for another node, with all that was acknowledged so far.
    /// `permit` waits for the memory to read.
    pub(crate) async fn locate(
        self: &Arc<Self>,
        mut scan: Scan,
        permit: impl Future<Output: Send + 'static>,
    ) -> Result<Scanned<Located>, Stopped> {
        self.commit_point().await?;
        scan.records_max = scan.records_max.min(LOCATED_MAX);
        scan.bytes_max = scan.bytes_max.min(LOCATED_BYTES_MAX);
        let lineage = self.in_thread(Log::lineage).await?;
        let scanned =
            self.scan(scan, lineage, permit.await).await?.ok_or_else(|| self.not_leading())?;
        let locate = |(stream, record): &FolderRecord| Located {
            stream: stream.to_string(),
            sequence: record.sequence,
            lsn: record.record.lsn,
        };
        Ok(scanned.with(scanned.records.iter().map(locate).collect()))
    }
}
