//! A fixed workload that creates, fills, reads, trims, recycles, closes and opens a log, and a
//! [`Model`] of its expected content.
//!
//! Invariants that [`Model::check`] tests:
//!  W1. Every acknowledged record has its LSN and its content, unless it was trimmed.
//!  W2. Records are in the order of their appends, without gaps, duplicates or foreign records.
//!  W3. A record that was refused with a retryable error is not in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cairnlog_engine::disk::DurableWrite;
use cairnlog_engine::errors::{AppendError, ChangeError, OpenError, ReadError};
use cairnlog_engine::offline::verify;
use cairnlog_engine::{Config, Log, LogReader, Lsn, Record, Ticket, Verdict};

use crate::fuse::backend::Backend;

/// Short segments, few spares, and no records in memory, so that every operation uses the files.
pub(crate) fn config(backend: Backend, durable_write: DurableWrite) -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    backend.apply_to(&mut config);
    config.durable_write = Some(durable_write);
    config.hot_bytes_max = 0;
    config.spare_segments_max = 1;
    config.watermark_interval_ms = 1;
    // The scrub reads at random times, which would change the n-th operation.
    config.scrub_bytes_per_second = 0;
    config
}

/// Why the workload ended early.
#[derive(Debug)]
pub(crate) enum Stop {
    Open(OpenError),
    /// The log is poisoned.
    Poisoned,
}

/// The expected content of a log, over all runs.
#[derive(Debug, Default)]
pub(crate) struct Model {
    /// The number of appended records, refused ones included. Each record contains its number.
    appended: u64,
    acknowledged: BTreeMap<Lsn, u64>,
    refused: BTreeSet<u64>,
    /// Records below this LSN may be missing.
    trimmed: Lsn,
    /// Errors of reads and retryable errors of appends.
    pub(crate) errors: Vec<String>,
}

fn content(number: u64) -> Vec<u8> {
    let bytes = usize::try_from(number * 1237 % 12_000).expect("< 12000");
    let fill = number.to_le_bytes()[0];
    [number.to_le_bytes().as_slice(), &vec![fill; bytes]].concat()
}

impl Model {
    pub(crate) fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    pub(crate) fn refused(&self) -> usize {
        self.refused.len()
    }

    fn next(&mut self) -> (u64, Vec<u8>) {
        self.appended += 1;
        (self.appended, content(self.appended))
    }

    /// Records the result of an append.
    fn note(&mut self, number: u64, result: Result<Lsn, AppendError>) -> Result<(), Stop> {
        match result {
            Ok(lsn) => {
                assert_eq!(self.acknowledged.insert(lsn, number), None, "{lsn} was assigned twice");
                Ok(())
            }
            Err(error @ (AppendError::Full(_) | AppendError::NoSegment(_))) => {
                self.refused.insert(number);
                self.errors.push(error.to_string());
                Ok(())
            }
            Err(AppendError::Poisoned(_)) => Err(Stop::Poisoned),
            Err(error) => panic!("{error}"),
        }
    }

    /// Appends one record and waits for it.
    pub(crate) fn append(&mut self, log: &Log) -> Result<(), Stop> {
        let (number, record) = self.next();
        let result = log.append(&record);
        self.note(number, result)
    }

    /// Appends several records that are in flight together.
    pub(crate) fn append_together(&mut self, log: &Log, records: u64) -> Result<(), Stop> {
        let mut submitted: Vec<(u64, Result<Ticket, AppendError>)> = Vec::new();
        for _ in 0..records {
            let (number, record) = self.next();
            submitted.push((number, log.submit(&record)));
        }
        let mut ended = Ok(());
        for (number, ticket) in submitted {
            // Wait for all: a record after a failed one must not be acknowledged.
            ended = ended.and(self.note(number, ticket.and_then(Ticket::wait)));
        }
        ended
    }

    /// Reads all records, and records the errors.
    fn read(&mut self, log: &Log) {
        for record in log.iter(..).into_iter().flatten() {
            self.note_read(record);
        }
    }

    fn note_read(&mut self, record: Result<Record, ReadError>) {
        match record {
            Ok(record) => self.expect(&record),
            Err(error) => self.errors.push(error.to_string()),
        }
    }

    /// Checks that a record was appended.
    fn expect(&self, record: &Record) {
        let number = u64::from_le_bytes(record[..8].try_into().expect("the record has a number"));
        assert!(record.bytes() == content(number), "{}: not what was appended", record.lsn);
        if let Some(acknowledged) = self.acknowledged.get(&record.lsn) {
            assert_eq!(number, *acknowledged, "{}", record.lsn);
        }
    }

    fn trim(&mut self, log: &Log, lsn: Lsn) -> Result<(), Stop> {
        self.trimmed = self.trimmed.max(lsn);
        stop_if_poisoned(log.trim(lsn).map(drop))
    }

    /// Runs the workload. If it stops with an error, the log is dropped.
    pub(crate) fn run(&mut self, directory: &Path, config: &Config) -> Result<(), Stop> {
        let (log, _) = Log::open(directory, config.clone()).map_err(Stop::Open)?;
        self.first_life(&log).inspect_err(|_| self.check_poisoned(&log))?;
        stop_if_not_closed(log)?;
        if let Ok(reader) = LogReader::open(directory) {
            for record in reader.iter(..).into_iter().flatten() {
                self.note_read(record);
            }
        }
        let (log, _) = Log::open(directory, config.clone()).map_err(Stop::Open)?;
        let second = self.append_together(&log, 5);
        second.inspect_err(|_| self.check_poisoned(&log))?;
        self.read(&log);
        stop_if_not_closed(log)
    }

    fn first_life(&mut self, log: &Log) -> Result<(), Stop> {
        for round in 0..7 {
            self.append_together(log, 1 + round % 3)?;
            self.append(log)?;
        }
        self.read(log);
        let lsn = Lsn::new(self.appended * 3 / 4).min(log.durable_lsn());
        self.trim(log, lsn)?;
        for _ in 0..4 {
            self.append_together(log, 2)?;
        }
        stop_if_poisoned(log.set_cell(b"a cell"))
    }

    /// Promise P5: after a failure nothing is acknowledged, and acknowledged records can be read.
    pub(crate) fn check_poisoned(&self, log: &Log) {
        let again = log.append(b"after the failure");
        assert!(matches!(again, Err(AppendError::Poisoned(_))), "{again:?}");
        let synced = log.sync();
        assert!(matches!(synced, Err(AppendError::Poisoned(_))), "{synced:?}");
    }

    /// Opens the log without faults, and compares it with the model.
    pub(crate) fn check(&mut self, directory: &Path, config: &Config) -> Verdict {
        if directory.join("superblock").exists() {
            let report = verify(directory, &mut |_, _| {}).expect("verify works");
            assert!(report.is_whole(), "before the open: {report:?}");
        }
        let (log, report) = Log::open(directory, config.clone()).expect("the log opens again");
        self.check_open(&log);
        assert!(self.append(&log).is_ok(), "{:?}", self.errors);
        log.close().expect("it closes");
        let report_after = verify(directory, &mut |_, _| {}).expect("verify works");
        assert!(report_after.is_whole(), "{report_after:?}");
        assert_eq!(report_after.verdict, Verdict::Clean);
        report.verdict
    }

    /// W1 to W3.
    pub(crate) fn check_open(&self, log: &Log) {
        let first = log.first_lsn();
        assert!(first <= self.trimmed.max(Lsn::FIRST), "{first}: too many records were trimmed");
        let mut next = first;
        let mut last_number = 0;
        for record in log.iter(..).expect("the log has a first record") {
            let record = record.expect("recovered records can be read");
            assert_eq!(record.lsn, next, "a gap");
            self.expect(&record);
            let number = u64::from_le_bytes(record[..8].try_into().expect("it has a number"));
            assert!(number > last_number, "{next}: a duplicate, or out of order");
            assert!(!self.refused.contains(&number), "{next}: a refused record");
            next = next.next();
            last_number = number;
        }
        if let Some((last, _)) = self.acknowledged.last_key_value() {
            assert!(*last < next, "{last} was acknowledged and is lost: the log ends at {next}");
        }
    }
}

fn stop_if_poisoned(changed: Result<(), ChangeError>) -> Result<(), Stop> {
    match changed {
        Err(ChangeError::Poisoned(_)) => Err(Stop::Poisoned),
        // Nothing was changed.
        Err(ChangeError::Full(_)) => Ok(()),
        other => {
            other.expect("only the disk fails");
            Ok(())
        }
    }
}

fn stop_if_not_closed(log: Log) -> Result<(), Stop> {
    match log.close() {
        Err(AppendError::Poisoned(_)) => Err(Stop::Poisoned),
        // The refusal of a buffered or submitted record is known already.
        Ok(()) | Err(AppendError::Full(_) | AppendError::NoSegment(_)) => Ok(()),
        Err(error) => panic!("{error}"),
    }
}
