//! Shared by several tests: a small log, and a model of what it must contain after a power cut.
//!
//! The model records what was appended and what was acknowledged. A clone is cheap, so one run can
//! be checked against many outcomes.
//!  P1. Every acknowledged record is there.
//!  P2. The log is exactly a prefix of what was appended, byte for byte.
//!  P3, P4. A torn write damages no acknowledged record, and recovery removes it.

pub(crate) mod bundled;
pub(crate) mod hooked;
pub(crate) mod replicas;
pub(crate) mod sweep;

use std::io::Read;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::disk::Disk;
use cairnlog_engine::errors::{AppendError, ChangeError, OpenError, ReadError};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Log, LogReader, Lsn, RecoveryReport, Verdict};

/// Whether a log writes parity files for its sealed segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Parity {
    On,
    Off,
}

pub(crate) fn config() -> Config {
    config_of(64 << 10)
}

/// Like [`config`], with another segment size. Only the first 64 KiB of a recycled file are zeroed,
/// so a larger segment contains old data after that.
pub(crate) fn config_of(segment_bytes: u64) -> Config {
    let mut config = Config::with_segment_bytes(segment_bytes);
    config.block_bytes = 512;
    config.record_bytes_max = 20 << 10;
    config.batch_bytes_max = 4 << 10;
    config.inflight_bytes_max = 512 << 10;
    config
}

pub(crate) fn sim(disk: &SimDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

/// Runs `test` on its own thread and fails if it takes longer.
pub(crate) fn within(seconds: u64, test: impl FnOnce() + Send + 'static) {
    let (done, wait) = mpsc::channel();
    let thread = std::thread::spawn(move || {
        test();
        let _ = done.send(());
    });
    match wait.recv_timeout(Duration::from_secs(seconds)) {
        Err(mpsc::RecvTimeoutError::Timeout) => panic!("timed out"),
        _ => {
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic)
            }
        }
    }
}

/// Pseudo-random numbers from a seed (splitmix64).
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

/// The content of a checkpoint, several sectors long.
fn state_at(lsn: Lsn) -> String {
    format!("everything below {lsn}. ").repeat(100)
}

/// A workload stopped at an error of the disk, as it does at a power cut.
#[derive(Debug)]
pub(crate) struct Stopped;

impl From<AppendError> for Stopped {
    fn from(error: AppendError) -> Stopped {
        let expected = matches!(
            error,
            AppendError::Poisoned(_) | AppendError::NoSegment(_) | AppendError::Closed
        );
        assert!(expected, "{error:?}");
        Stopped
    }
}

impl From<ChangeError> for Stopped {
    fn from(error: ChangeError) -> Stopped {
        use ChangeError::{NotTaken, NotTruncated, Poisoned, Unreadable};
        let expected = matches!(
            error,
            Poisoned(_) | NotTaken(_) | NotTruncated(_) | Unreadable(ReadError::Io(_))
        );
        assert!(expected, "{error:?}");
        Stopped
    }
}

impl From<OpenError> for Stopped {
    fn from(error: OpenError) -> Stopped {
        assert!(matches!(error, OpenError::Io(_)), "{error:?}");
        Stopped
    }
}

/// The expected state of one log across restarts.
#[derive(Clone)]
pub(crate) struct Model {
    /// All records that can be in the log, by LSN - 1. Shortened to what recovery found.
    records: Vec<Arc<[u8]>>,
    /// The number of acknowledged records.
    pub(crate) acknowledged: u64,
    counter: u64,
    /// The last acknowledged cell, and an unacknowledged one that may have replaced it.
    cell: Vec<u8>,
    next_cell: Option<Vec<u8>>,
    /// The greatest LSN given to a trim, and the first LSN that the last successful trim returned.
    trim_asked: Lsn,
    first_lsn: Lsn,
    /// From the last successful open.
    epoch: Epoch,
    start_counter: u64,
    /// The newest acknowledged checkpoint, and unacknowledged ones that can also exist.
    checkpoint_lsn: Lsn,
    unanswered_checkpoints: Vec<Lsn>,
    /// The LSN of an unacknowledged truncation.
    truncating: Option<Lsn>,
    /// Whether the log drops old segments by itself.
    pub(crate) retains: bool,
    /// Whether the log was closed cleanly, so that no tail can be torn.
    closed: bool,
}

impl Default for Model {
    fn default() -> Model {
        Model {
            records: Vec::new(),
            acknowledged: 0,
            counter: 0,
            cell: Vec::new(),
            next_cell: None,
            trim_asked: Lsn::FIRST,
            first_lsn: Lsn::FIRST,
            epoch: Epoch::NONE,
            start_counter: 0,
            checkpoint_lsn: Lsn::NONE,
            unanswered_checkpoints: Vec::new(),
            truncating: None,
            retains: false,
            closed: false,
        }
    }
}

impl Model {
    /// A new, unique record that can be in the log from now on.
    pub(crate) fn record(&mut self) -> Arc<[u8]> {
        let bytes = [0, 1, 90, 600, 5000, 13_000];
        let [low, ..] = (self.counter + 1).to_le_bytes();
        self.record_of(bytes[usize::from(low) * 7 % bytes.len()])
    }

    /// Like [`Model::record`], with `bytes` + 8 bytes.
    pub(crate) fn record_of(&mut self, bytes: usize) -> Arc<[u8]> {
        self.counter += 1;
        let [low, ..] = self.counter.to_le_bytes();
        let mut record = vec![low; bytes];
        record.extend_from_slice(&self.counter.to_le_bytes());
        let record: Arc<[u8]> = record.into();
        self.records.push(Arc::clone(&record));
        record
    }

    fn acknowledge(&mut self, lsn: Lsn) {
        self.acknowledged = self.acknowledged.max(lsn.get());
    }

    fn appended(&self) -> u64 {
        self.records.len() as u64
    }

    pub(crate) fn append(&mut self, log: &Log) -> Result<(), Stopped> {
        let record = self.record();
        let lsn = log.append(&record)?;
        assert_eq!(lsn.get(), self.appended());
        self.acknowledge(lsn);
        Ok(())
    }

    /// Appends large records. A segment has space for five.
    pub(crate) fn append_large(&mut self, log: &Log, count: u64) -> Result<(), Stopped> {
        for _ in 0..count {
            let record = self.record_of(12_000);
            let lsn = log.append(&record)?;
            self.acknowledge(lsn);
        }
        Ok(())
    }

    pub(crate) fn append_batch(&mut self, log: &Log) -> Result<(), Stopped> {
        let batch = [self.record(), self.record()];
        let lsns = log.append_batch(&batch)?;
        assert_eq!(lsns.end.get(), self.appended() + 1);
        self.acknowledge(Lsn::new(lsns.end.get() - 1));
        Ok(())
    }

    /// Submits several records before it waits for their tickets.
    pub(crate) fn submit(&mut self, log: &Log, count: u64) -> Result<(), Stopped> {
        let records: Vec<_> = (0..count).map(|_| self.record()).collect();
        self.submit_records(log, &records)
    }

    /// Like [`Model::submit`], with four batches of fixed sizes.
    pub(crate) fn submit_four(&mut self, log: &Log) -> Result<(), Stopped> {
        let records = [5000, 90, 4500, 600].map(|bytes| self.record_of(bytes));
        self.submit_records(log, &records)
    }

    /// Like [`Model::submit`], with a small and a large batch.
    pub(crate) fn submit_two(&mut self, log: &Log) -> Result<(), Stopped> {
        let records = [600, 5000].map(|bytes| self.record_of(bytes));
        self.submit_records(log, &records)
    }

    fn submit_records(&mut self, log: &Log, records: &[Arc<[u8]>]) -> Result<(), Stopped> {
        let mut tickets = Vec::new();
        let before = self.records.len() - records.len();
        for (number, record) in (1..).zip(records) {
            let ticket = log.submit(record)?;
            assert_eq!(ticket.lsns_if_durable().start.get(), before as u64 + number);
            tickets.push(ticket);
        }
        let mut stopped = Ok(());
        for ticket in tickets {
            match ticket.wait() {
                Ok(lsn) => self.acknowledge(lsn),
                Err(error) => stopped = Err(Stopped::from(error)),
            }
        }
        stopped
    }

    pub(crate) fn append_buffered(&mut self, log: &Log) -> Result<(), Stopped> {
        let record = self.record();
        let buffered = log.append_buffered(&record)?;
        assert_eq!(buffered.lsn_if_durable().get(), self.appended());
        Ok(())
    }

    pub(crate) fn sync(&mut self, log: &Log) -> Result<(), Stopped> {
        let durable = log.sync()?;
        assert_eq!(durable.get(), self.appended() + 1);
        self.acknowledge(Lsn::new(self.appended()));
        Ok(())
    }

    /// Uses each way to append once. Stops at the first failure.
    pub(crate) fn append_some(&mut self, log: &Log) -> Result<(), Stopped> {
        self.append(log)?;
        self.append_batch(log)?;
        self.submit(log, 5)?;
        self.append_buffered(log)
    }

    pub(crate) fn set_cell(&mut self, log: &Log) -> Result<(), Stopped> {
        self.counter += 1;
        let cell = self.counter.to_le_bytes().to_vec();
        self.next_cell = Some(cell.clone());
        log.set_cell(&cell)?;
        self.cell = cell;
        self.next_cell = None;
        Ok(())
    }

    /// Takes a checkpoint of all durable records. Its content depends only on its LSN.
    pub(crate) fn checkpoint(&mut self, log: &Log) -> Result<(), Stopped> {
        let lsn = log.durable_lsn();
        self.unanswered_checkpoints.push(lsn);
        log.checkpoint(lsn, |out| out.write_all(state_at(lsn).as_bytes()))?;
        self.checkpoint_lsn = lsn;
        self.unanswered_checkpoints.clear();
        Ok(())
    }

    /// Checks that the newest checkpoint is the acknowledged one or a later unacknowledged one.
    fn check_checkpoint(&mut self, log: &Log) {
        let newest = log.newest_checkpoint().expect("one is whole");
        let lsn = newest.as_ref().map_or(Lsn::NONE, |newest| newest.lsn());
        let is_known = lsn == self.checkpoint_lsn || self.unanswered_checkpoints.contains(&lsn);
        assert!(is_known, "unexpected checkpoint at {lsn}");
        assert!(lsn >= self.checkpoint_lsn, "{lsn} instead of {}", self.checkpoint_lsn);
        if let Some(mut newest) = newest {
            let mut content = String::new();
            newest.read_to_string(&mut content).expect("it was checked");
            assert_eq!(content, state_at(lsn));
        }
        self.checkpoint_lsn = lsn;
    }

    /// Trims to a position between the first record and the durable end, in eighths.
    pub(crate) fn trim(&mut self, log: &Log, eighths: u64) -> Result<(), Stopped> {
        let first = log.first_lsn().get();
        let end = log.durable_lsn().get();
        let lsn = Lsn::new(first + (end - first) * eighths / 8);
        self.trim_asked = self.trim_asked.max(lsn);
        self.first_lsn = log.trim(lsn)?;
        assert!(self.first_lsn <= self.trim_asked || self.retains);
        Ok(())
    }

    /// Truncates the log to `lsn`. Returns the name of the fork.
    pub(crate) fn truncate(&mut self, log: &Log, lsn: Lsn) -> Result<Option<String>, Stopped> {
        self.truncating = Some(lsn);
        let truncated = log.truncate(lsn)?;
        let given_up = lsn..Lsn::new(self.appended() + 1);
        assert_eq!((truncated.given_up, log.end_lsn()), (given_up, lsn));
        assert_eq!(log.durable_lsn(), lsn);
        self.truncated(lsn);
        Ok(truncated.fork)
    }

    /// Truncates to a random LSN that keeps the newest checkpoint.
    pub(crate) fn truncate_somewhere(
        &mut self,
        log: &Log,
        random: &mut Random,
    ) -> Result<(), Stopped> {
        self.sync(log)?;
        let newest = log.checkpoints().first().copied().unwrap_or(Lsn::NONE);
        let oldest = log.first_lsn().max(self.checkpoint_lsn).max(newest).get();
        let back = random.below(log.end_lsn().get() - oldest + 1);
        self.truncate(log, Lsn::new(log.end_lsn().get() - back)).map(drop)
    }

    fn truncated(&mut self, lsn: Lsn) {
        self.truncating = None;
        self.acknowledged = lsn.get() - 1;
        self.records.truncate(usize::try_from(self.acknowledged).expect("a small log"));
    }

    pub(crate) fn close(&mut self, log: Log) -> Result<(), Stopped> {
        log.close()?;
        self.acknowledge(Lsn::new(self.appended()));
        self.closed = true;
        Ok(())
    }

    /// Opens the log during a workload and checks the report.
    pub(crate) fn open(&mut self, disk: &SimDisk, config: &Config) -> Result<Log, Stopped> {
        let (log, report) = Log::open_on(Arc::new(disk.clone()), config.clone())?;
        self.check_report(&log, &report);
        Ok(log)
    }

    /// A fixed workload, which ends at a power cut or after three opens.
    pub(crate) fn run(&mut self, disk: &SimDisk, config: &Config) -> Result<(), Stopped> {
        for life in 0..3 {
            let log = self.open(disk, config)?;
            for _ in 0..6 {
                self.append_some(&log)?;
            }
            if life == 1 {
                self.trim(&log, 4)?;
                self.set_cell(&log)?;
            }
            if life != 0 {
                self.close(log)?;
            }
        }
        Ok(())
    }

    /// Checks the report of an open against the model, and updates the model.
    fn check_report(&mut self, log: &Log, report: &RecoveryReport) {
        let first = report.first_lsn;
        let end = report.end_lsn;
        let kept = end.get() - 1;
        if let Some(lsn) = self.truncating.take().filter(|lsn| *lsn == end) {
            self.truncated(lsn);
        }
        let repaired = matches!(report.verdict, Verdict::Clean | Verdict::TornTail { .. });
        assert!(repaired, "{:?}", report.verdict);
        assert!(report.verdict == Verdict::Clean || !self.closed, "{:?}", report.verdict);
        assert!(kept >= self.acknowledged, "{} acknowledged, {kept} kept", self.acknowledged);
        assert!(kept <= self.appended(), "LSN {kept} was never written");
        assert!(first <= end);
        assert!(first >= self.first_lsn, "an acknowledged trim was undone");
        let asked = first <= self.trim_asked || self.retains;
        assert!(asked, "more was trimmed than requested");
        assert!(report.epoch > self.epoch, "{:?} was promised before", report.epoch);
        assert!(report.start_counter > self.start_counter);
        assert!(report.foreign.is_empty(), "{:?}", report.foreign);
        let cell = log.cell();
        assert!(cell == self.cell || self.next_cell.as_ref() == Some(&cell), "{cell:?}");
        self.cell = cell;
        self.next_cell = None;
        self.records.truncate(usize::try_from(kept).expect("a small log"));
        self.acknowledged = kept;
        self.first_lsn = first;
        self.epoch = report.epoch;
        self.start_counter = report.start_counter;
        self.closed = false;
    }

    /// Opens the log after a power cut and checks all its content.
    pub(crate) fn check_open(&mut self, disk: &SimDisk, config: &Config) -> (Log, RecoveryReport) {
        let before = LogReader::open_on(Arc::new(disk.clone())).map(|r| r.range());
        let opened = Log::open_on(Arc::new(disk.clone()), config.clone());
        let (log, report) = opened.unwrap_or_else(|e| panic!("the log does not open: {e}"));
        if let Ok(range) = before {
            // If a truncation split a batch, the records kept from it are back only after the next
            // open.
            let seen = range.end == report.end_lsn || self.truncating.is_some();
            assert!(seen, "a reader sees what recovery keeps");
        }
        self.check_report(&log, &report);
        self.check_checkpoint(&log);
        self.check_records(&log);
        (log, report)
    }

    /// Checks the log after a power cut, and that it can be used.
    pub(crate) fn check(&mut self, disk: &SimDisk, config: &Config) -> RecoveryReport {
        let (log, report) = self.check_open(disk, config);
        self.append_some(&log).expect("a repaired log takes records");
        self.check_records(&log);
        self.close(log).expect("a repaired log closes");
        report
    }

    pub(crate) fn check_records(&self, log: &Log) {
        let mut expected = log.first_lsn();
        for record in log.iter(..).expect("the range is the log's own") {
            let record = record.expect("recovered records are valid");
            assert_eq!(record.lsn, expected);
            let index = usize::try_from(expected.get() - 1).expect("a small log");
            assert_eq!(record.bytes(), &self.records[index][..], "LSN {expected}");
            expected = expected.next();
        }
        assert_eq!(expected, log.durable_lsn(), "no gap up to the durable end");
    }
}
