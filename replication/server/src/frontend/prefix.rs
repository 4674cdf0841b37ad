//! Reads the records of all streams of a prefix, which may be in several logs.
//!
//! The read index is an LSN after all records that were acknowledged when it was requested. A round
//! scans each log once. A watch tells a reader when a log has new records of its prefix.
//!
//! A node reads its own replica of a log if the replica has reached the read index. A witness, and
//! a node that lags, read through the leader, and poll it. With a replica, a reader sleeps until
//! its prefix has new records, and then skips the unrelated ones without reading them.
//!
//! Invariants
//!  PREFIX-1. A position is never ahead of what is committed. See `Log::scan`.
//!  PREFIX-2. A reader reports that there are no more records only after it has scanned all records
//!      that were acknowledged before the call. Test:
//!      `a_lagging_node_reads_a_prefix_through_the_leader` in tests/node_streams/responses.rs.

mod remote;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::logs::log_numbers_for_prefix;
use cairnlog_client::wire::prefix::{Isolation, Located, Scan, Scanned};
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamRecord;
use cairnlog_protocol::history::{HistoryPosition, UNKNOWN_LINEAGE};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use self::remote::scan_remotely;
use super::NodeStreams;
use super::read_index::ReadIndex;
use super::route::{Need, local_log, with_time_limit};
use crate::node::Log;
use crate::node::read::prefix::NamedRecord;
use crate::node::read::watch::PrefixWatch;

/// The shortest time from a round without records to the next round.
const ROUND_PAUSE: Duration = Duration::from_millis(10);
/// A waiting reader polls a log this often if this node does not see the commits of that log.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Once its wait time is over, a reader that has not reached the end of the logs keeps scanning for
/// at most this long.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
/// A scan counts as this many reads of its log. Besides the batch that it reads, it holds copies of
/// the records, for which the caller can reserve memory only when it has got them.
const READ_PERMITS_PER_SCAN: u32 = 4;

/// The position of a reader of a prefix in each log. The default is before the oldest records.
///
/// A front end can serialize it and give it to its client. It is valid on every node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixPosition(BTreeMap<u32, HistoryPosition>);

/// The position before the oldest record. It applies to each log for which a [`PrefixPosition`] has
/// no entry.
const OLDEST: HistoryPosition = HistoryPosition { writer: UNKNOWN_LINEAGE, next_lsn: Lsn::NONE };

/// A record of one of the streams of a prefix.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PrefixRecord {
    /// The name of the stream.
    pub stream: Arc<str>,
    /// The record, with its number in the stream.
    pub record: StreamRecord,
    /// The position after this record.
    pub position: PrefixPosition,
}

/// The result of [`PrefixReader::next_batch`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PrefixBatch {
    /// The records. Those of one log are in the order of that log.
    pub records: Vec<PrefixRecord>,
    /// False if the reader has passed all records that were acknowledged before the call, except
    /// those that wait for `open_transaction`.
    pub may_have_more: bool,
    /// The record before which the reader has stopped in one log, until its transaction ends.
    pub open_transaction: Option<UnstableRecord>,
}

/// A record at or after the [stable end](cairnlog_client::StreamInfo::stable_end) of its stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnstableRecord {
    /// The name of the stream.
    pub stream: String,
    /// The number of the record in the stream.
    pub sequence: u64,
}

/// Reads the records of all streams whose names begin with a prefix. It skips commands, which fence
/// or trim a stream. By default it stops before a record in an open Kafka transaction.
#[derive(Debug)]
pub struct PrefixReader {
    streams: NodeStreams,
    prefix: String,
    position: PrefixPosition,
    isolation: Isolation,
    read_index: ReadIndex,
    /// True from the creation of the reader until its first batch, which can reuse the read index
    /// that was just obtained.
    is_read_index_fresh: bool,
    /// By the number of the log. Only logs with a current replica on this node are watched.
    watches: BTreeMap<u32, WatchedLog>,
}

#[derive(Debug)]
struct WatchedLog {
    /// A digest of the lineage of the watched replica.
    lineage: u32,
    watch: PrefixWatch,
}

/// The combined result of scanning each log once.
struct Round {
    records: Vec<PrefixRecord>,
    is_at_end: bool,
    open_transaction: Option<UnstableRecord>,
}

impl PrefixPosition {
    /// Where a reader of a prefix resumes, if a restore, a rollback or a forced promotion has
    /// removed records before this position: in each such log, at the first record that may differ
    /// from what the reader has seen. `None` if the position belongs to the history of all logs.
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn resumed(
        &self,
        streams: &NodeStreams,
    ) -> Result<Option<PrefixPosition>, ClientError> {
        let existing_logs = streams.logs_of_prefix("").await?;
        let mut resumed = PrefixPosition::default();
        for (number, in_log) in &self.0 {
            if !existing_logs.contains(number) {
                continue;
            }
            let log = streams.log(*number)?;
            let Some(lsn) = log.divergence(*in_log).await? else {
                resumed.0.insert(*number, *in_log);
                continue;
            };
            // Without a record in common, the reader begins at the oldest one.
            let history = log.history().await?;
            if lsn > history.first_lsn() {
                resumed.0.insert(*number, streams.position_before(*number, lsn));
            }
        }
        Ok((resumed != *self).then_some(resumed))
    }
}

impl PrefixReader {
    /// Begins to read the streams whose names begin with `prefix`. Returns `None` if the logs no
    /// longer have all records after `position`: retention has removed some, or a restore has
    /// replaced them. See [`PrefixPosition::resumed`].
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn open(
        streams: &NodeStreams,
        prefix: &str,
        position: PrefixPosition,
    ) -> Result<Option<PrefixReader>, ClientError> {
        let reader = PrefixReader::new(streams, prefix, position).await?;
        let existing_logs = log_numbers_for_prefix(reader.read_index.logs(), "");
        for number in reader.position.0.keys() {
            // A log that is not in the list was lost, and another log has its prefix.
            if !existing_logs.contains(number) {
                return Ok(None);
            }
            // With both limits at 0, the scan only checks that the position is still in the log.
            if !reader.scan(*number, 0, 0).await?.is_kept {
                return Ok(None);
            }
        }
        Ok(Some(reader))
    }

    /// A reader whose position has not been checked.
    pub(super) async fn new(
        streams: &NodeStreams,
        prefix: &str,
        position: PrefixPosition,
    ) -> Result<PrefixReader, ClientError> {
        Ok(PrefixReader {
            streams: streams.clone(),
            prefix: prefix.to_owned(),
            position,
            isolation: Isolation::Stable,
            read_index: streams.read_index(prefix).await?,
            is_read_index_fresh: true,
            watches: BTreeMap::new(),
        })
    }

    /// With `false`, the reader also returns the records of open Kafka transactions, which may be
    /// aborted later. Default: `true`.
    #[must_use]
    pub fn with_stable(self, is_stable: bool) -> PrefixReader {
        let isolation = if is_stable { Isolation::Stable } else { Isolation::Unstable };
        PrefixReader { isolation, ..self }
    }

    /// The position after all records that the reader has returned or skipped.
    #[must_use]
    pub fn position(&self) -> &PrefixPosition {
        &self.position
    }

    /// Returns the next records, and waits for some until `wait_until`. The logs share both limits
    /// equally, but each log may return one record, however long it is.
    ///
    /// # Errors
    /// A log has no leader before the deadline, or cannot be read. No record is skipped then.
    pub async fn next_batch(
        &mut self,
        records_max: usize,
        bytes_max: usize,
        wait_until: Instant,
    ) -> Result<PrefixBatch, ClientError> {
        let mut is_read_index_fresh = std::mem::take(&mut self.is_read_index_fresh);
        loop {
            // A reader that never waits needs no watches.
            if Instant::now() < wait_until || !self.watches.is_empty() {
                self.renew_watches()?;
            }
            let Round { records, is_at_end, open_transaction } =
                self.read_round(records_max, bytes_max).await?;
            let now = Instant::now();
            if !records.is_empty() {
                return Ok(PrefixBatch { records, may_have_more: true, open_transaction });
            }

            if !is_at_end {
                if now >= wait_until + SEARCH_TIMEOUT {
                    return Ok(PrefixBatch { records, may_have_more: true, open_transaction });
                }
            } else if now < wait_until {
                // Scan again after the next change, or when the wait time is over. Before an open
                // transaction, also poll: a trim or a deletion can remove its records, and wakes no
                // reader.
                let poll_at = open_transaction.map_or(wait_until, |_| now + POLL_INTERVAL);
                let _ = timeout_at(wait_until.min(poll_at), self.wait_for_change()).await;
            } else if is_read_index_fresh {
                return Ok(PrefixBatch { records, may_have_more: false, open_transaction });
            } else {
                // If this node is partitioned, its replicas lack the latest records. So obtain a
                // new read index from the leaders, and scan once more before reporting the end.
                self.read_index = self.streams.read_index(&self.prefix).await?;
                is_read_index_fresh = true;
            }
            sleep_until(now + ROUND_PAUSE).await;
        }
    }

    /// The logs that can have streams of the prefix, including logs that are newer than the
    /// read index.
    fn logs(&self) -> Result<Vec<u32>, ClientError> {
        let current = self.streams.process()?.logs.list();
        let of_read_index = self.read_index.logs();
        let newest = if current.version > of_read_index.version { &current } else { of_read_index };
        Ok(log_numbers_for_prefix(newest, &self.prefix))
    }

    /// Scans each log once. The position advances only if all scans succeed.
    async fn read_round(
        &mut self,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Round, ClientError> {
        let logs = self.logs()?;
        // Divide the limits among the logs, so that a busy log does not starve the others. Request
        // at least one record, because a limit of 0 would read nothing.
        let records_max = records_max.div_ceil(logs.len()).max(1);
        let bytes_max = bytes_max / logs.len();

        let mut position = self.position.clone();
        let mut round = Round { records: Vec::new(), is_at_end: true, open_transaction: None };
        for number in logs {
            if self.is_at_end_of_replica(number) {
                continue;
            }
            let scanned = self.scan(number, records_max, bytes_max).await?;
            if !scanned.is_kept {
                let text = format!(
                    "records of log {number} were deleted before this read reached them, or the \
                     history of that log has changed"
                );
                return Err(ClientError::retryable(text));
            }

            if scanned.next > position.0.get(&number).unwrap_or(&OLDEST).next_lsn {
                self.streams.learn_history(number, scanned.next).await?;
            }
            let lineage = scanned.lineage;
            let is_same_lineage = self.streams.known_history(number).newest_lineage() == lineage;
            let positions = self.streams.log(number)?.positions_up_to(scanned.next);
            let position_before = |next_lsn| {
                if is_same_lineage {
                    positions.before(next_lsn)
                } else {
                    HistoryPosition { writer: lineage, next_lsn }
                }
            };
            for (stream, record) in scanned.records {
                position.0.insert(number, position_before(record.record.lsn.next()));
                if record.record.envelope().command().is_none() {
                    round.records.push(PrefixRecord { stream, record, position: position.clone() });
                }
            }
            if scanned.next > Lsn::NONE {
                position.0.insert(number, position_before(scanned.next));
            }
            round.is_at_end &= scanned.is_at_end;
            if let Some(Located { stream, sequence, .. }) = scanned.unstable {
                round.open_transaction = Some(UnstableRecord { stream, sequence });
            }
        }
        self.position = position;
        Ok(round)
    }

    /// Scans one log from the position on.
    async fn scan(
        &self,
        number: u32,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Scanned<NamedRecord>, ClientError> {
        let start = self.position.0.get(&number).unwrap_or(&OLDEST);
        let scan = Scan {
            prefix: self.prefix.clone(),
            from: start.next_lsn,
            lineage: start.writer,
            records_max,
            bytes_max,
        };
        let log = self.streams.log(number)?;
        let node = log.node()?;

        let need = Need::RecordsBefore(self.read_index.lsn_of(number));
        let scanned = async {
            if let Some(replica) = local_log(&node, need) {
                let replay_permit =
                    replica.replay_permits.take_for_scan(replica.engine(), scan.from).await;
                let permit =
                    Arc::clone(&log.read_permits).acquire_many_owned(READ_PERMITS_PER_SCAN).await;
                let permits = (replay_permit, permit);
                match replica
                    .scan(scan.clone(), self.isolation, log.lineage_digest(), permits)
                    .await
                {
                    Ok(Some(scanned)) => return Ok(scanned),
                    Ok(None) => {}
                    Err(error) if !replica.leads() && replica.may_read_elsewhere(&error) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let _permit = log.remote_scan_permits.acquire().await;
            scan_remotely(node.client(), number, scan, self.isolation).await
        };
        with_time_limit(scanned).await
    }

    /// Replaces the watches before a round, and moves the position past the unrelated records that
    /// the old ones have seen. So the position of a quiet prefix stays ahead of retention.
    fn renew_watches(&mut self) -> Result<(), ClientError> {
        let mut watches = BTreeMap::new();
        for number in self.logs()? {
            if self.current_replica(number).is_some() {
                let log = self.streams.log(number)?;
                let watch = log.watch_prefix(&self.prefix);
                watches.insert(number, WatchedLog { lineage: log.lineage_digest(), watch });
            }
        }
        // The old watches end after the new ones have begun, so that no commit lies between them.
        for (number, old) in std::mem::replace(&mut self.watches, watches) {
            let history = self.streams.known_history(number);
            if let Some(position) = self.position.0.get_mut(&number)
                && history.newest_lineage() == old.lineage
                && history.divergence(*position).is_none()
            {
                let next_lsn = old.watch.skip_unrelated(position.next_lsn);
                if next_lsn > position.next_lsn {
                    *position = self.streams.position_before(number, next_lsn);
                }
            }
        }
        Ok(())
    }

    /// Whether the position is at the end of a watched log, so that a scan would find nothing.
    fn is_at_end_of_replica(&self, number: u32) -> bool {
        let Some(watched) = self.watches.get(&number) else { return false };
        let Some(replica) = self.current_replica(number) else { return false };
        let Some(position) = self.position.0.get(&number) else { return false };
        position.next_lsn == replica.committed_lsn()
            && replica.history_cache.history_in(watched.lineage).divergence(*position).is_none()
    }

    /// Returns when the prefix may have new records, or a new log.
    async fn wait_for_change(&mut self) {
        let Ok(mut list) = self.streams.process().map(|process| process.logs.known.clone()) else {
            return;
        };
        list.mark_unchanged();
        let Ok(logs) = self.logs() else { return };
        let must_poll = logs.iter().any(|number| !self.watches.contains_key(number));

        let mut changes = Vec::new();
        for watched in self.watches.values_mut() {
            changes.push(Box::pin(watched.watch.changed()));
        }
        let any_change = poll_fn(|context| {
            for change in &mut changes {
                if change.as_mut().poll(context).is_ready() {
                    return Poll::Ready(());
                }
            }
            Poll::Pending
        });
        tokio::select! {
            () = any_change => {}
            _ = list.changed() => {}
            () = sleep(POLL_INTERVAL), if must_poll => {}
        }
    }

    /// The replica of a log on this node, if it has reached the read index.
    fn current_replica(&self, number: u32) -> Option<Arc<Log>> {
        let node = self.streams.log(number).ok()?.node().ok()?;
        local_log(&node, Need::RecordsBefore(self.read_index.lsn_of(number))).cloned()
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_client::Ack;
    use cairnlog_engine::sim::SimDisk;
    use cairnlog_engine::streams::{StreamAppend, StreamSettings};
    use tokio::time::timeout;

    use super::*;
    use crate::server::handle::tests::{log, start_on};

    async fn create_with_record(streams: &NodeStreams, name: &str) {
        let part = StreamAppend::to(name).creating_new(StreamSettings::default()).record("x");
        streams.append(&[part], Ack::Quorum).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow"]
    async fn a_quiet_reader_passes_other_records_without_a_scan() {
        let server = start_on(&SimDisk::new(1));
        let streams = server.streams();
        create_with_record(&streams, "other").await;
        let opened = PrefixReader::open(&streams, "quiet/", PrefixPosition::default()).await;
        let mut reader = opened.unwrap().unwrap();

        // Readers poll until the task that wakes them has noticed that the log has streams.
        for attempt in 0.. {
            assert!(attempt < 100, "each unrelated record wakes the reader");
            reader.renew_watches().unwrap();
            assert!(reader.read_round(10, 1000).await.unwrap().records.is_empty());
            create_with_record(&streams, &format!("other/{attempt}")).await;
            let end_lsn = log(&server).committed_lsn();
            let is_woken = timeout(POLL_INTERVAL, reader.wait_for_change()).await.is_ok();
            reader.renew_watches().unwrap();
            if !is_woken && reader.position.0[&1].next_lsn >= end_lsn {
                break;
            }
        }

        create_with_record(&streams, "quiet/new").await;
        create_with_record(&streams, "other/last").await;
        timeout(Duration::from_secs(60), reader.wait_for_change()).await.unwrap();
        let batch = reader.next_batch(10, 1000, Instant::now()).await.unwrap();
        assert_eq!(batch.records.len(), 1);
        server.shutdown().await.unwrap();
    }
}
