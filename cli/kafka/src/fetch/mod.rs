//! Sends records to consumers: Fetch.
//!
//! Invariants
//!  KAFKAFETCH-1. An answer skips no kept record of a partition, from exactly the requested
//!      offset on, and has at least one record if any partition has one. Test:
//!      `a_fetch_keeps_its_limits` in tests/kafka.
//!  KAFKAFETCH-2. An offset is out of range only by an end that the leader has confirmed.
//!  KAFKAFETCH-3. If a connection keeps asking for N partitions, each one that has records gets
//!      some within N + 1 answers. Test: `partitions_take_turns` in tests/kafka.
//!
//! Bounds: see `answer`. A waiting request holds no memory for its records.

mod answer;
mod turns;
mod zones;

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use cairnlog_replication::frontend::{Permission, Reservation, StreamUse, StreamWatch};
use cairnlog_replication::{Lsn, StreamInfo};
use futures_util::future::select_all;
use tokio::time::{Instant, sleep_until};

use self::answer::{Batches, Misses, Source, average_bytes, fill, records_from};
use self::zones::Location;
use super::broker::Client;
use super::config_names::COMPRESSION_TYPE;
use super::configs::Configs;
use super::names::{signed, stream_of};
use super::refusal::Refusal;
use super::restoring::unless_restoring;
use super::topic_ids::{TopicId, parse_id};
use super::topics::{names_of, summarize_each};
use super::wire::ErrorCode;
use super::wire::batch::Codec;
use super::wire::messages::{FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData};

const WAIT_MAX: Duration = Duration::from_secs(30);
/// Clients of earlier versions cannot read zstd.
const ZSTD_VERSION_MIN: i16 = 10;

/// What a connection remembers of its last Fetch.
#[derive(Default)]
pub(super) struct Fetches {
    watches: Watches,
    misses: Misses,
    /// The topics that it has asked for by id.
    names: BTreeMap<TopicId, String>,
}

impl Fetches {
    /// Replaces ids with names. @platformatic/kafka 2.7 writes the id of a topic as its name.
    async fn resolve_ids(&mut self, client: &Client, request: &mut FetchRequest) {
        let mut ids: Vec<_> =
            request.topics.iter().filter_map(|one| parse_id(&one.topic)).collect();
        ids.sort_unstable();
        self.names.retain(|id, _| ids.binary_search(id).is_ok());
        ids.retain(|id| !self.names.contains_key(id));
        let found = names_of(client, &ids).await;
        self.names
            .extend(ids.into_iter().zip(found).filter_map(|(id, name)| Some((id, name.ok()?))));
        for topic in &mut request.topics {
            if let Some(name) = parse_id(&topic.topic).and_then(|id| self.names.get(&id)) {
                topic.topic.clone_from(name);
            }
        }
    }
}

/// A partition of the request, with its current description.
struct Wanted {
    offset: i64,
    bytes_max: usize,
    info: Result<StreamInfo, Refusal>,
    codec: Option<Codec>,
    /// The broker that the response names instead of sending records.
    preferred_replica: Option<i32>,
}

impl Wanted {
    /// The stream, and the sequence number at which the read begins.
    fn position(&self) -> Result<(&StreamInfo, u64), ErrorCode> {
        let info = self.info.as_ref().map_err(|refusal| refusal.code)?;
        let range = info.sequences.start..=info.sequences.end;
        let offset = u64::try_from(self.offset).ok().filter(|offset| range.contains(offset));
        Ok((info, offset.ok_or(ErrorCode::OFFSET_OUT_OF_RANGE)?))
    }
}

/// The streams for which a connection has waited last, by their log and id. An idle consumer asks
/// for the same ones again, and then needs only one lookup.
#[derive(Default)]
struct Watches(BTreeMap<(u32, Lsn), StreamWatch>);

impl Watches {
    /// Watches exactly the wanted streams. Returns whether these are others than before.
    fn update(&mut self, client: &Client, wanted: &[Wanted]) -> bool {
        let infos = wanted.iter().filter_map(|partition| partition.info.as_ref().ok());
        let is_watched = |info: &StreamInfo| self.0.contains_key(&(info.log, info.id));
        if self.0.len() == wanted.len() && infos.clone().all(is_watched) {
            return false;
        }
        self.0 = infos.map(|info| ((info.log, info.id), client.streams().watch(info))).collect();
        true
    }
}

/// Returns the response, and the memory that was reserved for it.
pub(super) async fn fetch(
    client: &Client,
    version: i16,
    mut request: FetchRequest,
    fetches: &mut Fetches,
) -> (FetchResponse, Reservation) {
    if request.session_epoch > 0 {
        let error_code = ErrorCode::FETCH_SESSION_ID_NOT_FOUND;
        return (FetchResponse { error_code, ..Default::default() }, Reservation::default());
    }
    let sent_names: Vec<String> = request.topics.iter().map(|one| one.topic.clone()).collect();
    fetches.resolve_ids(client, &mut request).await;
    let mut wanted = wait_for_records(client, &request, &mut fetches.watches).await;
    let read = read(client, version, &wanted, request.max_bytes, &mut fetches.misses).await;
    let (records, reservation) = match read {
        Ok(read) => read,
        // All partitions get this code, so it must be one that resets no consumer's offset.
        Err(_) => {
            (vec![Err(ErrorCode::NOT_LEADER_OR_FOLLOWER); wanted.len()], Reservation::default())
        }
    };
    // The token may have been revoked during the wait for records or for memory.
    for partition in &mut wanted {
        if let Ok(info) = &partition.info
            && let Err(refusal) = client.check(Permission::Read, &info.name)
        {
            partition.info = Err(refusal);
        }
    }

    let mut results = wanted.iter().zip(records);
    let mut responses = Vec::new();
    for (topic, name) in request.topics.iter().zip(sent_names) {
        let partitions = topic.partitions.iter().zip(&mut results);
        let partitions = partitions
            .map(|(partition, (wanted, records))| {
                partition_data(partition.partition, wanted, records)
            })
            .collect();
        responses.push(FetchableTopicResponse { topic: name, partitions });
    }
    (FetchResponse { responses, ..Default::default() }, reservation)
}

fn partition_data(partition_index: i32, wanted: &Wanted, records: Batches) -> PartitionData {
    let sequences = wanted.info.as_ref().ok().map(|info| &info.sequences);
    let end = sequences.map_or(-1, |sequences| signed(sequences.end));
    let (error_code, records) = match wanted.position().and(records) {
        Ok(records) => (ErrorCode::NONE, records),
        Err(code) => (code, Vec::new()),
    };
    let preferred_replica = wanted.preferred_replica.filter(|_| error_code == ErrorCode::NONE);
    PartitionData {
        partition_index,
        error_code,
        high_watermark: end,
        last_stable_offset: end,
        log_start_offset: sequences.map_or(-1, |sequences| signed(sequences.start)),
        preferred_read_replica: preferred_replica.unwrap_or(-1),
        records: Some(records.into()),
        ..Default::default()
    }
}

/// Describes the partitions when they have enough records, one has an error or belongs to another
/// broker, or the time is over.
async fn wait_for_records(
    client: &Client,
    request: &FetchRequest,
    watches: &mut Watches,
) -> Vec<Wanted> {
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let deadline = Instant::now() + wait.min(WAIT_MAX);
    let location = Location::of(client, &request.rack_id);
    let mut bytes_at_start = None;
    loop {
        // Subscribe before the lookup, so that no record arrives unnoticed in between.
        let changes: Vec<_> = watches.0.values().map(|watch| Box::pin(watch.changed())).collect();
        let wanted = describe(client, request, &location).await;
        let bytes = stored_bytes(&wanted);
        let new_bytes = bytes.saturating_sub(*bytes_at_start.get_or_insert(bytes));
        if is_ready(&wanted, new_bytes, request.min_bytes) || Instant::now() >= deadline {
            return wanted;
        }
        if watches.update(client, &wanted) {
            continue;
        }
        // There is a watch, because a request without a readable partition is ready.
        tokio::select! {
            _ = select_all(changes) => {}
            () = sleep_until(deadline) => return wanted,
            () = client.broker.stopped() => return wanted,
        }
    }
}

async fn describe(client: &Client, request: &FetchRequest, location: &Location) -> Vec<Wanted> {
    let mut streams = Vec::new();
    let mut seen = HashSet::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            streams.push(stream_of(&topic.topic, partition.partition).and_then(|stream| {
                client.check(Permission::Read, &stream)?;
                if !seen.insert((&topic.topic, partition.partition)) {
                    return Err(Refusal::repeated_partition());
                }
                Ok(stream)
            }));
        }
    }
    // Partition 0 has the settings of a topic, so it is looked up even if it is not wanted.
    for topic in &request.topics {
        if let Ok(first) = stream_of(&topic.topic, 0)
            && client.may(Permission::Read, &first)
            && seen.insert((&topic.topic, 0))
        {
            streams.push(Ok(first));
        }
    }
    let found: Vec<_> = tokio::select! {
        biased;
        refusal = location.sent_back(client, &streams) => {
            streams.iter().map(|stream| stream.clone().and(Err(refusal.clone()))).collect()
        }
        found = summarize_each(client, &streams, StreamUse::Read, with_codec) => found,
    };
    let mut codecs = BTreeMap::new();
    for (info, codec) in found.iter().flatten() {
        if let Some(codec) = codec {
            codecs.insert(info.name.clone(), *codec);
        }
    }

    let mut found = found.into_iter();
    let mut wanted = Vec::new();
    for topic in &request.topics {
        let codec = stream_of(&topic.topic, 0).ok().and_then(|first| codecs.get(&first).copied());
        for (partition, found) in topic.partitions.iter().zip(&mut found) {
            let info = found.and_then(|(info, _)| unless_restoring(info));
            let preferred_replica =
                info.as_ref().ok().and_then(|info| location.replica_for(info, partition.partition));
            wanted.push(Wanted {
                offset: partition.fetch_offset,
                bytes_max: usize::try_from(partition.partition_max_bytes).unwrap_or(0),
                info,
                codec,
                preferred_replica,
            });
        }
    }
    wanted
}

/// A description without consumers and notes, and the codec that the notes name.
fn with_codec(mut info: StreamInfo) -> (StreamInfo, Option<Codec>) {
    let codec = Configs::of(&info).0.get(COMPRESSION_TYPE).and_then(|name| Codec::from_name(name));
    info.consumers = Vec::new();
    info.options.notes.clear();
    (info, codec)
}

fn stored_bytes(wanted: &[Wanted]) -> u64 {
    wanted.iter().flat_map(|partition| &partition.info).map(|info| info.bytes).sum()
}

/// Whether the request should be answered now. `new_bytes` have arrived while it waited. The size
/// of earlier records is estimated from the average record.
fn is_ready(wanted: &[Wanted], new_bytes: u64, bytes_min: i32) -> bool {
    let mut bytes = 0_u64;
    for partition in wanted {
        let Ok((info, from)) = partition.position() else { return true };
        if partition.preferred_replica.is_some() {
            return true;
        }
        let average = average_bytes(info);
        bytes = bytes.saturating_add(records_from(info, from).saturating_mul(average + 1));
    }
    wanted.is_empty() || bytes.max(new_bytes) >= u64::try_from(bytes_min).unwrap_or(0)
}

/// Reads the record batches of each partition.
async fn read(
    client: &Client,
    version: i16,
    wanted: &[Wanted],
    bytes_max: i32,
    misses: &mut Misses,
) -> Result<(Vec<Batches>, Reservation), Refusal> {
    let mut results = vec![Ok(Vec::new()); wanted.len()];
    let mut indices = Vec::new();
    let mut sources = Vec::new();
    for (index, partition) in wanted.iter().enumerate() {
        if let Ok((info, from)) = partition.position()
            && from < info.sequences.end
            && partition.preferred_replica.is_none()
        {
            let codec = partition
                .codec
                .filter(|codec| *codec != Codec::Zstd || version >= ZSTD_VERSION_MIN);
            indices.push(index);
            sources.push(Source { info, from, bytes_max: partition.bytes_max, codec });
        }
    }
    if sources.is_empty() {
        return Ok((results, Reservation::default()));
    }

    let bytes_max = usize::try_from(bytes_max).unwrap_or(0);
    let (filled, reservation) = fill(client, &sources, bytes_max, misses).await?;
    for (index, batches) in indices.into_iter().zip(filled) {
        results[index] = batches;
    }
    Ok((results, reservation))
}
