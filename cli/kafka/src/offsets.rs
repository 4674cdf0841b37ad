//! Serves ListOffsets, which finds the offset for a time or for either end of a partition, and
//! DeleteRecords, which trims the start of a partition.

use std::collections::HashSet;

use cairnlog_replication::{Ack, StreamAppend, StreamInfo};
use cairnlog_server::frontend::{Permission, StreamUse};

use super::broker::Client;
use super::epochs::{EpochQuery, NO_EPOCH};
use super::names::{signed, stream_of};
use super::partitions::{Partitions, if_present};
use super::refusal::Refusal;
use super::restoring::unless_restoring;
use super::search;
use super::topics::look_up;
use super::wire::ErrorCode;
use super::wire::messages::{
    DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
    DeleteRecordsTopicResult, ListOffsetsPartitionResponse, ListOffsetsRequest,
    ListOffsetsResponse, ListOffsetsTopicResponse, READ_COMMITTED,
};

/// Stands for the end of a partition, in the place of a time or an offset.
const LATEST: i64 = -1;
/// Stands for the start of a partition.
const EARLIEST: i64 = -2;
/// Stands for the record with the greatest timestamp.
const GREATEST_TIMESTAMP: i64 = -3;
const GREATEST_TIMESTAMP_VERSION_MIN: i16 = 7;

pub(super) async fn list_offsets(
    client: &Client,
    version: i16,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let mut streams = Vec::new();
    let mut seen = HashSet::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            streams.push(stream_of(&topic.name, partition.partition_index).and_then(|stream| {
                client.check(Permission::Read, &stream)?;
                if !seen.insert((&topic.name, partition.partition_index)) {
                    return Err(Refusal::repeated_partition());
                }
                if partition.timestamp == GREATEST_TIMESTAMP
                    && version < GREATEST_TIMESTAMP_VERSION_MIN
                {
                    return Err(unsupported_kind());
                }
                Ok(stream)
            }));
        }
    }
    let infos = look_up(client, &streams, StreamUse::Look).await;
    let epochs = EpochQuery::of(infos.iter().flatten()).run(client).await;

    let mut infos = infos.into_iter();
    let mut topics = Vec::new();
    for topic in request.topics {
        let mut partitions = Vec::new();
        for (partition, info) in topic.partitions.iter().zip(&mut infos) {
            let mut leader_epoch = NO_EPOCH;
            let found = async {
                let mut info = unless_restoring(info?)?;
                let epoch = epochs.newest(&info);
                leader_epoch = epoch.map_err(|code| Refusal::new(code, "the log has no leader"))?;
                if request.isolation_level == READ_COMMITTED {
                    info = info.stable_part().into_owned();
                }
                find(client, &info, partition.timestamp).await
            };
            let (error_code, (offset, timestamp)) = match found.await {
                Ok(found) => (ErrorCode::NONE, found),
                Err(refusal) => (refusal.code, (-1, -1)),
            };
            partitions.push(ListOffsetsPartitionResponse {
                partition_index: partition.partition_index,
                error_code,
                timestamp,
                offset,
                leader_epoch: if offset < 0 { NO_EPOCH } else { leader_epoch },
            });
        }
        topics.push(ListOffsetsTopicResponse { name: topic.name, partitions });
    }
    ListOffsetsResponse { throttle_time_ms: 0, topics }
}

fn unsupported_kind() -> Refusal {
    Refusal::new(ErrorCode::UNSUPPORTED_VERSION, "this kind of offset is not supported")
}

/// The offset for a time, with the timestamp of its record. -1 stands for none.
pub(super) async fn find(
    client: &Client,
    info: &StreamInfo,
    time: i64,
) -> Result<(i64, i64), Refusal> {
    let found = match time {
        LATEST => return Ok((signed(info.sequences.end), -1)),
        EARLIEST => return Ok((signed(info.sequences.start), -1)),
        GREATEST_TIMESTAMP => search::greatest(client, info).await?,
        _ => {
            let timestamp = u64::try_from(time).map_err(|_| unsupported_kind())?;
            search::first_at(client, info, timestamp).await?
        }
    };
    Ok(found.map_or((-1, -1), |found| (signed(found.offset), signed(found.timestamp))))
}

pub(super) async fn delete_records(
    client: &Client,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let mut topics = Vec::new();
    for topic in request.topics {
        let policy_check = check_policy(client, &topic.name).await;
        let mut partitions = Vec::new();
        for partition in topic.partitions {
            let partition_index = partition.partition_index;
            let trimmed = async {
                let stream = stream_of(&topic.name, partition_index)?;
                client.check(Permission::Manage, &stream)?;
                policy_check.clone()?;
                trim(client, &stream, partition.offset).await
            };
            let (error_code, low_watermark) = match trimmed.await {
                Ok(first) => (ErrorCode::NONE, signed(first)),
                Err(refusal) => (refusal.code, -1),
            };
            partitions.push(DeleteRecordsPartitionResult {
                partition_index,
                low_watermark,
                error_code,
            });
        }
        topics.push(DeleteRecordsTopicResult { name: topic.name, partitions });
    }
    DeleteRecordsResponse { throttle_time_ms: 0, topics }
}

/// Refuses a topic that reports the policy `compact` alone, as Kafka does. So a tool that purges
/// all topics spares those with schemas, offsets and other state.
async fn check_policy(client: &Client, topic: &str) -> Result<(), Refusal> {
    let found = if_present(Partitions::describe(client, topic).await)?;
    if found.is_some_and(|topic| topic.configs(&client.broker).keeps_last_values()) {
        return Err(Refusal::new(ErrorCode::POLICY_VIOLATION, "cleanup.policy lacks `delete`"));
    }
    Ok(())
}

/// Removes the records before `offset`. Returns the first offset that remains.
async fn trim(client: &Client, stream: &str, offset: i64) -> Result<u64, Refusal> {
    let info = unless_restoring(client.streams().look(stream, StreamUse::Look).await?)?;
    let first = match offset {
        LATEST => info.sequences.end,
        _ => u64::try_from(offset)
            .map_err(|_| Refusal::new(ErrorCode::OFFSET_OUT_OF_RANGE, "the offset is negative"))?,
    };
    if first > info.sequences.start {
        let part = StreamAppend::to(stream).identified(info.id).trimming(first);
        client.streams_for_change(stream).append(&[part], Ack::Quorum).await?;
    }
    Ok(first.max(info.sequences.start))
}
