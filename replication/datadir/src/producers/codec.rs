//! Encodes and decodes the table of producers, which a checkpoint stores so that retried appends
//! are still detected after a restart. A stretch is a series of one producer's records with
//! consecutive LSNs.
//!
//! | field | bytes |
//! | --- | --- |
//! | magic, whose last byte is the version | 8 |
//! | the LSN up to which runs were applied | 8 |
//! | 1 if producers were forgotten, else 0 | 4 |
//! | if so, their filter (not in version 1) | [`FILTER_BYTES`] |
//! | the number of producers | 4 |
//! | each producer, least recently used first: its id | 16 |
//! | - the sequence number and the LSN after its last record | 8 + 8 |
//! | - the number of its stretches | 4 |
//! | - for each stretch, the first sequence number and LSN | 8 + 8 |
//!
//! Numbers are little-endian. The checkpoint has a checksum, so the table has none.
//!
//! Invariants
//!  PRODUCER-CODEC-1. Decoding an encoded table yields an equal table, which encodes to the same
//!      bytes again. Tests: `a_table_decodes_to_itself`, `any_bytes`.
//!  PRODUCER-CODEC-2. Decoding never panics, and allocates at most a small multiple of the input.
//!      Test: `any_bytes`.

use cairnlog_engine::Lsn;
use cairnlog_protocol::layout::{Decoder, Layout, Malformed, UpTo, put, put_count};

use super::forgotten::{FILTER_BYTES, Forgotten};
use super::history::{History, Stretch};
use super::table::{Limits, ProducerTable};

const MAGIC: [u8; 8] = *b"CLprod\0\x02";
const MAGIC_V1: [u8; 8] = *b"CLprod\0\x01";

/// Encodes a table.
#[must_use]
pub fn encode(table: &ProducerTable) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    let filter = table.forgotten().bytes();
    put(&table.end_lsn(), &mut bytes);
    put(&u32::from(!filter.is_empty()), &mut bytes);
    bytes.extend_from_slice(filter);

    put_count(table.len(), &mut bytes);
    for (producer_id, history) in table.histories() {
        put(&producer_id, &mut bytes);
        put(&history.next_sequence, &mut bytes);
        put(&history.end_lsn, &mut bytes);
        put_count(history.stretches.len(), &mut bytes);
        for stretch in &history.stretches {
            put(stretch, &mut bytes);
        }
    }
    bytes
}

/// Decodes a table. If it exceeds `limits`, the oldest entries are forgotten.
///
/// # Errors
/// The bytes are not a valid table.
pub fn decode(bytes: &[u8], limits: Limits) -> Result<ProducerTable, Malformed> {
    let mut input = Decoder::new(bytes);
    let magic = input.bytes(MAGIC.len())?;
    if magic != MAGIC && magic != MAGIC_V1 {
        return Err(Malformed::Field);
    }
    let end_lsn: Lsn = input.take()?;
    let forgotten = match input.take::<u32>()? {
        0 => Forgotten::default(),
        // Version 1 stored no filter, so any producer may have been forgotten.
        1 if magic == MAGIC_V1 => Forgotten::all(),
        1 => Forgotten::from_bytes(input.bytes(FILTER_BYTES)?),
        _ => return Err(Malformed::Field),
    };

    let mut table = ProducerTable::with_forgotten(limits, forgotten);
    for _ in 0..input.take::<u32>()? {
        let producer_id = input.take()?;
        let mut history = decode_history(&mut input)?;
        // Producers must be unique, and sorted by their last record.
        if history.end_lsn <= table.end_lsn() || table.contains(producer_id) {
            return Err(Malformed::Field);
        }
        let excess = history.stretches.len().saturating_sub(limits.stretches_each);
        history.stretches.drain(..excess);
        table.restore(producer_id, history);
    }
    input.end()?;

    if table.end_lsn() > end_lsn {
        return Err(Malformed::Field);
    }
    table.advance(end_lsn);
    Ok(table)
}

/// Decodes and validates the entry of one producer.
fn decode_history(input: &mut Decoder<'_>) -> Result<History, Malformed> {
    let next_sequence = input.take()?;
    let end_lsn = input.take()?;
    let stretches: Vec<Stretch> = UpTo::<{ usize::MAX }>::take(input)?;
    let (Some(first), Some(last)) = (stretches.first(), stretches.last()) else {
        return Err(Malformed::Field);
    };

    // Records of other producers must lie between two stretches, or the two would have been merged.
    let are_separate = stretches.windows(2).all(|pair| {
        distance(pair[0], pair[1]).is_some_and(|distance| distance.records < distance.lsns)
    });
    // The last stretch ends with the last record of the producer.
    let end = Stretch { first_sequence: next_sequence, lsn: end_lsn };
    let reaches_end =
        distance(*last, end).is_some_and(|distance| distance.records == distance.lsns);
    if first.lsn < Lsn::FIRST || !are_separate || !reaches_end {
        return Err(Malformed::Field);
    }
    Ok(History { stretches: stretches.into(), next_sequence, end_lsn })
}

/// The distance between the starts of two stretches.
struct Distance {
    /// The difference of the sequence numbers, which counts only records of this producer.
    records: u64,
    /// The difference of the LSNs, which counts all records of the log.
    lsns: u64,
}

/// `None` if the first stretch would be empty, or the second one comes before it.
fn distance(from: Stretch, to: Stretch) -> Option<Distance> {
    let records = to.first_sequence.checked_sub(from.first_sequence)?;
    let lsns = to.lsn.get().checked_sub(from.lsn.get())?;
    (records > 0).then_some(Distance { records, lsns })
}

#[cfg(test)]
mod tests;
