//! The expected content of a log: the records that were appended, and how many of them were
//! acknowledged.
//!
//! Owns [`Model`], the configuration of the tested logs, and the comparison of a log with its
//! model.

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::sim::OperationKind;
use cairnlog_engine::{Config, Log, Lsn, Record};

/// Small segments and blocks, so that a few records fill several.
pub(crate) fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = BLOCK_BYTES;
    config.record_bytes_max = RECORD_BYTES_MAX;
    config.batch_bytes_max = 4 << 10;
    config.inflight_bytes_max = 512 << 10;
    config.hot_bytes_max = 16 << 10;
    config
}

pub(crate) const BLOCK_BYTES: u32 = 512;
pub(crate) const RECORD_BYTES_MAX: usize = 20 << 10;

/// The operations of the disk that a case can make fail.
pub(crate) const OPERATION_KINDS: [OperationKind; 10] = [
    OperationKind::Create,
    OperationKind::Open,
    OperationKind::Rename,
    OperationKind::Remove,
    OperationKind::List,
    OperationKind::SyncDirectory,
    OperationKind::Read,
    OperationKind::Write,
    OperationKind::Sync,
    OperationKind::Submit,
];

/// The records of a log, at index LSN - 1, over all opens.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) records: Vec<Vec<u8>>,
    /// Every record below this LSN was acknowledged, or found by recovery.
    pub(crate) acknowledged: Lsn,
    counter: u64,
}

impl Model {
    /// Creates a record that differs from all earlier ones, unless `bytes` is too small for that.
    pub(crate) fn make(&mut self, bytes: usize) -> Vec<u8> {
        self.counter += 1;
        let mut record = self.counter.to_le_bytes().to_vec();
        record.resize(bytes, record[0]);
        record
    }

    /// The next LSN.
    pub(crate) fn end_lsn(&self) -> Lsn {
        lsn_at(self.records.len())
    }

    pub(crate) fn record(&self, lsn: Lsn) -> Option<&[u8]> {
        let at = usize::try_from(lsn.get().checked_sub(1)?).ok()?;
        self.records.get(at).map(Vec::as_slice)
    }

    /// Marks every record below `end` as acknowledged.
    pub(crate) fn acknowledge(&mut self, end: Lsn) {
        assert!(end <= self.end_lsn(), "LSN {end} was never assigned");
        self.acknowledged = self.acknowledged.max(end);
    }

    /// Removes the records from `end` on. None of them may be acknowledged.
    pub(crate) fn truncate(&mut self, end: Lsn) {
        let acknowledged = self.acknowledged;
        assert!(
            end >= acknowledged,
            "records below {acknowledged} are acknowledged, but the log ends at {end}"
        );
        assert!(end <= self.end_lsn(), "the log ends at {end}, beyond the records appended");
        self.records.truncate(usize::try_from(end.get() - 1).expect("as long as a vector"));
    }

    /// Takes over a record from the log, if it is unknown which of several appends got its LSN.
    pub(crate) fn replace(&mut self, record: &Record) {
        let at = usize::try_from(record.lsn.get() - 1).expect("as long as a vector");
        self.records[at] = record.bytes().to_vec();
    }

    /// Compares a record from the log with the one that was appended.
    pub(crate) fn check(&self, record: &Record) {
        let appended = self.record(record.lsn);
        assert_eq!(Some(record.bytes()), appended, "LSN {}", record.lsn);
    }

    /// Reads the whole log and returns its end. The records must match the model, without gaps.
    pub(crate) fn check_all(&self, log: &Log) -> Result<Lsn, ReadError> {
        self.check_records(log.first_lsn(), log.iter(..)?)
    }

    /// See [`Model::check_all`].
    pub(crate) fn check_records(
        &self,
        first: Lsn,
        records: impl Iterator<Item = Result<Record, ReadError>>,
    ) -> Result<Lsn, ReadError> {
        let mut expected = first;
        for record in records {
            let record = record?;
            assert_eq!(record.lsn, expected, "a gap or a repetition");
            self.check(&record);
            expected = expected.next();
        }
        Ok(expected)
    }
}

/// The LSN of the record at an index of [`Model::records`].
pub(crate) fn lsn_at(index: usize) -> Lsn {
    Lsn::FIRST.plus(u64::try_from(index).expect("64-bit targets"))
}
