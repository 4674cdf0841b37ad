//! Coordinates transactions on the leader of log 1: InitProducerId, AddPartitionsToTxn,
//! AddOffsetsToTxn and EndTxn.
//!
//! The coordinator has no state. The table of streams decides each request in the append that
//! carries it out.
//!
//! There are two kinds of epoch here: that of a producer (`ProducerEpoch`), and that in which this
//! node leads log 1 (`Epoch`, from `Groups::term_of`).
//!
//! Invariants
//!  COORDINATION-1. A request whose result is unknown gets an error that clients retry. After a
//!      final error, a program would repeat work that may be committed.
//!  COORDINATION-2. A producer whose transaction a timeout or an operator has aborted can abort it
//!      too, and go on in the next epoch, unless it has a successor.
//!      Test: `a_timeout_aborts_and_the_producer_goes_on` in tests/kafka.

mod listing;

use cairnlog_replication::{ClientError, Epoch, StreamAppend, StreamError};
use cairnlog_server::frontend::{
    InTransaction, Permission, ProducerEpoch, StreamUse, TransactionFault, TransactionOutcome,
    TransactionQuery, TransactionRequest,
};

pub(super) use self::listing::{describe_producers, list_transactions};
use super::broker::Client;
use super::groups::Groups;
use super::names::{signed, stream_of};
use super::producers::{new_producer_id, permitted_transaction, producer_epoch};
use super::refusal::{Refusal, is_missing, needs_operator};
use super::topics::look_up;
use super::wire::ErrorCode;
use super::wire::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnPartitionResult,
    AddPartitionsToTxnRequest, AddPartitionsToTxnResponse, AddPartitionsToTxnTopicResult,
    EndTxnRequest, EndTxnResponse, InitProducerIdRequest, InitProducerIdResponse,
};

/// The first version of InitProducerId that has the code PRODUCER_FENCED.
const INIT_FENCED_VERSION: i16 = 4;
/// The same for the other requests.
const FENCED_VERSION: i16 = 2;
/// The error for a producer whose transaction the server has aborted. Clients then abort too, and
/// ask for the next producer epoch.
const ALREADY_ABORTED: ErrorCode = ErrorCode::UNKNOWN_PRODUCER_ID;

pub(super) async fn init_producer_id(
    client: &Client,
    groups: &Groups,
    version: i16,
    request: &InitProducerIdRequest,
) -> InitProducerIdResponse {
    match init(client, groups, request).await {
        Ok(ProducerEpoch { producer, epoch }) => InitProducerIdResponse {
            producer_id: signed(producer),
            producer_epoch: epoch.cast_signed(),
            ..Default::default()
        },
        Err(code) => InitProducerIdResponse {
            error_code: code_of_result(Err(code), version >= INIT_FENCED_VERSION),
            producer_epoch: -1,
            ..Default::default()
        },
    }
}

/// Returns the id and epoch for a new instance of a producer. With a transactional id, this appends
/// the start of a new producer epoch, and then reads the result.
async fn init(
    client: &Client,
    groups: &Groups,
    request: &InitProducerIdRequest,
) -> Result<ProducerEpoch, ErrorCode> {
    client.check_cluster()?;
    let new_producer =
        new_producer_id(&client.broker).ok_or(ErrorCode::COORDINATOR_NOT_AVAILABLE)?;
    let Some(id) = &request.transactional_id else {
        return Ok(ProducerEpoch { producer: new_producer, epoch: 0 });
    };
    client.check_transactional_id(id)?;
    let timeout_ms = checked_timeout(client, id, request.transaction_timeout_ms)?;
    let known = producer_epoch(request.producer_id, request.producer_epoch);
    if known.is_none() && (request.producer_id >= 0 || request.producer_epoch >= 0) {
        let text = format!("a request for the transactional id {id:?} lacks a producer or epoch");
        return Err(client.deny(ErrorCode::INVALID_REQUEST, text).code);
    }

    // The append and the read are two steps. Without the lock, two instances that start together
    // could both read the epoch that the second one has got.
    let _guard = groups.lock_id(id).await;
    let (epoch, _) = groups.term_of(client)?;
    submit(client, epoch, id, TransactionRequest::Init { timeout_ms, new_producer, known }).await?;
    let found = client.streams().transactions(epoch, TransactionQuery::Id(id.clone()), 1).await;
    let info = found.ok().and_then(|mut found| found.pop());
    info.map(|info| info.producer).ok_or(ErrorCode::COORDINATOR_NOT_AVAILABLE)
}

fn checked_timeout(client: &Client, id: &str, timeout_ms: i32) -> Result<u32, Refusal> {
    let ms_max = client.broker.config.transaction_timeout_max.as_millis();
    let checked =
        u32::try_from(timeout_ms).ok().filter(|ms| (1..=ms_max).contains(&u128::from(*ms)));
    checked.ok_or_else(|| {
        let text = format!(
            "transaction.timeout.ms of the id {id:?} is {timeout_ms}, and must be 1 to {ms_max}: \
             see --kafka-transaction-timeout-max"
        );
        client.deny(ErrorCode::INVALID_TRANSACTION_TIMEOUT, text)
    })
}

/// Handles AddPartitionsToTxn. The partitions are checked but not stored: a stream joins the
/// transaction with its first record.
pub(super) async fn add_partitions(
    client: &Client,
    groups: &Groups,
    version: i16,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let mut checked = Vec::new();
    let added = async {
        let transaction = permitted_transaction(
            client,
            &request.v3_and_below_transactional_id,
            request.v3_and_below_producer_id,
            request.v3_and_below_producer_epoch,
        )?;
        groups.term_of(client)?;
        checked = check_partitions(client, &request).await;
        if checked.iter().any(Result::is_err) {
            return Err(ErrorCode::OPERATION_NOT_ATTEMPTED);
        }
        add(client, groups, &transaction).await
    };
    let common_code = code_of_result(added.await, version >= FENCED_VERSION);

    let mut checked = checked.into_iter();
    let mut results = Vec::new();
    for topic in request.v3_and_below_topics {
        let partitions = topic.partitions.into_iter().map(|partition_index| {
            let partition_error_code = checked.next().and_then(Result::err).unwrap_or(common_code);
            AddPartitionsToTxnPartitionResult { partition_index, partition_error_code }
        });
        results.push(AddPartitionsToTxnTopicResult {
            name: topic.name,
            results_by_partition: partitions.collect(),
        });
    }
    AddPartitionsToTxnResponse { throttle_time_ms: 0, results_by_topic_v3_and_below: results }
}

/// Checks that the client may append to each partition, and that it is in log 1. Returns a result
/// for each, or an empty list if the local replica already shows that all pass.
async fn check_partitions(
    client: &Client,
    request: &AddPartitionsToTxnRequest,
) -> Vec<Result<(), ErrorCode>> {
    let mut streams = Vec::new();
    for topic in &request.v3_and_below_topics {
        for index in &topic.partitions {
            streams.push(stream_of(&topic.name, *index).and_then(|stream| {
                client.check(Permission::Append, &stream)?;
                Ok(stream)
            }));
        }
    }
    if streams
        .iter()
        .all(|stream| stream.as_ref().is_ok_and(|name| client.streams().first_log_has(name)))
    {
        return Vec::new();
    }
    let infos = look_up(client, &streams, StreamUse::Look).await.into_iter();
    let checked = infos.map(|info| client.broker.check_first_log(&info?));
    checked.map(|checked| checked.map_err(|refusal| refusal.code_of_coordinator())).collect()
}

pub(super) async fn add_offsets(
    client: &Client,
    groups: &Groups,
    version: i16,
    request: &AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let added = async {
        let transaction = permitted_transaction(
            client,
            &request.transactional_id,
            request.producer_id,
            request.producer_epoch,
        )?;
        client.check_group(&request.group_id)?;
        // The errors that ask for a new epoch would end a Kafka Streams application here.
        add(client, groups, &transaction).await.map_err(fenced_if_aborted)
    };
    let error_code = code_of_result(added.await, version >= FENCED_VERSION);
    AddOffsetsToTxnResponse { throttle_time_ms: 0, error_code }
}

/// Submits the `Add` request that AddPartitionsToTxn and AddOffsetsToTxn share.
async fn add(
    client: &Client,
    groups: &Groups,
    transaction: &InTransaction,
) -> Result<(), ErrorCode> {
    let (epoch, connection) = groups.term_of(client)?;
    submit(
        client,
        epoch,
        &transaction.id,
        TransactionRequest::Add(transaction.producer, connection),
    )
    .await
}

/// Handles EndTxn: commits or aborts. After `NOT_COORDINATOR`, the caller must close the
/// connection, which may be too old to end a transaction (ENDING-3).
pub(super) async fn end(
    client: &Client,
    groups: &Groups,
    version: i16,
    request: &EndTxnRequest,
) -> EndTxnResponse {
    let ended = async {
        let InTransaction { id, producer } = permitted_transaction(
            client,
            &request.transactional_id,
            request.producer_id,
            request.producer_epoch,
        )?;
        let (epoch, connection) = groups.term_of(client)?;
        let outcome =
            if request.committed { TransactionOutcome::Commit } else { TransactionOutcome::Abort };
        match submit(client, epoch, &id, TransactionRequest::End(producer, connection, outcome))
            .await
        {
            // With any other code, a Flink job would fail at each recovery.
            Err(ErrorCode::INVALID_PRODUCER_ID_MAPPING) => Err(ErrorCode::INVALID_PRODUCER_EPOCH),
            // COORDINATION-2. The query waits until the earlier abort is committed.
            Err(ALREADY_ABORTED) if !request.committed => {
                let found = client.streams().transactions(epoch, TransactionQuery::Id(id), 1).await;
                found.map(drop).map_err(|_| ErrorCode::COORDINATOR_NOT_AVAILABLE)
            }
            result => result.map_err(fenced_if_aborted),
        }
    };
    let error_code = code_of_result(ended.await, version >= FENCED_VERSION);
    EndTxnResponse { throttle_time_ms: 0, error_code }
}

/// Appends a request for the transactional `id`, if this node still leads in `epoch`.
async fn submit(
    client: &Client,
    epoch: Epoch,
    id: &str,
    request: TransactionRequest,
) -> Result<(), ErrorCode> {
    let parts = vec![StreamAppend::to_transactional_id(id, request)];
    let Err(error) = client.streams().append_as_leader(epoch, parts).await else { return Ok(()) };
    let text = error.to_string();
    let code = match error {
        ClientError::Stream(StreamError::Transaction {
            fault: TransactionFault::Aborted, ..
        }) => ALREADY_ABORTED,
        // The log has no streams at all.
        _ if is_missing(&error) => ErrorCode::INVALID_PRODUCER_ID_MAPPING,
        ClientError::Stream(_) => Refusal::from(error).code_of_coordinator(),
        _ if needs_operator(&error) => ErrorCode::COORDINATOR_NOT_AVAILABLE,
        // COORDINATION-1.
        _ => return Err(ErrorCode::COORDINATOR_NOT_AVAILABLE),
    };
    Err(client.deny(code, text).code)
}

fn fenced_if_aborted(code: ErrorCode) -> ErrorCode {
    if code == ALREADY_ABORTED { ErrorCode::INVALID_PRODUCER_EPOCH } else { code }
}

/// The code for the response. `has_fenced_code` is whether its version knows `PRODUCER_FENCED`.
fn code_of_result(result: Result<(), ErrorCode>, has_fenced_code: bool) -> ErrorCode {
    match result {
        Ok(()) => ErrorCode::NONE,
        Err(ErrorCode::INVALID_PRODUCER_EPOCH) if has_fenced_code => ErrorCode::PRODUCER_FENCED,
        Err(code) => code,
    }
}
