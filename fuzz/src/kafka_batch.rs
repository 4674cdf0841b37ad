//! Arbitrary bytes as a Kafka producer's batch, also with a correct length and checksum.
//!
//! Properties
//!  B1. Parsing, unpacking and reading the records never panic.
//!  B2. Unpacked bytes are within the limit. They are refused if the limit is one byte short, and
//!      otherwise do not depend on the limit.
//!  B3. The records are as many as the batch says.
//!  B4. A record that is written for Fetch is read back, with valid UTF-8 in its headers' names.

#![allow(clippy::big_endian_bytes, reason = "Kafka's protocol is big-endian")]

use cairnlog_kafka::wire::{Batch, BatchWriter, FetchedRecord, Record};

/// A greater limit reaches no more code, and is slow.
const BYTES_MAX: usize = 256 << 10;

/// Checks B1 to B4.
pub fn check(bytes: &[u8]) {
    check_batch(bytes);
    if bytes.len() >= 21 {
        let mut forged = bytes.to_vec();
        let length = u32::try_from(bytes.len() - 12).expect("inputs are short");
        forged[8..12].copy_from_slice(&length.to_be_bytes());
        forged[17..21].copy_from_slice(&crc32c::crc32c(&bytes[21..]).to_be_bytes());
        check_batch(&forged);
    }
}

fn check_batch(bytes: &[u8]) {
    let Ok(batch) = Batch::parse(bytes) else { return };
    let Ok(unpacked) = batch.unpack(BYTES_MAX) else { return };
    assert!(unpacked.len() <= BYTES_MAX, "B2");
    assert!(batch.unpack(unpacked.len()).as_ref() == Ok(&unpacked), "B2");
    if let Some(too_few) = unpacked.len().checked_sub(1) {
        assert!(batch.unpack(too_few).is_err_and(|error| error.is_too_large()), "B2");
    }
    let Ok(records) = batch.records(unpacked.into_owned().into(), check_round_trip) else { return };
    assert_eq!(records.iter().count(), batch.record_count as usize, "B3");
}

fn check_round_trip(record: &Record<'_>) {
    let Record { key, value, .. } = *record;
    let timestamp = record.timestamp.cast_unsigned();
    let mut writer = BatchWriter::default();
    let fetched = FetchedRecord { offset: 0, timestamp, is_arrival_time: false, key, value };
    writer.push(fetched, record.headers.clone());
    let bytes = writer.finish();

    let batch = Batch::parse(&bytes).expect("B4");
    let unpacked = batch.unpack(usize::MAX).expect("B4");
    let records = batch.records(unpacked.into_owned().into(), |_| ()).expect("B4");
    let read = records.iter().next().expect("B4");
    let lowered = i64::try_from(timestamp).unwrap_or(i64::MAX);
    assert_eq!((read.timestamp, read.key, read.value), (lowered, key, value), "B4");
    assert_eq!(read.headers.len(), record.headers.len(), "B4");
    for (read, (name, value)) in read.headers.zip(record.headers.clone()) {
        assert_eq!(read, (String::from_utf8_lossy(name).as_bytes(), value), "B4");
    }
}
