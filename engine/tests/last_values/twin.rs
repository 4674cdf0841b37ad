//! Random events between any two steps of a pass leave each stream as its oracle demands.
//!
//! `CAIRNLOG_CASES` sets the number of cases of the slow test, and `CAIRNLOG_SEED` the first seed.
//! A failure prints its seed and its events.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::server::{CleaningLimits, CleaningStep};
use cairnlog_engine::streams::{
    KeyOptions, OptionsChange, StreamAppend, StreamError, StreamLog, StreamRecords, StreamSettings,
};
use cairnlog_engine::{Config, Log, Lsn};

use super::oracle::{Content, Oracle, Values, key_text, submit};
use super::{WAIT_SECONDS_MAX, clean_completely, files_with_key, number_in, small_limits};
use crate::common::{Random, config_of, sim};

const STREAM: &str = "prices";
const BRANCH: &str = "branch";
const FILLER: &str = "filler";
const EVENTS_PER_CASE: u64 = 100;
/// More than the map holds.
const KEYS: u64 = 5;
const UNDO_SECONDS: u64 = 100;
const LONG_PADDING_BYTES: usize = 19_000;
/// One case of this many may have events that write whole segments.
const CASES_PER_COSTLY_CASE: u64 = 8;
/// A run ends after this many cases have failed.
const FAILURES_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Step,
    Append,
    PassTime,
    Check,
    ReadSlowly,
    Trim,
    Recreate,
    Reconfigure,
    Branch,
    Checkpoint,
    CutPower,
    Reopen,
    RollBack,
    EraseKey,
    Compact,
    FillDisk,
}

/// Each event with its relative frequency.
const CHEAP_EVENTS: [(Event, usize); 11] = [
    (Event::Step, 110),
    (Event::Append, 36),
    (Event::PassTime, 14),
    (Event::Check, 6),
    (Event::ReadSlowly, 14),
    (Event::Trim, 3),
    (Event::Recreate, 2),
    (Event::Reconfigure, 3),
    (Event::Branch, 2),
    (Event::Checkpoint, 1),
    (Event::CutPower, 1),
];
const COSTLY_EVENTS: [(Event, usize); 5] = [
    (Event::Reopen, 2),
    (Event::RollBack, 2),
    (Event::EraseKey, 2),
    (Event::Compact, 1),
    (Event::FillDisk, 1),
];

/// What the cases must reach, or they prove nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reached {
    DuringPass(Event),
    SupersededRecord,
    RemovedTombstone,
    CancelledPass,
    ReaderAcrossHole,
    FinishedReader,
    CleanedSourceOfBranch,
    ErasedKey,
    CompactedSegment,
    UndoneCleaning,
}

type Totals = BTreeMap<Reached, u64>;

/// What the log must have.
#[derive(Clone, Default)]
struct Model {
    stream: Oracle,
    branch: Option<Oracle>,
}

/// A replay that stays open while the stream changes.
struct SlowReader {
    records: StreamRecords,
    next_sequence: u64,
    values: Values,
    started_ms: u64,
}

struct Case {
    random: Random,
    disk: SimDisk,
    config: Config,
    limits: CleaningLimits,
    log: StreamLog,
    tombstone_seconds: u64,
    model: Model,
    /// The first LSN of each append that can be undone, and the model before it.
    history: Vec<(Lsn, Model)>,
    last_number: u64,
    is_in_pass: bool,
    reader: Option<SlowReader>,
    totals: Totals,
}

fn open(disk: &SimDisk, config: &Config, limits: CleaningLimits) -> StreamLog {
    disk.stop_clocks();
    let log = StreamLog::open_on(sim(disk), config.clone()).unwrap();
    log.set_cleaning_limits(limits);
    log
}

impl Case {
    fn new(seed: u64, is_costly: bool) -> Case {
        let mut random = Random(seed);
        // A routine compaction leaves shorter segments alone.
        let mut config = config_of(if is_costly { 128 << 10 } else { 64 << 10 });
        config.parity = false;
        config.fork_reserve_bytes = 0;
        config.scrub_bytes_per_second = 0;
        if is_costly {
            config.undo_seconds = Some(UNDO_SECONDS);
            // Otherwise readers would find compacted records in memory.
            config.hot_bytes_max = 0;
        }
        let limits = CleaningLimits { is_scheduled: random.below(4) == 0, ..small_limits() };
        let disk = SimDisk::new(seed);
        let mut case = Case {
            log: open(&disk, &config, limits),
            tombstone_seconds: random.below(3) * WAIT_SECONDS_MAX / 2,
            model: Model::default(),
            history: Vec::new(),
            last_number: 0,
            is_in_pass: false,
            reader: None,
            totals: Totals::new(),
            random,
            disk,
            config,
            limits,
        };
        case.create();
        case.log.resume_expiry().unwrap();
        case
    }

    fn count(&mut self, reached: Reached, times: u64) {
        *self.totals.entry(reached).or_default() += times;
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.random.below(choices.len() as u64)).unwrap()]
    }

    fn handle(&mut self, event: Event) {
        self.count(Reached::DuringPass(event), u64::from(self.is_in_pass));
        match event {
            Event::Step => self.step().unwrap(),
            Event::Append => self.append_some(),
            Event::PassTime => self.pass_time(),
            Event::Check => self.check(),
            Event::ReadSlowly => self.read_slowly(),
            Event::Trim => self.trim(),
            Event::Recreate => self.recreate(),
            Event::Reconfigure => self.reconfigure(),
            Event::Branch => self.branch(),
            Event::Checkpoint => self.log.checkpoint().unwrap(),
            Event::CutPower => self.cut_power(),
            Event::Reopen => self.reopen(),
            Event::RollBack => self.roll_back(),
            Event::EraseKey => self.erase_key(),
            Event::Compact => self.compact(),
            Event::FillDisk => self.fill_disk(),
        }
    }

    /// Takes one step of a pass. An operation that it appends is not durable yet.
    fn step(&mut self) -> Result<(), StreamError> {
        if !self.is_in_pass && self.model.stream.options.is_some() {
            self.log.request_cleaning(STREAM)?;
        }
        let step = self.log.step_cleaning()?;
        self.count(Reached::CancelledPass, u64::from(matches!(step, CleaningStep::Cancelled)));
        self.is_in_pass = !matches!(
            step,
            CleaningStep::Done { .. } | CleaningStep::Cancelled | CleaningStep::Idle
        );
        Ok(())
    }

    /// Commits everything, and compares the streams with their oracles.
    fn check(&mut self) {
        self.log.log().sync().unwrap();
        let now_ms = self.disk.now_ms();
        let removed = self.model.stream.check(&self.log, STREAM, now_ms);
        self.count(Reached::SupersededRecord, removed.superseded);
        self.count(Reached::RemovedTombstone, removed.tombstones);
        if let Some(branch) = &mut self.model.branch {
            branch.check(&self.log, BRANCH, now_ms);
            self.count(Reached::CleanedSourceOfBranch, removed.superseded);
        }
    }

    /// Remembers the model before an append, which a power cut or a rollback may undo.
    fn remember(&mut self) {
        self.history.push((self.log.log().end_lsn(), self.model.clone()));
    }

    fn change(&mut self, part: StreamAppend<'_>) {
        self.remember();
        self.log.append_all(&[part]).unwrap();
    }

    fn content(&mut self) -> Content {
        self.last_number += 1;
        let key = self.random.below(KEYS);
        match self.random.below(12) {
            0 => Content::Keyless { number: self.last_number },
            1..=3 => Content::Tombstone { key },
            _ => Content::Value { key, number: self.last_number },
        }
    }

    fn append_some(&mut self) {
        let contents: Vec<Content> = (0..=self.random.below(3)).map(|_| self.content()).collect();
        self.append(&contents, 0);
    }

    /// Half of the appends are not committed before the next event.
    fn append(&mut self, contents: &[Content], padding_bytes: usize) {
        self.remember();
        let ticket = submit(&self.log, STREAM, contents, padding_bytes).unwrap();
        for content in contents {
            self.model.stream.append(*content, self.disk.now_ms());
        }
        if self.random.below(2) == 0 {
            assert_eq!(ticket.wait().unwrap().end, self.model.stream.end);
        }
    }

    fn pass_time(&mut self) {
        // Afterwards, a record that was removed too early may look old enough.
        if self.random.below(2) == 0 {
            self.check();
        }
        self.disk.pass_ms(self.random.below(20_000));
    }

    fn key_options(&mut self) -> KeyOptions {
        let lag_seconds = self.pick(&[0, 0, 5, WAIT_SECONDS_MAX]);
        KeyOptions::default().lag_seconds(lag_seconds).tombstone_seconds(self.tombstone_seconds)
    }

    fn create(&mut self) {
        let options = self.key_options();
        let part = StreamAppend::to(STREAM).creating_new(StreamSettings::default());
        self.log.append_all(&[part.configuring(OptionsChange::default().keys(options))]).unwrap();
        self.model.stream.options = Some(options);
    }

    /// The new stream gets records at the offsets that a pass may be about to remove.
    fn recreate(&mut self) {
        if self.model.branch.is_some() {
            self.log.delete(BRANCH).unwrap();
        }
        self.log.delete(STREAM).unwrap();
        self.model = Model::default();
        self.history.clear();
        self.reader = None;
        self.create();
        for _ in 0..3 {
            self.append_some();
        }
    }

    fn trim(&mut self) {
        let Oracle { start, end, .. } = self.model.stream;
        let sequence = start + self.random.below(end - start + 1);
        self.change(StreamAppend::to(STREAM).trimming(sequence));
        self.model.stream.trim(sequence);
        self.reader = None;
    }

    fn reconfigure(&mut self) {
        let clears = self.model.stream.options.is_some() && self.random.below(3) == 0;
        let options = if clears { None } else { Some(self.key_options()) };
        self.configure(options);
    }

    fn configure(&mut self, options: Option<KeyOptions>) {
        self.check();
        self.change(StreamAppend::to(STREAM).configuring(OptionsChange::default().keys(options)));
        self.model.stream.options = options;
    }

    /// Deletes the branch, or creates one. A stream with holes must refuse that.
    fn branch(&mut self) {
        self.check();
        let part = StreamAppend::to(BRANCH);
        if self.model.branch.is_some() {
            self.change(part.deleting());
            self.model.branch = None;
            return;
        }
        let part = part.creating_new(StreamSettings::default()).branching(STREAM, None);
        let source = &self.model.stream;
        if source.kept().count() as u64 != source.end - source.start {
            assert!(self.log.append_all(&[part]).unwrap_err().is_refusal());
        } else if source.start == 0 {
            self.change(part);
            self.model.branch = Some(self.model.stream.branch());
        }
    }

    /// Lets the reader take a few records. It skips only removed ones. If it reaches the end within
    /// the tombstones' time, it has the right values.
    fn read_slowly(&mut self) {
        self.check();
        let now_ms = self.disk.now_ms();
        let start = self.model.stream.start;
        let mut reader = self.reader.take().unwrap_or_else(|| SlowReader {
            records: self.log.read(STREAM, start).unwrap(),
            next_sequence: start,
            values: Values::new(),
            started_ms: now_ms,
        });
        for _ in 0..=self.random.below(10) {
            let record = reader.records.next_record().unwrap();
            let found = record.map(|record| (record.sequence, Content::of(&record)));
            let expected =
                self.model.stream.kept().find(|(sequence, _)| *sequence >= reader.next_sequence);
            assert_eq!(found, expected, "the slow reader");
            let Some((sequence, content)) = found else {
                if now_ms - reader.started_ms < self.tombstone_seconds * 1000 {
                    assert_eq!(reader.values, self.model.stream.values, "the slow reader");
                    self.count(Reached::FinishedReader, 1);
                }
                return;
            };
            self.count(Reached::ReaderAcrossHole, u64::from(sequence > reader.next_sequence));
            content.apply_to(&mut reader.values);
            reader.next_sequence = sequence + 1;
        }
        self.reader = Some(reader);
    }

    /// Opens the log on `disk`, and takes back the appends that it lacks.
    fn continue_on(&mut self, disk: SimDisk) {
        // The old log need not write its last checkpoint.
        self.disk.cut_at(0);
        self.reader = None;
        self.is_in_pass = false;
        self.log = open(&disk, &self.config, self.limits);
        self.disk = disk;

        let end_lsn = self.log.recovery().end_lsn;
        let kept = self.history.partition_point(|(lsn, _)| *lsn < end_lsn);
        if let Some((_, model)) = self.history.drain(kept..).next() {
            self.model = model;
        }
        self.model.stream.roll_back(end_lsn);
        self.check();
    }

    fn cut_power(&mut self) {
        let durable_lsn = self.log.log().durable_lsn();
        self.disk.cut_at(self.disk.operations() + 1 + self.random.below(3));
        let durable_lsn = self.log.log().sync().unwrap_or(durable_lsn);
        let disk = self.disk.after(PowerCut::Seeded(self.random.next()));
        self.continue_on(disk);
        assert!(self.log.recovery().end_lsn >= durable_lsn);
    }

    fn close(&self) -> SimDisk {
        self.log.clone().close().unwrap();
        self.disk.after(PowerCut::KeepingAll)
    }

    /// Closes the log and opens it again, sometimes without the index.
    fn reopen(&mut self) {
        let disk = self.close();
        if self.random.below(2) == 0 {
            for name in disk.files().iter().filter(|name| name.ends_with(".streams")) {
                disk.remove_file(name);
            }
        }
        self.continue_on(disk);
    }

    /// Goes back to any LSN, also to one between the operations of a pass.
    fn roll_back(&mut self) {
        self.check();
        let Some(&(first_lsn, _)) = self.history.first() else { return };
        let lsn = first_lsn.plus(self.random.below(self.log.log().end_lsn().since(first_lsn) + 1));
        let removed_before = self.log.info(STREAM).unwrap().removed_records;
        let disk = self.close();
        disk.stop_clocks();
        let (log, _) = Log::open_on(sim(&disk), self.config.clone()).unwrap();
        // The LSN may be before the horizon, or before the oldest checkpoint.
        let result = log.truncate(lsn);
        assert!(!matches!(result, Err(ChangeError::Poisoned(_))), "{result:?}");
        log.close().unwrap();
        self.continue_on(disk);

        if result.is_ok_and(|truncated| !truncated.given_up.is_empty()) {
            assert_eq!(self.log.clean(STREAM).unwrap(), 0, "a rollback pauses the cleaner");
            let removed = self.log.info(STREAM).unwrap().removed_records;
            self.count(Reached::UndoneCleaning, u64::from(removed < removed_before));
            self.log.resume_expiry().unwrap();
        }
    }

    fn erase_key(&mut self) {
        self.check();
        let key = self.random.below(KEYS);
        let has_key = |oracle: &Oracle| oracle.kept().any(|(_, found)| found.key() == Some(key));
        let is_inherited = self.model.branch.as_ref().is_some_and(has_key);
        let result = self.log.erase_key(STREAM, key_text(key).as_bytes());
        if is_inherited || !has_key(&self.model.stream) {
            assert!(matches!(result, Err(StreamError::KeyNotErased { .. })), "{result:?}");
            return;
        }
        // A rollback leaves a fork.
        let erasure = self.log.delete_copies(&result.unwrap()).unwrap();
        assert!(erasure.is_complete(), "{erasure:?}");
        assert_eq!(files_with_key(&self.disk, key), Vec::<String>::new(), "key {key}");

        self.model.stream.erase(key);
        self.model.stream.accept_marker(&self.log, STREAM, self.disk.now_ms());
        if let Some(reader) = &mut self.reader {
            reader.values.remove(&key);
        }
        self.history.clear();
        self.check();
        self.count(Reached::ErasedKey, 1);
    }

    /// Fills a segment with the values of one key, and frees what is superseded.
    fn compact(&mut self) {
        let before = self.log.compaction().segments_compacted;
        for _ in 0..8 {
            self.last_number += 1;
            let content = Content::Value { key: 0, number: self.last_number };
            self.append(&[content], LONG_PADDING_BYTES);
        }
        self.check();
        // Otherwise the running pass goes on after the compaction.
        if self.random.below(3) > 0 {
            self.disk.pass_ms((WAIT_SECONDS_MAX + 1) * 1000);
            self.log.clean(STREAM).unwrap();
        }
        self.log.checkpoint().unwrap();
        self.disk.pass_ms(2 * UNDO_SECONDS * 1000);
        // A rollback beyond the undo window does not bring dropped segments back.
        self.history.clear();
        let status = self.log.compact().unwrap();
        self.count(Reached::CompactedSegment, status.segments_compacted - before);
        self.check();
    }

    /// Takes steps while the log refuses records, and takes back some that it has accepted.
    fn fill_disk(&mut self) {
        let filler = StreamAppend::to(FILLER).creating(StreamSettings::default());
        self.log.append_all(&[filler.record("first")]).unwrap();
        self.disk.set_free_bytes(Some(0));
        let record = [vec![0; LONG_PADDING_BYTES]];
        while let Ok(ticket) = self.log.submit(FILLER, &record) {
            // The disk is full, so the step may fail.
            let _ = self.step();
            if ticket.wait().is_err() {
                break;
            }
        }
        for _ in 0..self.random.below(6) {
            let _ = self.step();
        }
        self.disk.set_free_bytes(None);
        // The next sync reports the records that were taken back.
        let _ = self.log.log().sync();
        self.log.delete(FILLER).unwrap();
        self.check();
    }
}

/// Runs one case, and lists its events in `events`.
fn run_case(seed: u64, events: &mut Vec<Event>) -> Totals {
    let is_costly = seed.is_multiple_of(CASES_PER_COSTLY_CASE);
    let mut choices = Vec::new();
    for (event, weight) in CHEAP_EVENTS.iter().chain(COSTLY_EVENTS.iter().filter(|_| is_costly)) {
        choices.extend(std::iter::repeat_n(*event, *weight));
    }
    let mut case = Case::new(seed, is_costly);
    for _ in 0..EVENTS_PER_CASE {
        let event = case.pick(&choices);
        events.push(event);
        case.handle(event);
    }
    let options = case.model.stream.options.unwrap_or_else(|| case.key_options());
    case.configure(Some(options));
    clean_completely(&case.disk, &case.log, STREAM, &mut case.model.stream);
    case.check();
    case.disk.cut_at(0);
    case.totals
}

fn run_cases(first_seed: u64, cases: u64) -> Totals {
    let mut totals = Totals::new();
    let mut failed_seeds = Vec::new();
    for seed in first_seed..first_seed + cases {
        let mut events = Vec::new();
        let Ok(reached) = catch_unwind(AssertUnwindSafe(|| run_case(seed, &mut events))) else {
            println!("CAIRNLOG_CASES=1 CAIRNLOG_SEED={seed} failed after {events:?}");
            failed_seeds.push(seed);
            if failed_seeds.len() == FAILURES_MAX {
                break;
            }
            continue;
        };
        for (what, times) in reached {
            *totals.entry(what).or_default() += times;
        }
    }
    assert!(failed_seeds.is_empty(), "the seeds {failed_seeds:?} failed");
    totals
}

#[test]
fn a_few_cleaned_streams_agree_with_their_oracles() {
    let totals = run_cases(1, 60);
    assert!(totals[&Reached::SupersededRecord] > 60, "{totals:?}");
}

#[test]
#[ignore = "long"]
fn a_cleaned_stream_agrees_with_its_oracle() {
    let cases = number_in("CAIRNLOG_CASES").unwrap_or(1000);
    let totals = run_cases(number_in("CAIRNLOG_SEED").unwrap_or(1), cases);
    println!("{cases} cases: {totals:?}");

    let outcomes = [
        Reached::SupersededRecord,
        Reached::RemovedTombstone,
        Reached::CancelledPass,
        Reached::ReaderAcrossHole,
        Reached::FinishedReader,
        Reached::CleanedSourceOfBranch,
        Reached::ErasedKey,
        Reached::CompactedSegment,
        Reached::UndoneCleaning,
    ];
    let events = CHEAP_EVENTS.into_iter().chain(COSTLY_EVENTS);
    for what in events.map(|(event, _)| Reached::DuringPass(event)).chain(outcomes) {
        let times = totals.get(&what).copied().unwrap_or(0);
        assert!(times >= cases / 200, "{cases} cases had {what:?} only {times} times");
    }
}
