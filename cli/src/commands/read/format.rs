//! The output formats of a record. `json` preserves every byte; `raw` prints only bodies, and
//! preserves them unless they contain a newline.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::{Command, Envelope, StreamRecord, is_operation};
use cairnlog_engine::{Lsn, RecordRef};
use serde_json::json;

use crate::args::RecordFormat;
use crate::exit::Failure;
use crate::output::escape_for_terminal;

/// A record from a directory or from a server, with all fields that the output can have.
pub(in crate::commands) struct OutputRecord<'a> {
    /// The record's sequence number, if it was read from a stream.
    pub(in crate::commands) sequence: Option<u64>,
    /// The name of its stream, if the whole log is read. Empty if the name is no longer known.
    pub(super) stream: Option<&'a str>,
    /// The index of that stream in its topic, if a topic is read.
    pub(super) partition: Option<i32>,
    /// Whether the record is known to be user data, even if its body looks like an operation on
    /// streams, such as a creation. Servers do not report that.
    pub(super) is_plain: bool,
    pub(in crate::commands) lsn: Lsn,
    pub(super) epoch: Epoch,
    pub(in crate::commands) time_ms: u64,
    pub(in crate::commands) data: &'a [u8],
    /// The key, the headers and the client's timestamp.
    pub(in crate::commands) envelope: Envelope<'a>,
}

impl<'a> From<RecordRef<'a>> for OutputRecord<'a> {
    fn from(record: RecordRef<'a>) -> OutputRecord<'a> {
        let RecordRef { lsn, epoch, time_ms, .. } = record;
        OutputRecord {
            sequence: None,
            stream: None,
            partition: None,
            is_plain: false,
            lsn,
            epoch,
            time_ms,
            data: record.bytes(),
            envelope: record.envelope(),
        }
    }
}

impl<'a> From<&'a cairnlog_replication::Record> for OutputRecord<'a> {
    fn from(record: &'a cairnlog_replication::Record) -> OutputRecord<'a> {
        let cairnlog_replication::Record { lsn, epoch, time_ms, .. } = *record;
        OutputRecord {
            sequence: None,
            stream: None,
            partition: None,
            is_plain: false,
            lsn,
            epoch,
            time_ms,
            data: &record.data,
            envelope: record.envelope(),
        }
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
    is_terminal: bool,
}

impl RecordWriter {
    pub(in crate::commands) fn new(output: BufWriter<File>, format: RecordFormat) -> RecordWriter {
        let is_terminal = output.get_ref().is_terminal();
        RecordWriter { output, format, is_terminal }
    }

    /// Whether [`RecordWriter::write`] skips the record. The raw format skips commands: records
    /// that fence or trim their stream, and have no body to print.
    pub(super) fn skips(&self, record: &OutputRecord<'_>) -> bool {
        self.format == RecordFormat::Raw && record.envelope.command().is_some()
    }

    pub(in crate::commands) fn write(&mut self, record: &OutputRecord<'_>) -> Result<(), Failure> {
        if self.skips(record) {
            return Ok(());
        }
        let written = match self.format {
            RecordFormat::Raw => write_raw(&mut self.output, record),
            RecordFormat::Json if self.is_terminal => write_escaped_json(&mut self.output, record),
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

fn write_escaped_json(output: &mut impl Write, record: &OutputRecord<'_>) -> io::Result<()> {
    let mut line = Vec::new();
    write_json(&mut line, record)?;
    output.write_all(escape_for_terminal(&String::from_utf8_lossy(&line)).as_bytes())
}

fn write_json(output: &mut impl Write, record: &OutputRecord<'_>) -> io::Result<()> {
    let OutputRecord { lsn, epoch, time_ms, .. } = record;
    output.write_all(b"{")?;
    if let Some(partition) = record.partition {
        write!(output, r#""partition":{partition},"#)?;
    }
    if let Some(sequence) = record.sequence {
        write!(output, r#""sequence":{sequence},"#)?;
    }
    write!(output, r#""lsn":{lsn},"epoch":{epoch},"time_ms":{time_ms},"#)?;
    if let Some(stream) = record.stream {
        output.write_all(br#""stream":"#)?;
        let name = if stream.is_empty() { None } else { Some(stream) };
        serde_json::to_writer(&mut *output, &name)?;
        output.write_all(b",")?;
    } else if record.sequence.is_none() && !record.is_plain && is_operation(record.data) {
        // The record is stream metadata, such as a creation or a deletion, not user data.
        output.write_all(br#""operation":true,"#)?;
    }
    if !record.envelope.is_empty() {
        write_envelope(output, record.envelope, record.time_ms)?;
    }
    write_bytes_field(output, "data", record.data)?;
    output.write_all(b"}\n")
}

/// Writes the fields of an envelope, each followed by a comma.
fn write_envelope(output: &mut impl Write, envelope: Envelope<'_>, time_ms: u64) -> io::Result<()> {
    if let Some(key) = envelope.key() {
        write_bytes_field(output, "key", key)?;
        output.write_all(b",")?;
    }
    if envelope.headers().next().is_some() {
        write_headers(output, envelope)?;
        output.write_all(b",")?;
    }
    if let Some(timestamp) = envelope.timestamp() {
        write!(output, r#""timestamp":{timestamp},"#)?;
    }
    if envelope.is_tombstone() {
        output.write_all(br#""tombstone":true,"#)?;
    }
    if let Some(command) = envelope.command() {
        let command = match command {
            Command::Fence(token) => json!({ "fence": token }),
            Command::Trim(offset) => json!({ "trim": offset }),
        };
        write!(output, r#""command":{command},"#)?;
    }
    write!(output, r#""stream_time_ms":{},"#, envelope.stream_time_ms(time_ms))?;
    write!(output, r#""envelope_base64":"{}","#, BASE64_STANDARD.encode(envelope.encoded()))
}

/// Writes the field `headers`, or `headers_base64` if any name or value is not UTF-8.
fn write_headers(output: &mut impl Write, envelope: Envelope<'_>) -> io::Result<()> {
    let is_text = envelope.headers().all(|header| {
        str::from_utf8(header.name).is_ok()
            && str::from_utf8(header.value.unwrap_or_default()).is_ok()
    });
    let encode = |bytes| {
        if is_text { String::from_utf8_lossy(bytes) } else { BASE64_STANDARD.encode(bytes).into() }
    };
    write!(output, r#""{}":["#, if is_text { "headers" } else { "headers_base64" })?;
    for (index, header) in envelope.headers().enumerate() {
        if index > 0 {
            output.write_all(b",")?;
        }
        serde_json::to_writer(&mut *output, &(encode(header.name), header.value.map(encode)))?;
    }
    output.write_all(b"]")
}

/// Writes the field `name`, or `NAME_base64` if the bytes are not UTF-8.
fn write_bytes_field(output: &mut impl Write, name: &str, bytes: &[u8]) -> io::Result<()> {
    match str::from_utf8(bytes) {
        Ok(text) => {
            write!(output, r#""{name}":"#)?;
            Ok(serde_json::to_writer(output, text)?)
        }
        // Base64 needs no JSON escapes.
        Err(_) => write!(output, r#""{name}_base64":"{}""#, BASE64_STANDARD.encode(bytes)),
    }
}
