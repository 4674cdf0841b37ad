//! Splits the bytes of an input into batches of lines.
//!
//! Invariants
//!  LINES-1. An overlong line is reported as soon as it exceeds the limit, not at its newline.
//!           `next_batch` returns no part of it. Test: `a_long_line_is_skipped`.
//!
//! Bounds: the buffer holds the longest line plus twice [`CHUNK_BYTES`].

use std::io::{self, BufRead, Read};
use std::ops::Range;

/// Maximum size of one read.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of lines in a batch.
const LINES_MAX: usize = 512;
/// The size of the length prefix that the log stores for each line in a batch.
const PREFIX_BYTES: usize = 4;

/// The error for a line that exceeds the size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TooLong;

/// The bytes that end a line, and are not a part of it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LineEnd {
    Lf,
    LfOrCrlf,
}

/// Part of an overlong line that is being skipped.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LinePart<'a> {
    pub(super) bytes: &'a [u8],
    /// Whether the line ends with this part.
    pub(super) is_last: bool,
}

/// The bytes that were read, and not yet returned as lines.
pub(super) struct Lines {
    buffer: Vec<u8>,
    /// Start of the first line that was not returned yet.
    start: usize,
    /// The bytes from `start` up to this offset are known to contain no newline.
    searched: usize,
    /// End of the bytes that were read.
    end: usize,
    line_bytes_max: usize,
    batch_bytes_max: usize,
    /// What each line adds to a batch besides its own bytes.
    overhead_bytes: usize,
    line_end: LineEnd,
}

impl Lines {
    /// A batch has up to `batch_bytes_max` bytes, or a single longer line.
    pub(super) fn new(line_bytes_max: usize, batch_bytes_max: usize) -> Lines {
        let buffer = vec![0; 2 * CHUNK_BYTES];
        Lines {
            buffer,
            start: 0,
            searched: 0,
            end: 0,
            line_bytes_max,
            batch_bytes_max,
            overhead_bytes: PREFIX_BYTES,
            line_end: LineEnd::Lf,
        }
    }

    /// Leaves space in a batch for this many further bytes with each line.
    pub(super) fn with_overhead_bytes(self, bytes: usize) -> Lines {
        Lines { overhead_bytes: PREFIX_BYTES + bytes, ..self }
    }

    pub(super) fn with_line_bytes_max(self, line_bytes_max: usize) -> Lines {
        Lines { line_bytes_max, ..self }
    }

    pub(super) fn with_line_end(self, line_end: LineEnd) -> Lines {
        Lines { line_end, ..self }
    }

    pub(super) fn line_bytes_max(&self) -> usize {
        self.line_bytes_max
    }

    /// Reads once from the input. Returns `false` at end of file. Call this only after `next_batch`
    /// has returned an empty batch.
    pub(super) fn fill(&mut self, input: &mut impl Read) -> io::Result<bool> {
        // The incomplete line moves to the front, to free the space after it.
        if self.start > 0 {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.searched -= self.start;
            self.start = 0;
        }
        if self.buffer.len() < self.end + CHUNK_BYTES {
            let doubled = 2 * self.buffer.len();
            self.buffer.resize(doubled.min(self.line_bytes_max + 2 * CHUNK_BYTES), 0);
        }

        let free = self.end..self.buffer.len().min(self.end + CHUNK_BYTES);
        loop {
            match input.read(&mut self.buffer[free.clone()]) {
                Ok(read) => {
                    self.end += read;
                    return Ok(read > 0);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The next complete lines, without their newlines. Empty if more input is needed.
    pub(super) fn next_batch(&mut self) -> Result<Vec<&[u8]>, TooLong> {
        let mut ranges = Vec::new();
        let mut bytes = 0;
        while ranges.len() < LINES_MAX {
            let Some(end) = self.find_newline() else { break };
            let line = self.line_before(end);
            if line.len() > self.line_bytes_max {
                // If there are preceding lines, return them first. The next call then fails.
                if ranges.is_empty() {
                    return Err(TooLong);
                }
                break;
            }
            bytes += line.len() + self.overhead_bytes;
            if bytes > self.batch_bytes_max && !ranges.is_empty() {
                break;
            }
            self.start = end + 1;
            self.searched = self.start;
            ranges.push(line);
        }
        // The incomplete line may already exceed the limit (LINES-1).
        if ranges.is_empty() && self.line_before(self.end).len() > self.line_bytes_max {
            return Err(TooLong);
        }
        Ok(ranges.into_iter().map(|range| &self.buffer[range]).collect())
    }

    /// Skips the next line, or as much of it as has arrived.
    pub(super) fn skip_line(&mut self) -> LinePart<'_> {
        let newline = self.find_newline();
        let skipped = self.start..newline.unwrap_or(self.end);
        self.start = newline.map_or(self.end, |newline| newline + 1);
        self.searched = self.start;
        LinePart { bytes: &self.buffer[skipped], is_last: newline.is_some() }
    }

    /// The text after the last newline, if any. Call this at end of file.
    pub(super) fn rest(&self) -> Option<&[u8]> {
        (self.start < self.end).then(|| &self.buffer[self.start..self.end])
    }

    /// The next line, if its line feed is at this offset.
    fn line_before(&self, line_feed: usize) -> Range<usize> {
        let has_return = self.line_end == LineEnd::LfOrCrlf
            && self.buffer[self.start..line_feed].ends_with(b"\r");
        self.start..line_feed - usize::from(has_return)
    }

    fn find_newline(&mut self) -> Option<usize> {
        let mut rest = &self.buffer[self.searched..self.end];
        // `skip_until` uses the fast search of the standard library. Reading from memory cannot
        // fail.
        let skipped = rest.skip_until(b'\n').unwrap_or(0);
        let end = self.searched + skipped;
        if skipped > 0 && self.buffer[end - 1] == b'\n' {
            // Stop before the newline: if the line does not fit into this batch, the next call
            // finds it at once.
            self.searched = end - 1;
            return Some(end - 1);
        }
        self.searched = end;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns at most the given number of bytes at a time.
    struct ShortReads<'a>(&'a [u8], usize);

    impl Read for ShortReads<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let length = self.1.min(self.0.len()).min(buffer.len());
            let (part, rest) = self.0.split_at(length);
            buffer[..length].copy_from_slice(part);
            self.0 = rest;
            Ok(length)
        }
    }

    fn batches(lines: &mut Lines, mut input: ShortReads<'_>) -> Result<Vec<Vec<Vec<u8>>>, TooLong> {
        let mut batches = Vec::new();
        while lines.fill(&mut input).unwrap() {
            loop {
                let batch = lines.next_batch()?;
                if batch.is_empty() {
                    break;
                }
                batches.push(batch.into_iter().map(<[u8]>::to_vec).collect());
            }
        }
        batches.extend(lines.rest().map(|rest| vec![rest.to_vec()]));
        Ok(batches)
    }

    #[test]
    fn lengths_of_reads_do_not_matter() {
        let long = vec![b'x'; 700_000];
        let mut text = b"one\n\n\ntwo\n".to_vec();
        text.extend_from_slice(&long);
        text.extend_from_slice(b"\nthree\nrest");
        let expected: Vec<&[u8]> = text.split(|byte| *byte == b'\n').collect();
        for length in [1, 2, 7, 4096, 1 << 20] {
            let mut lines = Lines::new(1 << 20, 1000);
            let found = batches(&mut lines, ShortReads(&text, length)).unwrap().concat();
            assert_eq!(found, expected, "{length}");
        }
    }

    #[test]
    fn a_carriage_return_ends_a_line_only_before_a_line_feed() {
        let text = b"123\r\n\r\n\na\rb\nc\r\r\nd\r";
        let expected: [&[u8]; 6] = [b"123", b"", b"", b"a\rb", b"c\r", b"d\r"];
        for length in [1, 2, 99] {
            let mut lines = Lines::new(3, 1000).with_line_end(LineEnd::LfOrCrlf);
            assert_eq!(batches(&mut lines, ShortReads(text, length)).unwrap().concat(), expected);
        }
    }

    #[test]
    fn batches_are_bounded() {
        let text = "line\n".repeat(2000);
        let found = batches(&mut Lines::new(100, 1 << 20), ShortReads(text.as_bytes(), 1 << 20));
        assert_eq!(found.unwrap().iter().map(Vec::len).collect::<Vec<_>>(), [512, 512, 512, 464]);
        let found = batches(
            &mut Lines::new(100, 20),
            ShortReads(b"1234\n1234\n1234\n12345678901234567\nx", 99),
        );
        assert_eq!(found.unwrap().iter().map(Vec::len).collect::<Vec<_>>(), [2, 1, 1, 1]);
    }

    #[test]
    fn a_long_line_is_skipped() {
        let mut lines = Lines::new(10, 1000);
        let mut endless = io::repeat(b'x');
        let mut input = Read::chain(&b"one\n1234567890\n"[..], &mut endless);
        assert!(lines.fill(&mut input).unwrap());
        assert_eq!(lines.next_batch().unwrap(), [&b"one"[..], b"1234567890"]);
        assert_eq!(lines.next_batch(), Ok(Vec::new()));
        assert!(lines.fill(&mut input).unwrap());
        assert_eq!(lines.next_batch(), Err(TooLong));
        assert_eq!(lines.skip_line(), LinePart { bytes: &[b'x'; CHUNK_BYTES], is_last: false });
        assert!(lines.fill(&mut &b"xx\nnext\n"[..]).unwrap());
        assert_eq!(lines.skip_line(), LinePart { bytes: b"xx", is_last: true });
        assert_eq!(lines.next_batch(), Ok(vec![&b"next"[..]]));
        let mut lines = Lines::new(3, 1000);
        assert!(lines.fill(&mut &b"abc\nabcd\nabc\n"[..]).unwrap());
        assert_eq!(lines.next_batch(), Ok(vec![&b"abc"[..]]));
        assert_eq!(lines.next_batch(), Err(TooLong));
        assert_eq!(lines.skip_line(), LinePart { bytes: b"abcd", is_last: true });
        assert_eq!(lines.next_batch(), Ok(vec![&b"abc"[..]]));
        assert_eq!(lines.rest(), None);
    }

    #[test]
    fn an_endless_line_has_a_bound() {
        let mut lines = Lines::new(3 << 20, 1000);
        let mut endless = io::repeat(b'x');
        let mut read = 0;
        while lines.next_batch() == Ok(Vec::new()) {
            assert!(lines.fill(&mut endless).unwrap());
            read += 1;
        }
        assert!(read <= (3 << 20) / CHUNK_BYTES + 1);
        assert!(lines.buffer.len() <= (3 << 20) + 2 * CHUNK_BYTES);
    }
}
