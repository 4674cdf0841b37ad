//! Searches one log for the records of all streams of a prefix.
//!
//! Invariants
//!  SCANPREFIX-1. A scan returns committed records only, and skips a record only because of a
//!      deletion or a trim that is committed. See `Log::committed_view`.

use std::sync::Arc;

use cairnlog_client::wire::prefix::{Isolation, Located, Scan, Scanned};
use cairnlog_engine::Lsn;
use cairnlog_engine::cold::{ColdAccess, with_cold_access};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::streams::{StreamError, StreamRecord};
use cairnlog_protocol::history::HistoryPosition;

use crate::node::error::RequestError;
use crate::node::{ColdReads, Log};

/// The maximum number of records whose LSNs a leader looks up for another node in one request.
const LOCATED_RECORDS_MAX: usize = 1000;
/// The maximum total size of these records, unless one record is longer.
const LOCATED_BYTES_MAX: usize = 1 << 20;

/// The name of a stream, and a record of that stream.
pub(crate) type NamedRecord = (Arc<str>, StreamRecord);

impl Log {
    /// Scans the replica of this node, which is in `own_lineage`. `None` if only the leader can
    /// serve the scan. `permit` is held while the log is read, but not while a leader waits for a
    /// commit.
    pub(crate) async fn scan(
        self: &Arc<Self>,
        scan: Scan,
        isolation: Isolation,
        own_lineage: u32,
        permit: impl Send + 'static,
    ) -> Result<Option<Scanned<NamedRecord>>, RequestError> {
        let Scan { prefix, from, lineage, records_max, bytes_max } = scan;
        if from < self.engine().first_lsn() {
            ColdReads::learn_oldest_lsn(self).await?;
        }
        let first_lsn = self.engine().oldest_lsn();
        let end_lsn = self.committed_lsn();

        // The position is still valid (kept) if retention has not removed the next record, and the
        // last record that was read has survived any change of history. `Lsn::NONE` starts at the
        // oldest record, and is always valid.
        let position = HistoryPosition { writer: lineage, next_lsn: from };
        let is_kept = from == Lsn::NONE
            || (first_lsn <= from
                && self.history_cache.history_in(own_lineage).divergence(position).is_none());
        if !is_kept && from > end_lsn && !self.leads() {
            // This replica may only lack the epoch of the position yet.
            return Ok(None);
        }
        let empty = Scanned {
            is_kept,
            lineage: own_lineage,
            records: Vec::new(),
            next: from,
            is_at_end: false,
            unstable: None,
        };
        if !is_kept || records_max == 0 {
            return Ok(Some(empty));
        }

        if !self.has_streams() {
            // This replica has seen no streams. But if it began with a snapshot, the only records
            // of streams may lie before its first LSN, and then the leader has to serve the scan.
            let is_complete = self.leads() || first_lsn <= from.max(Lsn::FIRST);
            return Ok(is_complete.then_some(Scanned { is_at_end: true, ..empty }));
        }

        let read_page = move |streams: &ReplicaStreams, records_max| {
            let (mut records, next) =
                streams.read_folder(&prefix, from, (records_max, bytes_max))?;
            let unstable = match isolation {
                Isolation::Stable => streams.keep_stable(&mut records),
                Isolation::Unstable => None,
            };
            let is_at_end = next >= end_lsn;
            let mut scanned =
                Scanned { is_kept, lineage: own_lineage, records, next, is_at_end, unstable: None };
            if let Some(record) = unstable {
                scanned.stop_before(place_of(&record));
            }
            Ok::<_, StreamError>(scanned)
        };
        let attempt = read_page.clone();
        let read = self.records_view(move |streams| {
            let _permit = permit;
            match with_cold_access(ColdAccess::Load, || attempt(streams, records_max)) {
                Err(error) if error.is_cold_miss() => Ok(None),
                scanned => scanned.map(Some),
            }
        });
        match read.await? {
            Some(None) => {}
            scanned => return Ok(scanned.flatten()),
        }
        // Without the permit, the scan returns one record. The next one finds its object cached.
        let _search = self.cold.search_permit().await;
        let wait = move |streams: &ReplicaStreams| {
            with_cold_access(ColdAccess::Wait, || read_page(streams, 1))
        };
        self.records_view(wait).await
    }

    /// On the leader: scans the log for another node, including every record acknowledged so far,
    /// and returns only the locations of the records. `permit` is a future that reserves the memory
    /// that the read needs.
    pub(crate) async fn locate(
        self: &Arc<Self>,
        mut scan: Scan,
        permit: impl Future<Output: Send + 'static>,
    ) -> Result<Scanned<Located>, RequestError> {
        self.read_lsn().await?;
        scan.records_max = scan.records_max.min(LOCATED_RECORDS_MAX);
        scan.bytes_max = scan.bytes_max.min(LOCATED_BYTES_MAX);
        let lineage = self.run_blocking(|log| log.history_cache.lineage()).await?;
        let replay_permit = self.replay_permits.take_for_scan(self.engine(), scan.from).await;
        let permits = (replay_permit, permit.await);
        let Some(scanned) = self.scan(scan, Isolation::Unstable, lineage, permits).await? else {
            return Err(self.not_leading().into());
        };

        Ok(scanned.with(scanned.records.iter().map(place_of).collect()))
    }
}

fn place_of((stream, record): &NamedRecord) -> Located {
    Located { stream: stream.to_string(), sequence: record.sequence, lsn: record.record.lsn }
}
