//! Lists transactions and their producers: ListTransactions and DescribeProducers.
//!
//! Bounds: a response has at most about [`RESPONSE_BYTES_MAX`].

use std::collections::BTreeSet;

use cairnlog_replication::{Lsn, StreamInfo};
use cairnlog_server::frontend::{
    Permission, StreamUse, TransactionInfo, TransactionOutcome, TransactionQuery,
};

use crate::broker::Client;
use crate::names::{signed, stream_of};
use crate::refusal::Refusal;
use crate::topics::look_up;
use crate::wire::ErrorCode;
use crate::wire::messages::{
    DescribeProducersRequest, DescribeProducersResponse, ListTransactionsRequest,
    ListTransactionsResponse, PartitionResponse, ProducerState, TopicResponse, TransactionState,
};

/// Transactional ids are fetched in pages of this many.
const IDS_PER_STEP: usize = 256;
const RESPONSE_BYTES_MAX: usize = 16 << 20;
/// The memory for an entry of a list, besides its id.
const ENTRY_BYTES: usize = 80;
const ONGOING: &str = "Ongoing";
/// Kafka's names for the states of a transaction. Here a transaction ends in one atomic append, so
/// the last four never occur.
const STATES: [&str; 8] = [
    "Empty",
    ONGOING,
    "CompleteCommit",
    "CompleteAbort",
    "PrepareCommit",
    "PrepareAbort",
    "PrepareEpochFence",
    "Dead",
];

fn state_of(info: &TransactionInfo) -> &'static str {
    match info.outcome {
        Some(TransactionOutcome::Commit) => "CompleteCommit",
        Some(TransactionOutcome::Abort) => "CompleteAbort",
        None if info.open.is_some() => ONGOING,
        None => "Empty",
    }
}

pub(crate) async fn list_transactions(
    client: &Client,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let (error_code, transaction_states) = match list(client, &request).await {
        Ok(states) => (ErrorCode::NONE, states),
        Err(code) => (code, Vec::new()),
    };
    let mut unknown_state_filters = request.state_filters;
    unknown_state_filters.retain(|state| !STATES.contains(&state.as_str()));
    ListTransactionsResponse {
        throttle_time_ms: 0,
        error_code,
        unknown_state_filters,
        transaction_states,
    }
}

/// The transactions that match the filters. Clients ask all brokers and join the lists, so only the
/// coordinator, which is the leader of log 1, lists anything. Without a coordinator, the client has
/// to retry.
async fn list(
    client: &Client,
    request: &ListTransactionsRequest,
) -> Result<Vec<TransactionState>, ErrorCode> {
    client.check_cluster()?;
    let Some(epoch) = client.streams().led_epoch() else {
        let view = client.view_with_leader().await;
        let has_coordinator =
            view.leader_of(1).is_some_and(|leader| view.brokers.contains_key(&leader));
        let is_other = has_coordinator && client.streams().led_epoch().is_none();
        return if is_other {
            Ok(Vec::new())
        } else {
            Err(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS)
        };
    };
    let states: BTreeSet<&str> = request.state_filters.iter().map(String::as_str).collect();
    let producers: BTreeSet<i64> = request.producer_id_filters.iter().copied().collect();
    let wants_only_open = states.len() == 1 && states.contains(ONGOING);
    let mut query = if wants_only_open {
        TransactionQuery::OpenAfter(Lsn::NONE)
    } else {
        TransactionQuery::After(String::new())
    };
    let mut listed = Vec::new();
    let mut bytes = 0;
    while bytes <= RESPONSE_BYTES_MAX {
        let page = client.streams().transactions(epoch, query, IDS_PER_STEP).await;
        let page = page.map_err(|_| ErrorCode::COORDINATOR_LOAD_IN_PROGRESS)?;
        for info in &page {
            let producer_id = signed(info.producer.producer);
            if (states.is_empty() || states.contains(state_of(info)))
                && (producers.is_empty() || producers.contains(&producer_id))
                && client.may_use_transactional_id(&info.id)
            {
                bytes += ENTRY_BYTES + info.id.len();
                listed.push(TransactionState {
                    transactional_id: info.id.clone(),
                    producer_id,
                    transaction_state: state_of(info).to_owned(),
                });
            }
        }
        query = match page.get(IDS_PER_STEP - 1) {
            Some(TransactionInfo { open: Some(open), .. }) if wants_only_open => {
                TransactionQuery::OpenAfter(open.first_lsn)
            }
            Some(last) => TransactionQuery::After(last.id.clone()),
            None => return Ok(listed),
        };
    }
    let text =
        format!("the list of transactions exceeds {} MiB: use a filter", RESPONSE_BYTES_MAX >> 20);
    Err(client.deny(ErrorCode::POLICY_VIOLATION, text).code)
}

/// Handles DescribeProducers. Lists only the producers with records in an open transaction.
pub(crate) async fn describe_producers(
    client: &Client,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let mut streams = Vec::new();
    let mut seen = BTreeSet::new();
    for topic in &request.topics {
        for index in &topic.partition_indexes {
            streams.push(stream_of(&topic.name, *index).and_then(|stream| {
                client.check(Permission::Read, &stream)?;
                if seen.insert((&topic.name, index)) {
                    Ok(stream)
                } else {
                    Err(Refusal::repeated_partition())
                }
            }));
        }
    }
    let mut infos = look_up(client, &streams, StreamUse::Look).await.into_iter();
    let mut topics = Vec::new();
    for topic in request.topics {
        let mut partitions = Vec::new();
        for (partition_index, info) in topic.partition_indexes.into_iter().zip(&mut infos) {
            let mut partition = PartitionResponse { partition_index, ..Default::default() };
            match async { producers_of(client, info?).await }.await {
                Ok(producers) => partition.active_producers = producers,
                Err(refusal) => {
                    partition.error_code = refusal.code;
                    partition.error_message = Some(refusal.text);
                }
            }
            partitions.push(partition);
        }
        topics.push(TopicResponse { name: topic.name, partitions });
    }
    DescribeProducersResponse { throttle_time_ms: 0, topics }
}

/// The producers that have an open transaction in a stream.
async fn producers_of(client: &Client, stream: StreamInfo) -> Result<Vec<ProducerState>, Refusal> {
    // No record of the stream is in an open transaction.
    if stream.stable_sequence.is_none() {
        return Ok(Vec::new());
    }
    let Some(epoch) = client.streams().led_epoch() else {
        return Err(Refusal::new(ErrorCode::NOT_LEADER_OR_FOLLOWER, "ask the leader of log 1"));
    };
    let query = TransactionQuery::OpenIn(vec![stream.name]);
    let mut producers = Vec::new();
    for info in client.streams().transactions(epoch, query, usize::MAX).await? {
        if let Some(open) = &info.open
            && let Some((_, first)) = open.streams.first()
        {
            producers.push(ProducerState {
                producer_id: signed(info.producer.producer),
                producer_epoch: info.producer.epoch.into(),
                last_timestamp: signed(open.began_ms),
                current_txn_start_offset: signed(*first),
                ..Default::default()
            });
        }
    }
    Ok(producers)
}
