//! The input of `append`: reads lines from a file or standard input as they arrive, and passes on
//! those that can be stored. [`Rejected`] counts the others, and keeps them in a file if the user
//! names one.
//!
//! The loop waits for more input only after it has passed on all complete lines.
//!
//! Invariants
//!  F1. A line that cannot be stored is skipped, and no other one. With `--producer`, which counts
//!      lines, it is an error.
//!                                                        test `a_bad_line_costs_no_other_one` in
//!                                                        tests/streams.rs
//!  L1. A line over the limit is reported as soon as the limit is reached, not at its end.
//!      `next_batch` returns no part of it.
//!      test `a_long_line_is_skipped`
//!
//! Bounds: the buffer holds the longest line and two times [`CHUNK_BYTES`].

use std::error::Error;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::event::PollFlags;
use serde::de::IgnoredAny;

use super::answers::Producer;
use crate::args::AppendArgs;
use crate::exit::{Context, Exit, Failure};
use crate::output::{Progress, has_event, print_message};

/// Size of a pipe. More takes a privilege.
#[cfg(target_os = "linux")]
const PIPE_BYTES: usize = 1 << 20;
/// Some editors begin files with this mark.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// What became of lines that were passed on.
pub(super) enum Taken {
    All,
    /// None was taken. The stream takes only JSON, and one of them is none.
    NotJson(Failure),
    /// No more lines are taken.
    Over,
}

/// The error of a reader that has no more lines now, although the input has not ended.
#[derive(Debug)]
pub(super) struct Pause;

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the input pauses")
    }
}

impl Error for Pause {}

/// The file that lines come from.
#[derive(Clone)]
pub(super) struct Source {
    file: Arc<File>,
    /// For error messages.
    name: String,
    /// A pipe or a socket: another program writes the lines.
    pub(super) is_pipe: bool,
    has_ended: Arc<AtomicBool>,
    /// Length of a regular file.
    file_bytes: Option<u64>,
    pub(super) progress: Progress,
    rejected: Arc<Mutex<Rejected>>,
}

impl Source {
    /// Whether a person types the lines.
    pub(super) fn is_typed(&self) -> bool {
        self.file.is_terminal()
    }

    /// Whether more lines may be written: by a program, or a person.
    pub(super) fn is_open(&self) -> bool {
        (self.is_pipe || self.is_typed())
            && !self.has_ended.load(Ordering::Relaxed)
            && !has_event(&self.file, PollFlags::HUP)
    }

    fn show_progress(&mut self) {
        if let Some(bytes) = self.file_bytes {
            // A file that has no position has no progress.
            self.progress.show((&*self.file).stream_position().unwrap_or(0), bytes);
        }
    }
}

pub(super) struct Input {
    pub(super) source: Source,
    pub(super) reader: Box<dyn Read + Send>,
    /// With `--producer`. An incomplete last line is then refused: the next run skips stored lines
    /// by their number, and would skip the complete line.
    pub(super) producer: Option<Producer>,
    /// Number of lines so far.
    pub(super) lines: u64,
    takes_json: bool,
}

impl Input {
    /// Opens the file, or standard input. With `--print-lsn`, a terminal shows the LSNs and no
    /// progress.
    pub(super) fn open(args: &AppendArgs) -> Result<Input, Failure> {
        let path = args.input.as_deref().filter(|path| *path != Path::new("-"));
        let name = path.map_or("standard input".to_owned(), |path| path.display().to_string());
        let mut file = match path {
            // A duplicate of the descriptor: `io::Stdin` has a small buffer.
            None => File::from(io::stdin().as_fd().try_clone_to_owned().context(&name)?),
            Some(path) => File::open(path).context(&name)?,
        };
        // Opening a directory succeeds, only reading it fails.
        let _ = file.read(&mut []).context(&name)?;
        let metadata = file.metadata().context(&name)?;
        let file_bytes = metadata.is_file().then_some(metadata.len());
        let is_pipe = metadata.file_type().is_fifo() || metadata.file_type().is_socket();
        #[cfg(target_os = "linux")]
        if is_pipe {
            // So that its writer can go on while nothing is stored. Works also with a shorter one.
            let _ = rustix::pipe::fcntl_setpipe_size(&file, PIPE_BYTES);
        }
        let shows_progress =
            file_bytes.is_some() && !(args.print_lsn && io::stdout().is_terminal());
        let progress = Progress::new(true, shows_progress);
        let rejected = Arc::new(Mutex::new(Rejected::open(args.rejected.as_deref())?));
        let file = Arc::new(file);
        let has_ended = Arc::default();
        let reader = Box::new(Arc::clone(&file));
        let source = Source { file, name, is_pipe, has_ended, file_bytes, progress, rejected };
        Ok(Input::new(source, reader))
    }

    pub(super) fn new(source: Source, reader: Box<dyn Read + Send>) -> Input {
        Input { source, reader, producer: None, lines: 0, takes_json: false }
    }

    /// Passes lines to `take` as they arrive, with the number of the next line, until the input
    /// ends or no more are taken. `take` gets no lines if all up to the next one were skipped.
    pub(super) fn feed(
        mut self,
        mut lines: Lines,
        mut take: impl FnMut(&[&[u8]], u64) -> Result<Taken, Failure>,
    ) -> Result<(), Failure> {
        loop {
            let more = lines.fill(&mut self.reader);
            if let Err(error) = &more
                && error.get_ref().is_some_and(|error| error.is::<Pause>())
            {
                return Ok(());
            }
            if !matches!(more, Ok(true)) {
                self.source.has_ended.store(true, Ordering::Relaxed);
            }
            if !more.context(&self.source.name)? {
                break;
            }
            loop {
                let batch = match lines.next_batch() {
                    Ok(batch) if batch.is_empty() => break,
                    Ok(batch) => batch,
                    Err(TooLong) => {
                        self.skip_line(&mut lines)?;
                        Vec::new()
                    }
                };
                if !self.pass(batch, &mut take)? {
                    return Ok(());
                }
            }
            self.source.show_progress();
        }
        match lines.rest() {
            Some(_) if self.producer.is_some() => {
                let text = "the last line has no newline and was not stored: with --producer every line must end with \
                            a newline";
                return Err(format!("{}: {text}", self.source.name).into());
            }
            Some(rest) => drop(self.pass(vec![rest], &mut take)?),
            None => {}
        }
        self.producer.as_ref().map_or(Ok(()), Producer::check_end)?;
        self.source.rejected.lock().result()
    }

    /// Passes on those lines of a batch that can be stored. Returns false if no more are taken.
    fn pass(
        &mut self,
        mut batch: Vec<&[u8]>,
        take: &mut impl FnMut(&[&[u8]], u64) -> Result<Taken, Failure>,
    ) -> Result<bool, Failure> {
        let first = self.lines;
        self.lines += batch.len() as u64;
        if let Some(producer) = &mut self.producer {
            let stored = producer.skip(&batch)?;
            for line in batch.drain(..stored) {
                if producer.sends_again {
                    take(&[line], self.lines)?;
                }
            }
        }
        loop {
            if self.takes_json {
                self.skip_others(first, &mut batch);
            }
            if batch.is_empty() && self.producer.is_some() {
                return Ok(true);
            }
            match take(&batch, self.lines)? {
                Taken::All => return Ok(true),
                Taken::Over => return Ok(false),
                Taken::NotJson(failure) if self.takes_json => return Err(failure),
                Taken::NotJson(_) => self.takes_json = true,
            }
        }
    }

    /// Skips the lines that are no JSON. `first`: the number of lines before these.
    fn skip_others(&mut self, first: u64, lines: &mut Vec<&[u8]>) {
        let mut number = first;
        let mut rejected = self.source.rejected.lock();
        lines.retain_mut(|line| {
            number += 1;
            // Each of several joined files can begin with a mark.
            *line = line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line);
            let Err(error) = serde_json::from_slice::<IgnoredAny>(line) else { return true };
            // The rest is a place, as if the line were a whole text.
            let why = error.to_string();
            let why = why.split(" at line ").next().unwrap_or_default();
            rejected.note(number, line, Failure::no(format!("it is no JSON ({why})")));
            rejected.keep(&[*line, b"\n"].concat());
            false
        });
    }

    /// Skips the next line, which is too long.
    fn skip_line(&mut self, lines: &mut Lines) -> Result<(), Failure> {
        self.lines += 1;
        let number = self.lines;
        let bytes_max = lines.line_bytes_max;
        let why = format!("it is over the limit of {bytes_max} bytes");
        if self.producer.is_some() {
            return Err(format!("{}: line {number}: {why}", self.source.name).into());
        }
        let (mut piece, mut is_whole) = lines.skip_line();
        let mut rejected = self.source.rejected.lock();
        rejected.note(number, piece, why.into());
        loop {
            rejected.keep(piece);
            if is_whole || !lines.fill(&mut self.reader).context(&self.source.name)? {
                break;
            }
            (piece, is_whole) = lines.skip_line();
        }
        rejected.keep(b"\n");
        Ok(())
    }
}

/// Maximum size of one read.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of lines in a batch.
const LINES_MAX: usize = 512;
/// Bytes that the log adds to each line in a batch.
const PREFIX_BYTES: usize = 4;

/// A line is over the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TooLong;

pub(super) struct Lines {
    buffer: Vec<u8>,
    /// Start of the first line that was not returned yet.
    start: usize,
    /// There is no newline between `start` and here.
    searched: usize,
    /// End of the bytes that were read.
    end: usize,
    line_bytes_max: usize,
    batch_bytes_max: usize,
}

impl Lines {
    /// A batch has up to `batch_bytes_max` bytes, or a single longer line.
    pub(super) fn new(line_bytes_max: usize, batch_bytes_max: usize) -> Lines {
        let buffer = vec![0; 2 * CHUNK_BYTES];
        Lines { buffer, start: 0, searched: 0, end: 0, line_bytes_max, batch_bytes_max }
    }

    /// Reads once from the input. Returns false at its end. Call it only after `next_batch` has
    /// returned an empty batch.
    fn fill(&mut self, input: &mut impl Read) -> io::Result<bool> {
        if self.start > 0 {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.searched -= self.start;
            self.start = 0;
        }
        if self.buffer.len() < self.end + CHUNK_BYTES {
            let wanted = 2 * self.buffer.len();
            self.buffer.resize(wanted.min(self.line_bytes_max + 2 * CHUNK_BYTES), 0);
        }
        let room = self.end..self.buffer.len().min(self.end + CHUNK_BYTES);
        loop {
            match input.read(&mut self.buffer[room.clone()]) {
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
    fn next_batch(&mut self) -> Result<Vec<&[u8]>, TooLong> {
        let mut places = Vec::new();
        let mut bytes = 0;
        while places.len() < LINES_MAX {
            let Some(end) = self.find_newline() else { break };
            let line = self.start..end;
            if line.len() > self.line_bytes_max {
                if places.is_empty() {
                    return Err(TooLong);
                }
                break;
            }
            bytes += line.len() + PREFIX_BYTES;
            if bytes > self.batch_bytes_max && !places.is_empty() {
                break;
            }
            self.start = end + 1;
            self.searched = self.start;
            places.push(line);
        }
        if places.is_empty() && self.end - self.start > self.line_bytes_max {
            return Err(TooLong);
        }
        Ok(places.into_iter().map(|place| &self.buffer[place]).collect())
    }

    /// Skips the next line, or as much of it as has arrived. Returns that, and whether it was all.
    fn skip_line(&mut self) -> (&[u8], bool) {
        let newline = self.find_newline();
        let skipped = self.start..newline.unwrap_or(self.end);
        self.start = newline.map_or(self.end, |newline| newline + 1);
        self.searched = self.start;
        (&self.buffer[skipped], newline.is_some())
    }

    /// At the end of the input: the text after the last newline.
    fn rest(&self) -> Option<&[u8]> {
        (self.start < self.end).then(|| &self.buffer[self.start..self.end])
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

/// Each of the first lines is told, and then one of so many.
const TOLD_EACH: u64 = 10;
const TOLD_INTERVAL: u64 = 1000;
/// Bytes of a line that are shown.
const SHOWN_BYTES: usize = 60;

#[derive(Debug)]
struct Rejected {
    file: Option<File>,
    count: u64,
    /// The exit code of the command, from the first line.
    exit: Option<Exit>,
}

impl Rejected {
    /// Opens the file, and keeps what it has.
    fn open(path: Option<&Path>) -> Result<Rejected, Failure> {
        let options = File::options().append(true).create(true).clone();
        let open = |path: &Path| options.open(path).context(path.display());
        Ok(Rejected { file: path.map(open).transpose()?, count: 0, exit: None })
    }

    /// Tells of the line with this number, from 1. `start`: its first bytes.
    fn note(&mut self, number: u64, start: &[u8], why: Failure) {
        self.exit.get_or_insert(why.exit);
        self.count += 1;
        if self.count <= TOLD_EACH || self.count.is_multiple_of(TOLD_INTERVAL) {
            let start = String::from_utf8_lossy(&start[..start.len().min(SHOWN_BYTES)]);
            let why = why.message.unwrap_or_default();
            print_message(format_args!("line {number} is skipped: {why}: {start:?}"));
        }
    }

    /// Adds bytes to the file.
    fn keep(&mut self, bytes: &[u8]) {
        if let Some(Err(error)) = self.file.as_mut().map(|file| file.write_all(bytes)) {
            print_message(format_args!("a skipped line is not kept: {error}"));
        }
    }

    /// The result of the command if nothing else went wrong.
    fn result(&self) -> Result<(), Failure> {
        let lines = if self.count == 1 { "line was" } else { "lines were" };
        let text = || format!("{} {lines} skipped", self.count);
        self.exit.map_or(Ok(()), |exit| Err(Failure::new(exit, text())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns its bytes in pieces of the given length.
    struct Pieces<'a>(&'a [u8], usize);

    impl Read for Pieces<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let length = self.1.min(self.0.len()).min(buffer.len());
            let (piece, rest) = self.0.split_at(length);
            buffer[..length].copy_from_slice(piece);
            self.0 = rest;
            Ok(length)
        }
    }

    fn batches(lines: &mut Lines, mut input: Pieces<'_>) -> Result<Vec<Vec<Vec<u8>>>, TooLong> {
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
    fn pieces_do_not_matter() {
        let long = vec![b'x'; 700_000];
        let mut text = b"one\n\n\ntwo\n".to_vec();
        text.extend_from_slice(&long);
        text.extend_from_slice(b"\nthree\nrest");
        let expected: Vec<&[u8]> = text.split(|byte| *byte == b'\n').collect();
        for piece in [1, 2, 7, 4096, 1 << 20] {
            let mut lines = Lines::new(1 << 20, 1000);
            let found = batches(&mut lines, Pieces(&text, piece)).unwrap().concat();
            assert_eq!(found, expected, "{piece}");
        }
    }

    #[test]
    fn batches_are_bounded() {
        let text = "line\n".repeat(2000);
        let found = batches(&mut Lines::new(100, 1 << 20), Pieces(text.as_bytes(), 1 << 20));
        assert_eq!(found.unwrap().iter().map(Vec::len).collect::<Vec<_>>(), [512, 512, 512, 464]);
        let found = batches(
            &mut Lines::new(100, 20),
            Pieces(b"1234\n1234\n1234\n12345678901234567\nx", 99),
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
        assert_eq!(lines.skip_line(), (&[b'x'; CHUNK_BYTES][..], false));
        assert!(lines.fill(&mut &b"xx\nnext\n"[..]).unwrap());
        assert_eq!(lines.skip_line(), (&b"xx"[..], true));
        assert_eq!(lines.next_batch(), Ok(vec![&b"next"[..]]));
        let mut lines = Lines::new(3, 1000);
        assert!(lines.fill(&mut &b"abc\nabcd\nabc\n"[..]).unwrap());
        assert_eq!(lines.next_batch(), Ok(vec![&b"abc"[..]]));
        assert_eq!(lines.next_batch(), Err(TooLong));
        assert_eq!(lines.skip_line(), (&b"abcd"[..], true));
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
