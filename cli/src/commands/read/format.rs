//! The output formats of a record. `json` preserves every byte; `raw` does so unless a record
//! contains a newline.

use std::fs::File;
use std::io::{self, BufWriter, Write};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairnlog_engine::streams::{StreamRecord, is_operation};
use cairnlog_engine::{Epoch, Lsn, RecordRef};

use crate::args::RecordFormat;
use crate::exit::Failure;

/// A record to print, from a directory or a server.
pub(in crate::commands) struct Shown<'a> {
    /// Its number in its stream.
    pub(in crate::commands) sequence: Option<u64>,
    /// The name of its stream, if the whole log is read. Empty if the name is no longer known.
    pub(super) stream: Option<&'a str>,
    pub(in crate::commands) lsn: Lsn,
    pub(super) epoch: Epoch,
    pub(in crate::commands) time_ms: u64,
    pub(in crate::commands) data: &'a [u8],
}

impl<'a> From<RecordRef<'a>> for Shown<'a> {
    fn from(record: RecordRef<'a>) -> Shown<'a> {
        let RecordRef { lsn, epoch, time_ms, .. } = record;
        Shown { sequence: None, stream: None, lsn, epoch, time_ms, data: record.bytes() }
    }
}

impl<'a> From<&'a cairnlog_replication::Record> for Shown<'a> {
    fn from(record: &'a cairnlog_replication::Record) -> Shown<'a> {
        let lsn = record.lsn;
        let epoch = record.epoch;
        let time_ms = record.time_ms;
        Shown { sequence: None, stream: None, lsn, epoch, time_ms, data: &record.data }
    }
}

impl<'a> From<&'a StreamRecord> for Shown<'a> {
    fn from(record: &'a StreamRecord) -> Shown<'a> {
        Shown { sequence: Some(record.sequence), ..Shown::from(record.record.borrowed()) }
    }
}

impl<'a> From<&'a cairnlog_replication::StreamRecord> for Shown<'a> {
    fn from(record: &'a cairnlog_replication::StreamRecord) -> Shown<'a> {
        Shown { sequence: Some(record.sequence), ..Shown::from(&record.record) }
    }
}

/// Prints records to standard output.
pub(in crate::commands) struct Sink {
    output: BufWriter<File>,
    format: RecordFormat,
}

impl Sink {
    pub(in crate::commands) fn new(output: BufWriter<File>, format: RecordFormat) -> Sink {
        Sink { output, format }
    }

    pub(in crate::commands) fn write(&mut self, record: &Shown<'_>) -> Result<(), Failure> {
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

fn write_raw(output: &mut impl Write, record: &Shown<'_>) -> io::Result<()> {
    output.write_all(record.data)?;
    output.write_all(b"\n")
}

fn write_json(output: &mut impl Write, record: &Shown<'_>) -> io::Result<()> {
    let lsn = record.lsn;
    let epoch = record.epoch;
    let time_ms = record.time_ms;
    output.write_all(b"{")?;
    if let Some(sequence) = record.sequence {
        write!(output, r#""sequence":{sequence},"#)?;
    }
    write!(output, r#""lsn":{lsn},"epoch":{epoch},"time_ms":{time_ms},"#)?;
    if let Some(stream) = record.stream {
        output.write_all(br#""stream":"#)?;
        serde_json::to_writer(&mut *output, &Some(stream).filter(|name| !name.is_empty()))?;
        output.write_all(b",")?;
    } else if record.sequence.is_none() && is_operation(record.data) {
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
