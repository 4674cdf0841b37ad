//! Sends records to consumers: Fetch.
//!
//! Invariants
//!  KAFKAFETCH-1. An answer has the records of a partition without a gap, from exactly the
//!      requested offset, and at least one record if any partition has one. Test:
//!      `a_fetch_keeps_its_limits` in tests/kafka.
//!  KAFKAFETCH-2. An offset is out of range only by an end that the leader has confirmed.
//!
//! Bounds: [`ANSWER_BYTES_MAX`], or one longer record. A waiting request holds no memory for it.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use cairnlog_replication::frontend::{
    MemoryBudget, MergeStep, MergedVisitor, Permission, RecordView, Reservation, StreamUse,
    StreamWatch,
};
use cairnlog_replication::{ClientError, Lsn, StreamError, StreamInfo, TimestampMode};
use futures_util::future::select_all;
use tokio::time::{Instant, sleep_until};

use super::broker::Client;
use super::names::{signed, stream_of};
use super::refusal::Refusal;
use super::topics::look_up;
use super::wire::ErrorCode;
use super::wire::batch::{BatchWriter, FetchedRecord};
use super::wire::messages::{FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData};

const ANSWER_BYTES_MAX: usize = 8 << 20;
/// The limit while other responses hold much of the memory.
const SCARCE_BYTES_MAX: usize = 1 << 20;
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The most that the encoding adds to the key, value and headers of a record that begins a batch.
const RECORD_OVERHEAD_BYTES: usize = 96;
/// A record is in memory twice, because the batches are copied into the frame.
const COPIES: usize = 2;
/// An invalid byte in the name of a header becomes U+FFFD, which has this length.
const REPLACEMENT_BYTES: usize = 3;

/// A partition of the request, with its current description.
struct Wanted {
    offset: i64,
    bytes_max: usize,
    info: Result<StreamInfo, Refusal>,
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
pub(super) struct Watches(BTreeMap<(u32, Lsn), StreamWatch>);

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
    request: FetchRequest,
    watches: &mut Watches,
) -> (FetchResponse, Reservation) {
    if request.session_epoch > 0 {
        let error_code = ErrorCode::FETCH_SESSION_ID_NOT_FOUND;
        return (FetchResponse { error_code, ..Default::default() }, Reservation::default());
    }
    let mut wanted = wait_for_records(client, &request, watches).await;
    let (records, reservation) = match read(client, &wanted, request.max_bytes).await {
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
    for topic in request.topics {
        let partitions = topic.partitions.iter().zip(&mut results);
        let partitions = partitions
            .map(|(partition, (wanted, records))| {
                partition_data(partition.partition, wanted, records)
            })
            .collect();
        responses.push(FetchableTopicResponse { topic: topic.topic, partitions });
    }
    (FetchResponse { responses, ..Default::default() }, reservation)
}

fn partition_data(
    partition_index: i32,
    wanted: &Wanted,
    records: Result<Vec<u8>, ErrorCode>,
) -> PartitionData {
    let sequences = wanted.info.as_ref().ok().map(|info| &info.sequences);
    let end = sequences.map_or(-1, |sequences| signed(sequences.end));
    let (error_code, records) = match wanted.position().and(records) {
        Ok(records) => (ErrorCode::NONE, records),
        Err(code) => (code, Vec::new()),
    };
    PartitionData {
        partition_index,
        error_code,
        high_watermark: end,
        last_stable_offset: end,
        log_start_offset: sequences.map_or(-1, |sequences| signed(sequences.start)),
        records: Some(records.into()),
        ..Default::default()
    }
}

/// Describes the partitions when they have enough records, one has an error, or the time is over.
async fn wait_for_records(
    client: &Client,
    request: &FetchRequest,
    watches: &mut Watches,
) -> Vec<Wanted> {
    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or(0));
    let deadline = Instant::now() + wait.min(WAIT_MAX);
    let mut bytes_at_start = None;
    loop {
        // Subscribe before the lookup, so that no record arrives unnoticed in between.
        let changes: Vec<_> = watches.0.values().map(|watch| Box::pin(watch.changed())).collect();
        let wanted = describe(client, request).await;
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

async fn describe(client: &Client, request: &FetchRequest) -> Vec<Wanted> {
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
    let infos = look_up(client, &streams, StreamUse::Read).await;
    let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
    let wanted = partitions.zip(infos).map(|(partition, info)| Wanted {
        offset: partition.fetch_offset,
        bytes_max: usize::try_from(partition.partition_max_bytes).unwrap_or(0),
        info,
    });
    wanted.collect()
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
        let average = info.bytes / (info.sequences.end - info.sequences.start).max(1);
        bytes = bytes.saturating_add((info.sequences.end - from).saturating_mul(average + 1));
    }
    wanted.is_empty() || bytes.max(new_bytes) >= u64::try_from(bytes_min).unwrap_or(0)
}

/// Reads the record batches of each partition.
async fn read(
    client: &Client,
    wanted: &[Wanted],
    bytes_max: i32,
) -> Result<(Vec<Result<Vec<u8>, ErrorCode>>, Reservation), Refusal> {
    let mut results = vec![Ok(Vec::new()); wanted.len()];
    let mut indices = Vec::new();
    let mut reads = Vec::new();
    let mut partitions = Vec::new();
    for (index, partition) in wanted.iter().enumerate() {
        if let Ok((info, from)) = partition.position()
            && from < info.sequences.end
        {
            indices.push(index);
            reads.push((info, from));
            partitions.push(PartitionAnswer {
                batches: BatchWriter::default(),
                bytes_max: partition.bytes_max,
                has_arrival_times: info.options.timestamps == TimestampMode::Arrival,
            });
        }
    }
    if reads.is_empty() {
        return Ok((results, Reservation::default()));
    }

    let memory = client.broker.config.resources.response_memory();
    let limit = if memory.is_scarce() { SCARCE_BYTES_MAX } else { ANSWER_BYTES_MAX };
    let bytes_max = usize::try_from(bytes_max).unwrap_or(0).min(limit);
    let mut answer = Answer {
        partitions,
        bytes: 0,
        bytes_max,
        memory: memory.clone(),
        reservation: memory.reserve(COPIES * bytes_max).await?,
        lacking_bytes: None,
    };
    let errors = loop {
        let errors;
        (answer, errors) = client.streams().read_many(&reads, answer).await?;
        let Some(bytes) = answer.lacking_bytes.take() else { break errors };
        answer.reservation = memory.reserve_anew(answer.reservation, bytes).await?;
    };
    for (index, partition) in indices.iter().zip(answer.partitions) {
        if !partition.batches.is_empty() {
            results[*index] = Ok(partition.batches.finish());
        }
    }
    for (read, error) in errors {
        // The records before an error are sent first. The next request begins at the error.
        let result = &mut results[indices[read]];
        if result.as_ref().is_ok_and(Vec::is_empty) {
            *result = Err(match error {
                // The record is lost. `OFFSET_OUT_OF_RANGE` would reset the consumer's offset.
                ClientError::Stream(StreamError::OutOfRange { .. }) => ErrorCode::CORRUPT_MESSAGE,
                error => Refusal::from(error).code,
            });
        }
    }
    Ok((results, answer.reservation))
}

/// Encodes records until a limit is reached.
struct Answer {
    partitions: Vec<PartitionAnswer>,
    bytes: usize,
    bytes_max: usize,
    memory: MemoryBudget,
    reservation: Reservation,
    /// The memory for the first record, if it was not free. The answer is still empty then.
    lacking_bytes: Option<usize>,
}

struct PartitionAnswer {
    batches: BatchWriter,
    bytes_max: usize,
    has_arrival_times: bool,
}

impl MergedVisitor for Answer {
    fn visit(&mut self, index: usize, record: RecordView<'_>) -> MergeStep {
        let PartitionAnswer { batches, bytes_max, has_arrival_times } = &mut self.partitions[index];
        let envelope = record.envelope;
        let record_bytes = RECORD_OVERHEAD_BYTES + envelope.encoded().len() + record.bytes.len();
        // The first record is sent even above the limits, or the consumer would stay there.
        if self.bytes > 0 && self.bytes + record_bytes > self.bytes_max {
            return MergeStep::EndAll;
        }
        let bytes_before = batches.len();
        if self.bytes > 0 && bytes_before + record_bytes > *bytes_max {
            return MergeStep::EndStream;
        }
        let encoded_bytes_max = RECORD_OVERHEAD_BYTES
            + REPLACEMENT_BYTES * envelope.encoded().len()
            + record.bytes.len();
        let needed_bytes = COPIES * (self.bytes + encoded_bytes_max);
        if !self.memory.try_grow(&mut self.reservation, needed_bytes) {
            self.lacking_bytes = (self.bytes == 0).then_some(needed_bytes);
            return MergeStep::EndAll;
        }

        let timestamp = envelope.timestamp().unwrap_or_else(|| record.stream_time_ms());
        if envelope.command().is_some() {
            // Clients step past a marker. As a record, a command would look like a tombstone.
            batches.push_marker(record.sequence, timestamp);
        } else {
            let fetched = FetchedRecord {
                offset: record.sequence,
                timestamp,
                is_arrival_time: *has_arrival_times && envelope.timestamp().is_none(),
                key: envelope.key(),
                value: (!envelope.is_tombstone()).then_some(record.bytes),
            };
            batches.push(fetched, envelope.headers().map(|header| (header.name, header.value)));
        }
        self.bytes += batches.len() - bytes_before;
        MergeStep::Continue
    }
}
