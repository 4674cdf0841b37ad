//! Creates the ids of Kafka's producers, and validates the transactional id, producer id and epoch
//! in their requests.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use cairnlog_server::frontend::ProducerBatch;
use cairnlog_server::frontend::{InTransaction, ProducerEpoch, now_ms};

use super::broker::{Broker, Client, random_number};
use super::refusal::Refusal;
use super::wire::ErrorCode;

/// The serial number of the next producer id. `None` if the system has no random numbers.
static NEXT_SERIAL: LazyLock<Option<AtomicU32>> =
    LazyLock::new(|| u32::try_from(random_number()? >> 32).ok().map(AtomicU32::new));

/// Returns a new producer id, or `None` if the system has no random numbers. No id may repeat,
/// because the records of the later producer would be taken for duplicates.
pub(super) fn new_producer_id(broker: &Broker) -> Option<u64> {
    let serial = NEXT_SERIAL.as_ref()?.fetch_add(1, Ordering::Relaxed);
    Some(ProducerBatch::producer_id(now_ms(), broker.cluster.status().node_id, serial))
}

/// `None` if a number is negative.
pub(super) fn producer_epoch(producer_id: i64, epoch: i16) -> Option<ProducerEpoch> {
    Some(ProducerEpoch { producer: producer_id.try_into().ok()?, epoch: epoch.try_into().ok()? })
}

/// Returns the transaction that a request names. Fails if the client may not use the transactional
/// `id`, or if the producer id or the epoch is negative.
pub(super) fn permitted_transaction(
    client: &Client,
    id: &str,
    producer_id: i64,
    epoch: i16,
) -> Result<InTransaction, Refusal> {
    client.check_transactional_id(id)?;
    let Some(producer) = producer_epoch(producer_id, epoch) else {
        let text = format!("a request for the transactional id {id:?} lacks a producer or epoch");
        return Err(client.deny(ErrorCode::INVALID_PRODUCER_ID_MAPPING, text));
    };
    Ok(InTransaction { id: id.to_owned(), producer })
}
