//! Arbitrary bytes as the envelope and the body of a record.
//!
//! Properties
//!  V1. Decoding never panics.
//!  V2. A stream refuses an invalid envelope, and stores nothing for a refused record.
//!  V3. An accepted record is read back with its bytes, also after the log is opened again.
//!  V4. An accepted envelope has one encoding: a copy of its record gets the same bytes.

use std::sync::Arc;

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{
    Envelope, NewRecord, OptionsChange, StreamAppend, StreamError, StreamLog, StreamSettings,
};

use crate::model::config;

/// Longer inputs reach no more code.
const BYTES_MAX: usize = 1024;
const STREAM: &str = "a";

/// Checks V1 to V4. The input is split where its own length field says, if that is possible.
pub fn check(bytes: &[u8]) {
    let bytes = &bytes[..bytes.len().min(BYTES_MAX)];
    let (encoded, body) = bytes.split_at(Envelope::length_in(bytes).unwrap_or(bytes.len()));
    let decoded = Envelope::decode_with_body(encoded, body);

    let disk = SimDisk::new(1);
    let log = open(&disk);
    // An uncapped stream without records corrects no timestamp.
    let part = StreamAppend::to(STREAM)
        .creating(StreamSettings::default())
        .configuring(OptionsChange::default().uncapped(true))
        .with_envelope(encoded.into(), body);
    if let Err(error) = log.append_all(&[part]) {
        assert!(matches!(error, StreamError::InvalidRecord { .. }), "V2: {error}");
        assert_eq!(log.stream_count(), 0, "V2");
        return;
    }
    let envelope = decoded.expect("V2");
    if let Some(copy) = NewRecord::copy_of(envelope, body) {
        assert_eq!(copy.encode_envelope(), encoded, "V4");
    }
    log.close().expect("nothing fails");

    let log = open(&disk);
    let sequences = log.info(STREAM).expect("V3").sequences;
    assert_eq!(sequences.end, 1, "V3");
    assert!(sequences.start == 0 || envelope.command().is_some(), "V3: only a trim removes it");
    for found in log.read(STREAM, sequences.start).expect("V3") {
        let record = found.expect("V3").record;
        assert_eq!((record.envelope(), record.bytes()), (envelope, body), "V3");
    }
}

fn open(disk: &SimDisk) -> StreamLog {
    StreamLog::open_on(Arc::new(disk.clone()), config()).expect("nothing is damaged")
}
