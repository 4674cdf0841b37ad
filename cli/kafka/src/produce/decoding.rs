//! Turns the batch of a producer into ordinary records, within the budget of memory.

use std::borrow::Cow;

use bytes::Bytes;
use cairnlog_replication::frontend::{InTransaction, MemoryBudget, Piece, Reservation, now_ms};
use cairnlog_replication::{Epoch, NewRecord, ProducerBatch, StreamAppend};

use crate::broker::Client;
use crate::guards::{BatchFacts, Timestamps};
use crate::producers::permitted_transaction;
use crate::refusal::Refusal;
use crate::wire::ErrorCode;
use crate::wire::batch::{Batch, BatchError, Record, UNPACKED_BYTES_MAX};

pub(super) const REQUEST_BYTES_MAX: usize = 64 << 20;
/// Most batches unpack to less than this, so the first attempt reserves no more.
const USUAL_BYTES_MAX: usize = 2 << 20;
/// The most that a decompressor needs besides its output: the blocks of lz4.
const CODEC_BYTES_MAX: usize = 8 << 20;

/// A batch as ordinary records.
pub(super) struct Decoded {
    pub(super) piece: Piece,
    pub(super) facts: BatchFacts,
    pub(super) is_transactional: bool,
}

impl From<BatchError> for Refusal {
    fn from(error: BatchError) -> Refusal {
        Refusal::new(error.code(), error.to_string())
    }
}

/// Turns a record batch into ordinary records. `bytes_left` is what the request may still unpack.
pub(super) async fn decode(
    client: &Client,
    transactional_id: Option<&str>,
    bytes: &Bytes,
    frame_bytes: usize,
    bytes_left: &mut usize,
) -> Result<Decoded, Refusal> {
    if *bytes_left == 0 {
        let text = format!("the request unpacks to more than {} MiB", REQUEST_BYTES_MAX >> 20);
        return Err(Refusal::new(ErrorCode::MESSAGE_TOO_LARGE, text));
    }
    let batch = Batch::parse(bytes)?;
    let transaction = transaction_of(client, transactional_id, &batch)?;
    let broker = &client.broker;
    let memory = broker.config.resources.request_memory();
    let _permit = if batch.is_compressed() { broker.unpacking.acquire().await.ok() } else { None };
    let unpacked = unpack(&batch, memory).await;
    // A batch that fails may have cost as much work as the largest one.
    let cost = unpacked.as_ref().map_or(UNPACKED_BYTES_MAX, |(unpacked, _)| unpacked.len());
    *bytes_left = bytes_left.saturating_sub(cost);
    let (unpacked, _reservation) = unpacked?;
    let (held_bytes, unpacked) = match unpacked {
        Cow::Borrowed(records) => (frame_bytes, bytes.slice_ref(records)),
        Cow::Owned(records) => (records.capacity(), Bytes::from(records)),
    };

    let mut append = StreamAppend::to_log();
    let mut timestamps = Timestamps::default();
    let arrival_ms = now_ms();
    for record in batch.records(&unpacked)? {
        timestamps.add(record.timestamp, arrival_ms);
        append.push_whole(&new_record(record));
    }
    // A copy is better than keeping much more than the bodies in memory.
    let body_bytes: usize = append.record_bytes().iter().map(|body| body.len()).sum();
    let piece = if held_bytes <= (2 * body_bytes).min(USUAL_BYTES_MAX) {
        Piece::sharing(&append, unpacked.clone(), held_bytes, memory).await?
    } else {
        Piece::with_records_of(&append, memory).await?
    };
    Ok(Decoded {
        is_transactional: transaction.is_some(),
        piece: piece.with_batch(producer_batch(&batch)?).in_transaction(transaction),
        facts: BatchFacts { bytes: bytes.len() as u64, timestamps },
    })
}

async fn unpack<'a>(
    batch: &Batch<'a>,
    memory: &MemoryBudget,
) -> Result<(Cow<'a, [u8]>, Reservation), Refusal> {
    if !batch.is_compressed() {
        return Ok((batch.unpack(UNPACKED_BYTES_MAX)?, Reservation::default()));
    }
    let mut bytes_max = USUAL_BYTES_MAX;
    loop {
        let mut reservation = memory.reserve(bytes_max + CODEC_BYTES_MAX).await?;
        match batch.unpack(bytes_max) {
            Err(error) if error.is_too_large() && bytes_max < UNPACKED_BYTES_MAX => {
                bytes_max = UNPACKED_BYTES_MAX;
            }
            unpacked => {
                let unpacked = unpacked?;
                reservation.shrink_to(unpacked.len());
                return Ok((unpacked, reservation));
            }
        }
    }
}

fn new_record(record: Record<'_>) -> NewRecord<'_> {
    let mut new = record.value.map_or_else(NewRecord::tombstone, NewRecord::new);
    if let Some(key) = record.key {
        new = new.key(key);
    }
    if let Ok(timestamp) = u64::try_from(record.timestamp) {
        new = new.timestamp(timestamp);
    }
    for (name, value) in record.headers {
        new = match value {
            Some(value) => new.header(name, value),
            None => new.null_header(name),
        };
    }
    new
}

/// `None` if the batch is in no transaction. `id` is that of its request.
///
/// The epoch is the one that this node leads now. If it leads none, no log accepts the batch.
fn transaction_of(
    client: &Client,
    id: Option<&str>,
    batch: &Batch<'_>,
) -> Result<Option<(InTransaction, Epoch)>, Refusal> {
    if !batch.is_transactional {
        return Ok(None);
    }
    let Some(id) = id else {
        let text = "the batch is transactional, but its request has no transactional id".to_owned();
        return Err(client.deny(ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED, text));
    };
    let transaction = permitted_transaction(client, id, batch.producer_id, batch.producer_epoch)?;
    Ok(Some((transaction, client.streams().led_epoch().unwrap_or(Epoch::NONE))))
}

/// `None` if the producer is not idempotent.
fn producer_batch(batch: &Batch<'_>) -> Result<Option<ProducerBatch>, Refusal> {
    let Ok(producer) = u64::try_from(batch.producer_id) else { return Ok(None) };
    match (u16::try_from(batch.producer_epoch), u32::try_from(batch.base_sequence)) {
        (Ok(epoch), Ok(number)) => {
            Ok(Some(ProducerBatch::new(producer, epoch, number, batch.record_count)))
        }
        _ => {
            let text = "the batch has a producer id, but a negative epoch or sequence";
            Err(Refusal::new(ErrorCode::INVALID_RECORD, text))
        }
    }
}
