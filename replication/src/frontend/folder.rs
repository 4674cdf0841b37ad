//! The records of all streams below a prefix, which may be in several logs.
//!
//! A node reads its own copy of a log if that has reached the horizon. A witness, and a node that
//! lags, read through the leader.
//!
//! Invariants
//!  F1. A place is never ahead of what is committed. See `ReplicaStreams::read_folder`.
//!  F2. A read reports that there are no more records only after it has passed all that were
//!      acknowledged before it began.
//!      Test `a_lagging_node_reads_a_prefix_through_the_leader` in tests/node_streams/responses.rs
//!
//! Bounds: [`READS_AT_ONCE`] reads at other nodes for the records of one log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{FolderRecord as NamedRecord, StreamRecord};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::horizon::{Horizon, copy_up_to};
use super::{NodeStreams, in_time};
use crate::client::error::{ClientError, ErrorKind};
use crate::client::handle::Client;
use crate::client::logs::numbers_below;
use crate::client::options::ReadOptions;
use crate::wire::prefix::{Located, Scan, Scanned};
use crate::wire::request::Visibility;

/// Pause after a look without records: a busy log does not keep each reader busy.
const PAUSE: Duration = Duration::from_millis(10);
/// A reader that waits looks this often at a log whose commits this node does not see.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A read that does not wait looks through the log for so long.
const LOOKED_MAX: Duration = Duration::from_secs(10);
/// One read at another node also fetches up to this many foreign records between two wanted ones.
const GAP_MAX: u64 = 64;
const READS_AT_ONCE: usize = 32;

/// Where a reader of a folder is: for each log, a mark of its lineage, and the next LSN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderPlace(BTreeMap<u32, (u32, Lsn)>);

/// A record with the name of its stream, and the place behind it.
pub type FolderRecord = (Arc<str>, StreamRecord, FolderPlace);

/// Reads the records of all streams whose names begin with a prefix, in the order of each log.
#[derive(Debug)]
pub struct FolderReader {
    streams: NodeStreams,
    prefix: String,
    place: FolderPlace,
    horizon: Horizon,
    /// No read has ended since the leaders told the horizon.
    is_horizon_new: bool,
}

/// What one look at each log has found.
struct Round {
    records: Vec<FolderRecord>,
    is_at_end: bool,
}

impl NodeStreams {
    /// Begins to read below a prefix. `None` if the logs no longer have all records after the
    /// place: retention may have removed some, or a restore has replaced them.
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn open_folder(
        &self,
        prefix: &str,
        place: FolderPlace,
    ) -> Result<Option<FolderReader>, ClientError> {
        let reader = FolderReader::new(self, prefix, place).await?;
        let all = numbers_below(&reader.horizon.logs, "");
        for log in reader.place.0.keys() {
            // A log that is not in the list was lost, and another log has its folder.
            if !all.contains(log) || !reader.scan(*log, 0, 0).await?.is_kept {
                return Ok(None);
            }
        }
        Ok(Some(reader))
    }

    /// Whether [`NodeStreams::open_folder`] can continue at this place.
    ///
    /// # Errors
    /// The same.
    pub async fn find_place(&self, prefix: &str, at: &FolderPlace) -> Result<bool, ClientError> {
        Ok(self.open_folder(prefix, at.clone()).await?.is_some())
    }

    /// One call of [`FolderReader::next`], for a caller that keeps only the place.
    ///
    /// # Errors
    /// The same.
    pub async fn read_folder(
        &self,
        prefix: &str,
        place: &mut FolderPlace,
        limits: (usize, usize),
        until: Instant,
    ) -> Result<(Vec<FolderRecord>, bool), ClientError> {
        let mut reader = FolderReader::new(self, prefix, place.clone()).await?;
        let found = reader.next(limits.0, limits.1, until).await?;
        *place = reader.place;
        Ok(found)
    }
}

impl FolderReader {
    async fn new(
        streams: &NodeStreams,
        prefix: &str,
        place: FolderPlace,
    ) -> Result<FolderReader, ClientError> {
        Ok(FolderReader {
            streams: streams.clone(),
            prefix: prefix.to_owned(),
            place,
            horizon: streams.horizon(prefix).await?,
            is_horizon_new: true,
        })
    }

    /// The place after the records so far.
    #[must_use]
    pub fn place(&self) -> &FolderPlace {
        &self.place
    }

    /// The next records, and whether there may be more. Waits for them until this time. One record
    /// may be longer than `bytes_max`.
    ///
    /// # Errors
    /// A log has no leader before the deadline, or cannot be read. The place stays as it was.
    pub async fn next(
        &mut self,
        records_max: usize,
        bytes_max: usize,
        until: Instant,
    ) -> Result<(Vec<FolderRecord>, bool), ClientError> {
        let mut is_horizon_new = std::mem::take(&mut self.is_horizon_new);
        loop {
            let Round { records, is_at_end } = self.read_round(records_max, bytes_max).await?;
            let now = Instant::now();
            if !records.is_empty() || (!is_at_end && now >= until + LOOKED_MAX) {
                return Ok((records, true));
            }
            if is_at_end && now < until {
                let _ = timeout_at(until, self.wait_for_commit()).await;
            } else if is_at_end && is_horizon_new {
                return Ok((records, false));
            } else if is_at_end {
                // The copies of this node also end early if it is cut off.
                self.horizon = self.streams.horizon(&self.prefix).await?;
                is_horizon_new = true;
            }
            sleep(PAUSE).await;
        }
    }

    /// The logs that can have streams below the prefix, also those that are newer than the horizon.
    fn logs(&self) -> Result<Vec<u32>, ClientError> {
        let known = self.streams.process()?.logs.list();
        let is_newer = known.version > self.horizon.logs.version;
        Ok(numbers_below(if is_newer { &known } else { &self.horizon.logs }, &self.prefix))
    }

    async fn read_round(
        &mut self,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Round, ClientError> {
        let logs = self.logs()?;
        let mut place = self.place.clone();
        let mut round = Round { records: Vec::new(), is_at_end: true };
        // A busy log does not hide the others.
        let records_max = records_max.div_ceil(logs.len()).max(1);
        let bytes_max = bytes_max / logs.len();
        for log in logs {
            let scanned = self.scan(log, records_max, bytes_max).await?;
            if !scanned.is_kept {
                let text = format!("the next records of log {log} were removed meanwhile");
                return Err(ClientError::retryable(text));
            }
            for (stream, record) in scanned.records {
                place.0.insert(log, (scanned.lineage, record.record.lsn.next()));
                round.records.push((stream, record, place.clone()));
            }
            if scanned.next > Lsn::NONE {
                place.0.insert(log, (scanned.lineage, scanned.next));
            }
            round.is_at_end &= scanned.is_at_end;
        }
        self.place = place;
        Ok(round)
    }

    /// Searches one log from the place on.
    async fn scan(
        &self,
        log: u32,
        records_max: usize,
        bytes_max: usize,
    ) -> Result<Scanned<NamedRecord>, ClientError> {
        let (lineage, from) = self.place.0.get(&log).copied().unwrap_or((0, Lsn::NONE));
        let scan = Scan { prefix: self.prefix.clone(), from, lineage, records_max, bytes_max };
        let of_log = self.streams.of(log)?;
        let node = of_log.node()?;
        in_time(async {
            let reads = &of_log.0.reads;
            if let Some(copy) = copy_up_to(&node, self.horizon.of(log)) {
                let permit = Arc::clone(reads).acquire_owned().await;
                let lineage = self.streams.lineage(log);
                if let Some(scanned) = copy.scan(scan.clone(), lineage, permit).await? {
                    return Ok(scanned);
                }
            }
            let _permit = reads.acquire().await;
            scan_elsewhere(node.client(), log, scan).await
        })
        .await
    }

    /// Returns when one of the logs may have new records.
    async fn wait_for_commit(&self) {
        let mut commits = JoinSet::new();
        for log in self.logs().unwrap_or_default() {
            let node = self.streams.of(log).and_then(|of_log| of_log.node()).ok();
            let copy = node.as_ref().and_then(|node| copy_up_to(node, self.horizon.of(log)));
            match (copy.cloned(), self.place.0.get(&log).copied()) {
                (Some(copy), Some((_, next))) => commits.spawn(async move {
                    copy.wait_for(next.next(), Visibility::Committed).await;
                }),
                _ => commits.spawn(sleep(POLL_INTERVAL)),
            };
        }
        commits.join_next().await;
    }
}

/// Has the leader locate the records, and reads them at the other nodes.
async fn scan_elsewhere(
    client: &Client,
    log: u32,
    scan: Scan,
) -> Result<Scanned<NamedRecord>, ClientError> {
    let located = client.scan_at_leader(scan).await.map_err(|error| match error.kind() {
        ErrorKind::Invalid | ErrorKind::Other if matches!(error, ClientError::Final(_)) => {
            ClientError::retryable(format!(
                "this node has no current copy of log {log}, and its leader does not read it for \
                 other nodes: ask another node, or upgrade the leader"
            ))
        }
        _ => error,
    })?;
    let mut scanned = located.with(Vec::new());
    let is_near = |a: &Located, b: &Located| b.lsn.since(a.lsn) <= GAP_MAX;
    let mut groups = located.records.chunk_by(is_near);
    for group in groups.by_ref().take(READS_AT_ONCE) {
        fetch(client, group, &mut scanned.records).await?;
    }
    if let Some([left_out, ..]) = groups.next() {
        scanned.next = left_out.lsn;
        scanned.is_at_end = false;
    }
    Ok(scanned)
}

/// Reads the content of records that are near each other in the log.
async fn fetch(
    client: &Client,
    group: &[Located],
    records: &mut Vec<NamedRecord>,
) -> Result<(), ClientError> {
    let (Some(first), Some(last)) = (group.first(), group.last()) else { return Ok(()) };
    let end = last.lsn.next();
    let options = ReadOptions::default().with_from(first.lsn).with_to(end).with_min_lsn(end);
    let mut reader = client.read(options).await?;
    // The next scan of the leader passes over what is gone, or reports it.
    let gone = || ClientError::retryable("the next records were removed meanwhile");
    for wanted in group {
        let record = loop {
            match reader.next_record().await {
                Ok(Some(record)) if record.lsn < wanted.lsn => {}
                Ok(Some(record)) if record.lsn == wanted.lsn => break record,
                Ok(_) | Err(ClientError::Final(_)) => return Err(gone()),
                Err(error) => return Err(error),
            }
        };
        let copied = StreamRecord::copied(
            wanted.sequence,
            record.lsn,
            record.epoch,
            record.time_ms,
            &record,
        );
        records.push((Arc::from(wanted.stream.as_str()), copied));
    }
    Ok(())
}
