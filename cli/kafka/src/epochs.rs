//! Gives partitions their leader epochs, by which a consumer notices that the log has lost records
//! that it has read (KIP-320), and serves OffsetForLeaderEpoch.
//!
//! The leader epoch of a partition is the serial of its log's newest epoch. Unlike in Kafka, a
//! failover keeps it, so that no client pauses. A batch or an offset gets the epoch in which it is
//! sent, not that in which it was stored. When the epoch has changed, a consumer asks where the
//! epoch of its position ends, and goes back if it is beyond that offset.
//!
//! Invariants
//!  KAFKAEPOCHS-1. A Fetch is refused if records may have been lost since the epoch that it names.
//!      Test: `consumers_skip_nothing_after_a_loss` in tests/clients.
//!  KAFKAEPOCHS-2. An epoch ends at a defined offset. Otherwise a consumer would follow its reset
//!      policy, which by default jumps to the end. Test: `epochs_end_where_records_were_lost` in
//!      tests/kafka.
//!  KAFKAEPOCHS-3. At format level 10, Metadata always has an epoch. Without one, a consumer would
//!      stop checking its position.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_replication::{Lsn, StreamInfo};
use cairnlog_server::frontend::{Permission, SERIAL_BASE, Serials, StreamUse};
use tokio::time::timeout;

use super::broker::{Broker, Client};
use super::names::{signed, stream_of};
use super::refusal::Refusal;
use super::restoring::unless_restoring;
use super::topics::look_up;
use super::wire::ErrorCode;
use super::wire::messages::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderPartition, OffsetForLeaderTopicResult,
};

/// Stands for no epoch on the wire.
pub(super) const NO_EPOCH: i32 = -1;
/// How long Metadata waits for the epoch of a log.
const METADATA_WAIT: Duration = Duration::from_millis(300);

/// The serial that a client means. `None` for no epoch, and for one from a Kafka cluster.
fn serial_of(epoch: i32) -> Option<u32> {
    u32::try_from(epoch).ok().filter(|serial| *serial >= SERIAL_BASE)
}

fn epoch_of(serial: u32) -> i32 {
    i32::try_from(serial).unwrap_or(i32::MAX)
}

/// The epoch of a log for Metadata. If no leader responds, it is an earlier one (KAFKAEPOCHS-3).
pub(super) async fn epoch_for_metadata(client: &Client, log: u32) -> i32 {
    // The request outlives the wait. Otherwise this node would never learn the epoch of a slow
    // leader, which would refuse the earlier one in each Fetch.
    let request = request_epoch(Arc::clone(&client.broker), log);
    match timeout(METADATA_WAIT, client.broker.epoch_requests.share(log, request)).await {
        Ok(Some(epoch)) => epoch,
        _ => epoch_of(client.streams().last_known_serial(log).unwrap_or(SERIAL_BASE)),
    }
}

/// Asks the leader of a log for its epoch. `None` if no leader responds, or this node stops.
async fn request_epoch(broker: Arc<Broker>, log: u32) -> Option<i32> {
    let serials = tokio::select! {
        biased;
        found = broker.streams.serials(log, Lsn::MAX) => found.ok()?,
        () = broker.stopped() => return None,
    };
    Some(serials.map_or(NO_EPOCH, |serials| epoch_of(serials.newest())))
}

/// What a request needs to know about the epochs of each log.
#[derive(Default)]
pub(super) struct EpochQuery(BTreeMap<u32, Needed>);

struct Needed {
    /// The newest epoch must end at or after this LSN.
    next_lsn: Lsn,
    /// The greatest epoch that the client has named.
    named_epoch: i32,
}

impl EpochQuery {
    /// For partitions for which the client names no epoch.
    pub(super) fn of<'a>(infos: impl IntoIterator<Item = &'a StreamInfo>) -> EpochQuery {
        let mut query = EpochQuery::default();
        for info in infos {
            query.add(info, NO_EPOCH);
        }
        query
    }

    /// Adds a partition, and the epoch that the client has named for it.
    pub(super) fn add(&mut self, info: &StreamInfo, named_epoch: i32) {
        let next_lsn = info.last_lsn.max(info.id).next();
        let needed = self.0.entry(info.log).or_insert(Needed { next_lsn, named_epoch });
        needed.next_lsn = needed.next_lsn.max(next_lsn);
        needed.named_epoch = needed.named_epoch.max(named_epoch);
    }

    /// Usually completes at once, without a request to the leader.
    pub(super) async fn run(self, client: &Client) -> Epochs {
        let mut logs = BTreeMap::new();
        for (log, needed) in self.0 {
            let found = tokio::select! {
                biased;
                found = serials_for(client, log, needed) => found,
                () = client.broker.cluster.stranded() => Err(ErrorCode::NOT_LEADER_OR_FOLLOWER),
            };
            logs.insert(log, found);
        }
        Epochs(logs)
    }
}

async fn serials_for(
    client: &Client,
    log: u32,
    needed: Needed,
) -> Result<Option<Serials>, ErrorCode> {
    let is_behind = |serials: &Serials| epoch_of(serials.newest()) < needed.named_epoch;
    let mut found = client.streams().serials(log, needed.next_lsn).await;
    if matches!(&found, Ok(Some(serials)) if is_behind(serials)) {
        found = client.streams().serials(log, Lsn::MAX).await;
    }
    if matches!(&found, Ok(Some(serials)) if is_behind(serials)) {
        client.broker.warn(format!(
            "the Kafka client at {} knows a later leader epoch than log {log} has: restart it \
             if it gets no records. The epoch is from another log, or a node's clock was wrong",
            client.peer
        ));
    }
    found.map_err(|_| ErrorCode::NOT_LEADER_OR_FOLLOWER)
}

/// The result of an [`EpochQuery`]. A log below format level 10 has no serials.
pub(super) struct Epochs(BTreeMap<u32, Result<Option<Serials>, ErrorCode>>);

impl Epochs {
    fn serials(&self, info: &StreamInfo) -> Result<Option<&Serials>, ErrorCode> {
        match self.0.get(&info.log) {
            Some(Ok(serials)) => Ok(serials.as_ref()),
            Some(Err(code)) => Err(*code),
            None => Err(ErrorCode::NOT_LEADER_OR_FOLLOWER),
        }
    }

    /// The epoch for the records and offsets of a partition.
    pub(super) fn newest(&self, info: &StreamInfo) -> Result<i32, ErrorCode> {
        Ok(self.serials(info)?.map_or(NO_EPOCH, |serials| epoch_of(serials.newest())))
    }

    /// Like [`Epochs::newest`], for a client that knows `named_epoch` (KAFKAEPOCHS-1).
    pub(super) fn check(&self, info: &StreamInfo, named_epoch: i32) -> Result<i32, ErrorCode> {
        let Some(serials) = self.serials(info)? else { return Ok(NO_EPOCH) };
        match serial_of(named_epoch) {
            Some(serial) if serial > serials.newest() => Err(ErrorCode::UNKNOWN_LEADER_EPOCH),
            Some(serial) if serial < serials.newest() => Err(ErrorCode::FENCED_LEADER_EPOCH),
            Some(_) | None => Ok(epoch_of(serials.newest())),
        }
    }

    /// The offset up to which a position with the wanted epoch is valid (KAFKAEPOCHS-2). A later
    /// epoch than the log's counts as lost: the topic may have been in another log.
    async fn end_offset(
        &self,
        client: &Client,
        info: &StreamInfo,
        wanted: &OffsetForLeaderPartition,
    ) -> Result<u64, ErrorCode> {
        let Some(serial) = serial_of(wanted.leader_epoch) else { return Ok(info.sequences.end) };
        let is_current =
            |serials: &&Serials| epoch_of(serials.newest()) >= wanted.current_leader_epoch;
        let serials = self.serials(info)?.filter(is_current);
        let serials = serials.ok_or(ErrorCode::UNKNOWN_LEADER_EPOCH)?;
        if serials.has_lost(serial) {
            client.broker.warn(format!(
                "the Kafka client at {} has read from a leader of which log {} has no trace, so \
                 it reads its partitions again from their start",
                client.peer, info.log
            ));
        }
        let found = client.streams().end_offset_of_serial(info, serials, serial).await;
        found.map_err(|error| Refusal::from(error).code)
    }
}

/// Serves OffsetForLeaderEpoch.
pub(super) async fn offset_for_leader_epoch(
    client: &Client,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let mut streams = Vec::new();
    let mut seen = HashSet::new();
    for topic in &request.topics {
        for wanted in &topic.partitions {
            streams.push(stream_of(&topic.topic, wanted.partition).and_then(|stream| {
                client.check(Permission::Read, &stream)?;
                let is_new = seen.insert((&topic.topic, wanted.partition));
                if is_new { Ok(stream) } else { Err(Refusal::repeated_partition()) }
            }));
        }
    }
    let infos = look_up(client, &streams, StreamUse::Look).await;
    let mut query = EpochQuery::default();
    for (wanted, info) in request.topics.iter().flat_map(|topic| &topic.partitions).zip(&infos) {
        if let Ok(info) = info {
            query.add(info, wanted.leader_epoch.max(wanted.current_leader_epoch));
        }
    }
    let epochs = query.run(client).await;

    let mut infos = infos.into_iter();
    let mut topics = Vec::new();
    for topic in request.topics {
        let mut partitions = Vec::new();
        for (wanted, info) in topic.partitions.iter().zip(&mut infos) {
            let found = match info.and_then(unless_restoring) {
                Ok(info) => epochs.end_offset(client, &info, wanted).await,
                Err(refusal) => Err(refusal.code),
            };
            let unknown = EpochEndOffset { partition: wanted.partition, ..Default::default() };
            partitions.push(match found {
                Ok(offset) => EpochEndOffset {
                    leader_epoch: wanted.leader_epoch,
                    end_offset: signed(offset),
                    ..unknown
                },
                Err(error_code) => EpochEndOffset { error_code, ..unknown },
            });
        }
        topics.push(OffsetForLeaderTopicResult { topic: topic.topic, partitions });
    }
    OffsetForLeaderEpochResponse { throttle_time_ms: 0, topics }
}
