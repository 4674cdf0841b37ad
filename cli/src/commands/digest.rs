//! `digest`: writes down what the records are, so that every later change shows. `verify --against`
//! compares.
//!
//! A file covers one stream, or the records without a stream. The format is in cli/DIGESTS.md.
//!
//! Invariant: a line covers committed records only. see `Covered::of`
//!
//! Bounds: the file, and the buffers of a reader.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairnlog_engine::{LogReader, Lsn};
use cairnlog_replication::backup::{BackupUrl, DirectorySource, Source, SourceError};
use chrono::{DateTime, SecondsFormat, Utc};
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};

use super::backup;
use super::inspect::hex_digest;
use super::place::{Part, Streams, read};
use super::read::format::Shown;
use super::server_logs::{LeftOut, ServerLog, note_left_out, place_of_stream};
use crate::args::{DigestArgs, Moment, Place};
use crate::exit::{Context as _, Exit, Failure};
use crate::output::{self, print_message, without_controls};

/// A server has every record after this time.
const LAG_MAX: Duration = Duration::from_secs(10);
const FIRST_WORDS: &str = "cairnlog-digests 1 ";
/// Digits of a digest.
const DIGITS: usize = 64;

pub(crate) fn run(args: &DigestArgs) -> Result<(), Failure> {
    let place = match (&args.stream, &args.place) {
        (Some(name), place) => place_of_stream(place, args.log, name),
        (None, place) => {
            if let (Place::Directory(directory), None) = (place, args.log.0) {
                note_left_out(directory, LeftOut::UseLogFlag);
            }
            place.clone()
        }
    };
    Streams::with(&place, false, |streams| {
        if !args.file.exists() {
            // A wrong name of a stream or a log must not leave an empty file.
            Covered::of(streams, args.stream.as_deref())?;
        }
        let mut locked = open_locked(&args.file).context(args.file.display())?;
        add_line(args, streams, &mut locked)
    })
}

/// Opens or creates the file, and waits until no other `digest` has it open.
fn open_locked(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new().create(true).read(true).append(true).open(path)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            print_message(format_args!("waiting for another process to unlock {}", path.display()));
            file.lock()?;
        }
        Err(TryLockError::Error(error)) => return Err(error),
    }
    Ok(file)
}

/// Adds the line for the new records to the locked file, and prints the file.
fn add_line(args: &DigestArgs, streams: &Streams<'_>, locked: &mut File) -> Result<(), Failure> {
    let path = &*args.file;
    let stream = args.stream.as_deref();
    let refused = |text: String| Failure::no(format!("{}: {text}", path.display()));
    // Under the lock, or the line of an earlier run could cover records that this one has not seen.
    let covered = Covered::of(streams, stream)?;
    let mut stored = Vec::new();
    locked.read_to_end(&mut stored).context(path.display())?;
    let mut file = match stored.is_empty() {
        true => DigestFile::new(covered.log_id, stream),
        false => DigestFile::parse(&stored).map_err(refused)?,
    };
    if file.stream.as_deref() != stream {
        return Err(refused(format!("this file is for {}", file.subject())));
    }
    covered.check(&file).map_err(refused)?;
    let end = file.lines.last().map_or(0, |last| last.numbers.end);
    if end > covered.numbers.end {
        return Err(refused(format!(
            "it covers record {}, which the log has lost. `cairnlog verify --against` compares the others. Begin a new file \
             for later records",
            end - 1
        )));
    }
    let numbers = end.max(covered.numbers.start)..covered.committed_end()?;
    let mut new = if stored.is_empty() { file.texts[0].clone() } else { String::new() };
    if !numbers.is_empty() {
        let time = Utc::now().to_rfc3339_opts(SecondsFormat::Secs, true);
        let front = format!("{} {} {time} ", numbers.start, numbers.end);
        let mut digest = begin(file.texts.last(), &front);
        let gone = covered.each(numbers, |number, record| count(&mut digest, number, record))?;
        if !gone.is_empty() {
            let gone = named(&gone);
            print_message(format_args!("the new line is without records {gone}: they are lost"));
        }
        let line = format!("{front}{}\n", hex(digest));
        if stored.last().is_some_and(|last| *last != b'\n') {
            new.push('\n');
        }
        new.push_str(&line);
        file.add(line);
    }
    locked.write_all(new.as_bytes()).and_then(|()| locked.sync_all()).context(path.display())?;
    if let (Some(url), Some(last)) = (&args.copy_to, file.lines.last()) {
        copy(url, covered.stream_id, last, file.texts.concat())?;
    }
    output::print(&file.texts.concat())
}

/// Copies the file into a backup, under a name that no other content gets.
fn copy(url: &BackupUrl, stream_id: Lsn, last: &Line, text: String) -> Result<(), Failure> {
    let name = format!("digests/{stream_id}-{}-{}", last.numbers.end, &last.digest[..8]);
    let copied = backup::open(url)?.replace(&name, text.into_bytes(), None);
    copied.map(|_| ()).map_err(|error| backup::failed(url, &error.into()))
}

/// The digest of a line without its records. `before` is the line before it.
fn begin(before: Option<&String>, front: &str) -> Context {
    let mut digest = Context::new(&SHA256);
    digest.update(before.map_or(&[], |before| before.as_bytes()));
    digest.update(front.as_bytes());
    digest
}

fn count(digest: &mut Context, number: u64, record: &Shown<'_>) {
    let Shown { lsn, time_ms, data, .. } = record;
    // Records have no headers yet.
    for field in [number, lsn.get(), *time_ms, 0, data.len() as u64] {
        digest.update(&field.to_le_bytes());
    }
    digest.update(data);
}

fn hex(digest: Context) -> String {
    hex_digest(digest.finish().as_ref())
}

fn named(numbers: &[Range<u64>]) -> String {
    let named = numbers.iter().map(|range| format!("{} to {}", range.start, range.end - 1));
    named.collect::<Vec<_>>().join(", ")
}

/// The records that a file covers, at a place.
struct Covered<'a> {
    streams: &'a Streams<'a>,
    stream: Option<&'a str>,
    /// 0 without a stream.
    stream_id: Lsn,
    log_id: u128,
    /// The records that are kept: their numbers in the stream, or their LSNs.
    numbers: Range<u64>,
    commit_lsn: Lsn,
}

impl<'a> Covered<'a> {
    fn of(streams: &'a Streams<'a>, stream: Option<&'a str>) -> Result<Covered<'a>, Failure> {
        let state = match streams {
            Streams::Directory(directory) => {
                DirectorySource::open(directory).and_then(|mut log| log.state())
            }
            Streams::Servers(..) if stream.is_none() => {
                let text = "servers do not say which records belong to no stream";
                return Err(format!("{text}: use --dir, or --stream").into());
            }
            Streams::Servers(runtime, client) => {
                let client = runtime.block_on(client.of_stream(stream.unwrap_or_default()))?;
                let _entered = runtime.enter();
                client.log_source().state()
            }
        };
        let state = state.map_err(|error| match error {
            SourceError::Damaged(verdict) => Failure::no(verdict.to_string()),
            error => error.to_string().into(),
        })?;
        let (stream_id, numbers) = match stream {
            Some(name) => {
                let info = streams.info(name)?;
                (info.id, info.sequences)
            }
            None => (Lsn::NONE, state.first_lsn.get()..state.end_lsn.get()),
        };
        let log_id = state.log_id;
        let commit_lsn = state.commit_lsn;
        Ok(Covered { streams, stream, stream_id, log_id, numbers, commit_lsn })
    }

    /// The number after the last committed record.
    fn committed_end(&self) -> Result<u64, Failure> {
        Ok(match (self.streams, self.stream) {
            (Streams::Directory(directory), Some(name)) => {
                read(directory)?.sequence_at(name, self.commit_lsn)?.min(self.numbers.end)
            }
            (Streams::Directory(_), None) => self.commit_lsn.get(),
            // They show committed records only.
            (Streams::Servers(..), _) => self.numbers.end,
        })
    }

    fn check(&self, file: &DigestFile) -> Result<(), String> {
        let own = self.log_id;
        let other = file.log_id;
        let text =
            || format!("this file is for another log: its id is {other:032x}, not {own:032x}");
        if own == other { Ok(()) } else { Err(text()) }
    }

    /// Passes on the records with these numbers. Returns the numbers of those that a repair gave
    /// up.
    fn each(
        &self,
        mut numbers: Range<u64>,
        mut take: impl FnMut(u64, &Shown<'_>),
    ) -> Result<Vec<Range<u64>>, Failure> {
        let mut all_gone = Vec::new();
        while !numbers.is_empty() {
            let gone = match self.read(numbers.clone(), &mut take) {
                Err(Failure { gone: Some(gone), .. }) if self.keeps(gone.start) => gone,
                read => match read? {
                    next if next < numbers.end => next..numbers.end,
                    _ => break,
                },
            };
            numbers.start = gone.end;
            all_gone.push(gone);
        }
        Ok(all_gone)
    }

    /// Whether neither retention nor a trim has removed this record since.
    fn keeps(&self, number: u64) -> bool {
        let first = |name| self.streams.info(name).map(|info| info.sequences.start);
        self.stream.is_none_or(|name| first(name).is_ok_and(|first| first <= number))
    }

    /// Passes on the records with these numbers. Returns the number after the last one.
    fn read(
        &self,
        numbers: Range<u64>,
        take: &mut impl FnMut(u64, &Shown<'_>),
    ) -> Result<u64, Failure> {
        if let Some(name) = self.stream {
            // A server that lags has the last records soon.
            let follows = matches!(self.streams, Streams::Servers(..));
            let from = Some(numbers.start);
            let end = Some(numbers.end);
            let mut next = numbers.start;
            let mut read = Instant::now();
            self.streams.read(name, Part { from, end, since_ms: 0, follows }, |record| {
                let Some(record) = record else {
                    let text =
                        format!("the server has no record {next} of {name:?}: ask another one");
                    let is_late = read.elapsed() > LAG_MAX;
                    return if is_late { Err(text.into()) } else { Ok(true) };
                };
                let number = record.sequence.unwrap_or_default();
                next = number + 1;
                read = Instant::now();
                if number < numbers.end {
                    take(number, record);
                }
                Ok(next < numbers.end)
            })?;
            return Ok(next);
        }
        let Streams::Directory(directory) = self.streams else { return Ok(numbers.end) };
        let reader =
            LogReader::open(directory).map_err(|error| Failure::open(directory, &error))?;
        let mut records = reader.iter(Lsn::new(numbers.start)..Lsn::new(numbers.end))?;
        while let Some((record, stream)) = records.next_of_any()? {
            if stream.is_none() {
                take(record.lsn.get(), &record.into());
            }
        }
        Ok(numbers.end)
    }
}

struct Line {
    numbers: Range<u64>,
    time: DateTime<Utc>,
    digest: String,
}

pub(super) struct DigestFile {
    log_id: u128,
    stream: Option<String>,
    lines: Vec<Line>,
    /// The text of each line, with its `\n`. The first one names the log and the stream.
    texts: Vec<String>,
}

impl DigestFile {
    fn new(log_id: u128, stream: Option<&str>) -> DigestFile {
        let name = stream.map(|name| format!(" {name}")).unwrap_or_default();
        let texts = vec![format!("{FIRST_WORDS}{log_id:032x}{name}\n")];
        DigestFile { log_id, stream: stream.map(str::to_owned), lines: Vec::new(), texts }
    }

    fn parse(bytes: &[u8]) -> Result<DigestFile, String> {
        let text = std::str::from_utf8(bytes).map_err(|_| "this is no text in UTF-8")?;
        let mut lines = text.strip_prefix('\u{feff}').unwrap_or(text).lines();
        let first = lines.next().and_then(|first| first.strip_prefix(FIRST_WORDS));
        let first = first.ok_or_else(|| {
            format!("this is no file of `cairnlog digest`: it does not begin with {FIRST_WORDS:?}")
        })?;
        let (id, stream) =
            first.split_once(' ').map_or((first, None), |(id, name)| (id, Some(name)));
        let log_id = u128::from_str_radix(id, 16).ok().filter(|_| id.len() == 32);
        let mut file = DigestFile::new(log_id.ok_or("line 1 has no id of a log")?, stream);
        let lines = lines.map(str::trim_end).enumerate();
        for (index, line) in lines.filter(|(_, line)| !line.is_empty()) {
            file.add(format!("{line}\n")).ok_or_else(|| {
                format!("line {}: expected `START END TIME DIGEST`, after the numbers of the lines before. If a full disk has cut the line off, delete it", index + 2)
            })?;
        }
        Ok(file)
    }

    /// Adds a line. `None` if it is none, or does not follow the last one.
    fn add(&mut self, text: String) -> Option<()> {
        let parts: Vec<&str> = text.trim_end().split(' ').collect();
        let [start, end, time, digest] = parts[..] else { return None };
        let numbers = start.parse().ok()?..end.parse().ok()?;
        let before = self.lines.last().map_or(0, |last| last.numbers.end);
        let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let is_right = before <= numbers.start
            && numbers.start < numbers.end
            && digest.len() == DIGITS
            && digest.bytes().all(is_digit);
        let line = Line { numbers, time: time.parse().ok()?, digest: digest.to_owned() };
        is_right.then(|| {
            self.lines.push(line);
            self.texts.push(text);
        })
    }

    fn subject(&self) -> String {
        self.stream.as_deref().map_or("records without a stream".to_owned(), without_controls)
    }
}

/// What became of the records of a line.
const WHOLE: &str = "whole";
const CHANGED: &str = "changed";
const PARTLY_KEPT: &str = "partly kept";
const GONE: &str = "no longer kept";

/// The result for all files.
#[derive(Default)]
pub(super) struct Compared {
    pub(super) has_changed: bool,
    /// One line each.
    pub(super) texts: Vec<String>,
    pub(super) json: Vec<Value>,
}

/// Reads the files of `--against`.
pub(super) fn files(paths: &[PathBuf]) -> Result<Vec<DigestFile>, Failure> {
    let read = |path: &PathBuf| {
        let bytes = fs::read(path).context(path.display())?;
        DigestFile::parse(&bytes).context(path.display())
    };
    paths.iter().map(read).collect()
}

/// Compares each file with its log. `logs` are those of the directory `place`; servers find the
/// log of a stream themselves.
pub(super) fn compare(
    place: &Place,
    logs: &[ServerLog],
    files: &[DigestFile],
    since: Option<Moment>,
) -> Result<Compared, Failure> {
    let mut compared = Compared::default();
    if files.is_empty() {
        return Ok(compared);
    }
    Streams::with(place, false, |given| {
        for file in files {
            match logs.iter().find(|log| log.listed_id == Some(file.log_id)) {
                Some(log) if !log.is_there() => {
                    compared.add_error(file, format!("log {} is missing", log.number));
                }
                Some(log) => compared.add_file(&Streams::Directory(&log.directory), file, since)?,
                None => compared.add_file(given, file, since)?,
            }
        }
        Ok(())
    })?;
    Ok(compared)
}

/// What became of the records of each line, and the numbers of those that a repair gave up.
fn states(
    streams: &Streams<'_>,
    file: &DigestFile,
) -> Result<(Vec<&'static str>, Vec<Range<u64>>), Failure> {
    let covered = Covered::of(streams, file.stream.as_deref())?;
    covered.check(file).map_err(Failure::no)?;
    let Range { start: first, end } = covered.numbers;
    let fronts = file.texts[1..].iter().map(|text| &text[..text.len() - DIGITS - 1]);
    let before = file.texts.iter().map(Some);
    let mut digests: Vec<Context> =
        before.zip(fronts).map(|(before, front)| begin(before, front)).collect();
    let from = file.lines.first().map_or(end, |line| line.numbers.start.max(first));
    let to = file.lines.last().map_or(0, |last| last.numbers.end.min(end));
    let gone = covered.each(from..to, |number, record| {
        let at = file.lines.partition_point(|line| line.numbers.end <= number);
        if file.lines.get(at).is_some_and(|line| line.numbers.contains(&number)) {
            count(&mut digests[at], number, record);
        }
    })?;
    let state = |(line, digest): (&Line, Context)| match line.numbers.start < first {
        true if line.numbers.end <= first => GONE,
        true => PARTLY_KEPT,
        false if hex(digest) == line.digest => WHOLE,
        false => CHANGED,
    };
    Ok((file.lines.iter().zip(digests).map(state).collect(), gone))
}

impl Compared {
    fn add_file(
        &mut self,
        streams: &Streams<'_>,
        file: &DigestFile,
        since: Option<Moment>,
    ) -> Result<(), Failure> {
        // Retention may have removed records meanwhile.
        match states(streams, file).or_else(|_| states(streams, file)) {
            Ok((states, gone)) => {
                let lines = self.add(file, (&states, &gone), since);
                let lost = gone.iter().map(|r| json!({ "start": r.start, "end": r.end }));
                let lost: Vec<Value> = lost.collect();
                self.json.push(json!({ "stream": file.stream, "lines": lines, "lost": lost }));
            }
            // The stream is gone, for example, or its records are damaged.
            Err(Failure { exit: Exit::No, message, .. }) => {
                self.add_error(file, message.unwrap_or_default());
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    /// Notes a file that cannot be compared, which counts as a change.
    fn add_error(&mut self, file: &DigestFile, reason: String) {
        self.has_changed = true;
        self.texts.push(format!("{}: {reason}", file.subject()));
        self.json.push(json!({ "stream": file.stream, "error": reason }));
    }

    /// Returns the lines as JSON.
    fn add(
        &mut self,
        file: &DigestFile,
        (states, gone): (&[&str], &[Range<u64>]),
        since: Option<Moment>,
    ) -> Vec<Value> {
        let subject = file.subject();
        let mut lines = Vec::new();
        for (Line { numbers, time, .. }, state) in file.lines.iter().zip(states) {
            let start = numbers.start;
            let last = numbers.end - 1;
            let day = time.format("%Y-%m-%d %H:%M UTC");
            let is_wanted = |since: Moment| time.timestamp_millis() >= since.ms().cast_signed();
            let problem = match *state {
                CHANGED => {
                    let is_here = |gone: &&Range<u64>| gone.start <= last && start < gone.end;
                    let gone: Vec<_> = gone.iter().filter(is_here).cloned().collect();
                    let lost = if gone.is_empty() { "" } else { ". Lost: " };
                    Some(format!("are not those of {day}{lost}{}", named(&gone)))
                }
                WHOLE => None,
                state => {
                    since.filter(|since| is_wanted(*since)).map(|_| format!("of {day} are {state}"))
                }
            };
            if let Some(problem) = problem {
                self.has_changed = true;
                self.texts.push(format!("{subject}: records {start} to {last} {problem}"));
            }
            let time = time.to_rfc3339_opts(SecondsFormat::Secs, true);
            lines.push(json!({ "start": start, "end": numbers.end, "time": time, "state": state }));
        }
        let count = |kind| states.iter().filter(|state| **state == kind).count();
        let removed = [PARTLY_KEPT, GONE].map(|kind| match count(kind) {
            0 => String::new(),
            lines => format!(", {lines} {kind}"),
        });
        let whole = count(WHOLE);
        let all = states.len();
        self.texts.push(format!("{subject}: whole lines {whole} of {all}{}", removed.concat()));
        lines
    }
}
