//! The output formats of a record. `json` preserves every byte; `raw` does so unless a record
//! contains a newline.

use std::fs::File;
use std::io::{self, BufWriter, Write};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::{StreamRecord, is_operation};
use cairnlog_engine::{Lsn, RecordRef};

use crate::args::RecordFormat;
use crate::exit::Failure;

/// A record from a directory or from a server, with all fields that the output can have.
pub(in crate::commands) struct OutputRecord<'a> {
    /// The record's sequence number, if it was read from a stream.
    pub(in crate::commands) sequence: Option<u64>,
    /// The name of its stream, if the whole log is read. Empty if the name is no longer known.
    pub(super) stream: Option<&'a str>,
    pub(in crate::commands) lsn: Lsn,
    pub(super) epoch: Epoch,
    pub(in crate::commands) time_ms: u64,
    pub(in crate::commands) data: &'a [u8],
}

impl<'a> From<RecordRef<'a>> for OutputRecord<'a> {
    fn from(record: RecordRef<'a>) -> OutputRecord<'a> {
        let RecordRef { lsn, epoch, time_ms, .. } = record;
        OutputRecord { sequence: None, stream: None, lsn, epoch, time_ms, data: record.bytes() }
    }
}

impl<'a> From<&'a cairnlog_replication::Record> for OutputRecord<'a> {
    fn from(record: &'a cairnlog_replication::Record) -> OutputRecord<'a> {
        let cairnlog_replication::Record { lsn, epoch, time_ms, .. } = *record;
        OutputRecord { sequence: None, stream: None, lsn, epoch, time_ms, data: &record.data }
    }
}

impl<'a> From<&'a StreamRecord> for OutputRecord<'a> {
    fn from(record: &'a StreamRecord) -> OutputRecord<'a> {
        OutputRecord {
            sequence: Some(record.sequence),
            ..OutputRecord::from(record.record.borrowed())
        }
    }
}

impl<'a> From<&'a cairnlog_replication::StreamRecord> for OutputRecord<'a> {
    fn from(record: &'a cairnlog_replication::StreamRecord) -> OutputRecord<'a> {
        OutputRecord { sequence: Some(record.sequence), ..OutputRecord::from(&record.record) }
    }
}

/// Writes records to a file or to standard output.
pub(in crate::commands) struct RecordWriter {
    output: BufWriter<File>,
    format: RecordFormat,
}

impl RecordWriter {
    pub(in crate::commands) fn new(output: BufWriter<File>, format: RecordFormat) -> RecordWriter {
        RecordWriter { output, format }
    }

    pub(in crate::commands) fn write(&mut self, record: &OutputRecord<'_>) -> Result<(), Failure> {
        let written = match self.format {
            RecordFormat::Raw => write_raw(&mut self.output, record),
            RecordFormat::Json => write_json(&mut self.output, record),
        };
        written.map_err(Failure::output)
    }

    pub(in crate::commands) fn flush(&mut self) -> Result<(), Failure> {
        self.output.flush().map_err(Failure::output)
    }
}

fn write_raw(output: &mut impl Write, record: &OutputRecord<'_>) -> io::Result<()> {
    output.write_all(record.data)?;
    output.write_all(b"\n")
}

fn write_json(output: &mut impl Write, record: &OutputRecord<'_>) -> io::Result<()> {
    let OutputRecord { lsn, epoch, time_ms, .. } = record;
    output.write_all(b"{")?;
    if let Some(sequence) = record.sequence {
        write!(output, r#""sequence":{sequence},"#)?;
    }
    write!(output, r#""lsn":{lsn},"epoch":{epoch},"time_ms":{time_ms},"#)?;
    if let Some(stream) = record.stream {
        output.write_all(br#""stream":"#)?;
        let name = if stream.is_empty() { None } else { Some(stream) };
        serde_json::to_writer(&mut *output, &name)?;
        output.write_all(b",")?;
    } else if record.sequence.is_none() && is_operation(record.data) {
        // The record is stream metadata, such as a creation or a deletion, not user data.
        output.write_all(br#""operation":true,"#)?;
    }
    match std::str::from_utf8(record.data) {
        Ok(text) => {
            output.write_all(br#""data":"#)?;
            serde_json::to_writer(&mut *output, text)?;
            output.write_all(b"}\n")
        }
        // Base64 needs no JSON escapes.
        Err(_) => {
            writeln!(output, r#""data_base64":"{}"}}"#, BASE64_STANDARD.encode(record.data))
        }
    }
}
