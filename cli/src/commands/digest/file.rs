//! Parses and writes digest files, which `cairnlog digest` creates to make tampering detectable.
//!
//! After a header, each line holds the SHA-256 hash of a range of records. Layout:
//! engine/FORMAT.md, "Digest files".

use std::fs;
use std::ops::Range;
use std::path::Path;

use cairnlog_client::text_file::decode_text;
use chrono::{DateTime, Utc};
use ring::digest::SHA256;

use crate::commands::read::format::OutputRecord;
use crate::exit::{Context, Failure};
use crate::output::escape_controls;

const HEADER_PREFIX: &str = "cairnlog-digests ";
const DIGEST_DIGITS: usize = 64;
const LOG_ID_DIGITS: usize = 32;

/// What the hashes of a file cover. A file never changes its version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    Bodies = 1,
    /// Also the envelopes: keys, headers and timestamps.
    WholeRecords = 2,
    /// As `WholeRecords`, but without the operations on streams, which compaction removes. Only
    /// files for the records without a stream get this version.
    WithoutOperations = 3,
}

impl Version {
    /// Whether the hashes of the records without a stream include the operations on streams.
    pub(super) fn covers_operations(self) -> bool {
        self != Version::WithoutOperations
    }

    /// Whether the hash leaves out a part of this record.
    pub(super) fn omits_part_of(self, record: &OutputRecord<'_>) -> bool {
        self == Version::Bodies && !record.envelope.is_empty()
    }
}

pub(in crate::commands) struct DigestFile {
    version: Version,
    log_id: u128,
    stream: Option<String>,
    /// The first line, which names the log and the stream, with its newline.
    header: String,
    /// In the order of their records, without overlaps.
    lines: Vec<Line>,
}

/// A line of the form `START END TIME DIGEST`.
pub(super) struct Line {
    /// The records covered: sequence numbers in a stream, and otherwise LSNs.
    pub(super) numbers: Range<u64>,
    pub(super) time: DateTime<Utc>,
    pub(super) digest: String,
    /// The line as it was written, with its newline.
    text: String,
}

impl DigestFile {
    pub(super) fn new(version: Version, log_id: u128, stream: Option<&str>) -> DigestFile {
        let name = stream.map(|name| format!(" {name}")).unwrap_or_default();
        let header = format!("{HEADER_PREFIX}{} {log_id:032x}{name}\n", version as u8);
        DigestFile { version, log_id, stream: stream.map(str::to_owned), header, lines: Vec::new() }
    }

    pub(in crate::commands) fn read(path: &Path) -> Result<DigestFile, Failure> {
        let text = fs::read(path).and_then(decode_text).context(path.display())?;
        DigestFile::parse(&text).context(path.display())
    }

    pub(super) fn parse(text: &str) -> Result<DigestFile, String> {
        let mut lines = text.lines();
        let mut file = DigestFile::from_header(lines.next().unwrap_or_default())?;

        // The header was line 1.
        for (number, line) in (2_u64..).zip(lines.map(str::trim_end)) {
            if !line.is_empty() && !file.push(format!("{line}\n")) {
                return Err(format!(
                    "line {number} is invalid: expected `START END TIME DIGEST`, where START is at \
                     least the END of the previous line. If a full disk has truncated the line, \
                     delete the line"
                ));
            }
        }
        Ok(file)
    }

    fn from_header(header: &str) -> Result<DigestFile, String> {
        let Some(fields) = header.strip_prefix(HEADER_PREFIX) else {
            return Err(format!("not a digest file: it does not start with {HEADER_PREFIX:?}"));
        };
        let (version, fields) = match fields.split_once(' ') {
            Some(("1", fields)) => (Version::Bodies, fields),
            Some(("2", fields)) => (Version::WholeRecords, fields),
            Some(("3", fields)) => (Version::WithoutOperations, fields),
            _ => {
                return Err(
                    "line 1 has an unsupported version: this program reads digest files of \
                            versions 1 to 3"
                        .to_owned(),
                );
            }
        };
        let (id, stream) = match fields.split_once(' ') {
            Some((id, stream)) => (id, Some(stream)),
            None => (fields, None),
        };
        match u128::from_str_radix(id, 16) {
            Ok(log_id) if id.len() == LOG_ID_DIGITS => Ok(DigestFile::new(version, log_id, stream)),
            _ => Err("line 1 is invalid: expected a log ID of 32 hexadecimal digits".to_owned()),
        }
    }

    /// Parses and adds a line. Returns `false` if it is malformed, or if its range of records
    /// begins before the end of the previous line's range.
    pub(super) fn push(&mut self, text: String) -> bool {
        match Line::parse(text) {
            Some(line) if line.numbers.start >= self.end() => {
                self.lines.push(line);
                true
            }
            _ => false,
        }
    }

    pub(super) fn version(&self) -> Version {
        self.version
    }

    pub(super) fn log_id(&self) -> u128 {
        self.log_id
    }

    pub(super) fn stream(&self) -> Option<&str> {
        self.stream.as_deref()
    }

    pub(super) fn header(&self) -> &str {
        &self.header
    }

    pub(super) fn lines(&self) -> &[Line] {
        &self.lines
    }

    /// The exclusive end of the records that the file covers, or 0 if the file has no lines.
    pub(super) fn end(&self) -> u64 {
        self.lines.last().map_or(0, |last| last.numbers.end)
    }

    /// Whether compaction may remove records that the file covers, although no one deleted them.
    pub(super) fn covers_operations(&self) -> bool {
        self.stream.is_none() && self.version.covers_operations()
    }

    /// The text that precedes the line with this index: the previous line, or the header.
    pub(super) fn text_before(&self, index: usize) -> &str {
        if index == 0 { &self.header } else { &self.lines[index - 1].text }
    }

    /// What the file covers, for messages.
    pub(super) fn subject_name(&self) -> String {
        self.stream().map_or("records outside of streams".to_owned(), escape_controls)
    }

    pub(super) fn to_text(&self) -> String {
        let mut text = self.header.clone();
        text.extend(self.lines.iter().map(|line| line.text.as_str()));
        text
    }
}

impl Line {
    fn parse(text: String) -> Option<Line> {
        let fields: Vec<&str> = text.trim_end().split(' ').collect();
        let [start, end, time, digest] = fields[..] else { return None };
        let numbers: Range<u64> = start.parse().ok()?..end.parse().ok()?;
        let time = time.parse().ok()?;

        let is_digest = digest.len() == DIGEST_DIGITS
            && digest.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if numbers.is_empty() || !is_digest {
            return None;
        }
        Some(Line { numbers, time, digest: digest.to_owned(), text })
    }

    /// The text before the digest: `START END TIME `.
    pub(super) fn fields(&self) -> &str {
        &self.text[..self.text.len() - DIGEST_DIGITS - "\n".len()]
    }
}

/// Computes the digest of a line. It includes the previous line, so the lines form a hash chain.
pub(super) struct LineHasher {
    context: ring::digest::Context,
    version: Version,
}

impl LineHasher {
    /// `fields` is the text of the line before its digest.
    pub(super) fn new(version: Version, previous_line: &str, fields: &str) -> LineHasher {
        let mut context = ring::digest::Context::new(&SHA256);
        context.update(previous_line.as_bytes());
        context.update(fields.as_bytes());
        LineHasher { context, version }
    }

    pub(super) fn add(&mut self, number: u64, record: &OutputRecord<'_>) {
        let envelope = match self.version {
            Version::Bodies => &[],
            Version::WholeRecords | Version::WithoutOperations => record.envelope.encoded(),
        };
        let envelope_bytes = envelope.len() as u64;
        let body_bytes = record.data.len() as u64;
        for field in [number, record.lsn.get(), record.time_ms, envelope_bytes, body_bytes] {
            self.context.update(&field.to_le_bytes());
        }
        self.context.update(envelope);
        self.context.update(record.data);
    }

    /// Returns the digest in hexadecimal.
    pub(super) fn finish(self) -> String {
        hex::encode(self.context.finish())
    }
}
