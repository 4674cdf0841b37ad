//! Reads through the open log and through a `LogReader`, also with iterators that live for several
//! operations.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::LogReader;
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::sim::POWER_CUT;

use super::Operation;
use super::world::{OpenIterator, World, assert_not_damaged};
use crate::model::lsn_at;

impl World {
    pub(super) fn run_read(&mut self, operation: &Operation) {
        let read = match *operation {
            Operation::Read { record } => self.read_one(record),
            Operation::ReadAll => self.read_all(),
            Operation::AtTime { record } => self.read_at_time(record),
            Operation::NextSequence { producer } => self.next_sequence(u128::from(producer % 3)),
            Operation::Iterate { record } => self.iterate(record),
            Operation::OpenReader { record } => {
                self.open_reader(record);
                Ok(())
            }
            Operation::ReadOn { records } => {
                let iterator = self.iterator.take();
                let reader_records = self.reader_records.take();
                self.iterator = self.read_on(iterator, records);
                self.reader_records = self.read_on(reader_records, records);
                Ok(())
            }
            _ => unreachable!("the other operations change the log"),
        };
        match read {
            Ok(()) => {}
            // I/O errors come from injected faults. Damage is a failure.
            Err(ReadError::Io(failure) | ReadError::Poisoned(failure)) => {
                if failure.source.kind() == POWER_CUT {
                    self.reopen(Some(&failure));
                }
            }
            Err(error) => panic!("O3: {error}"),
        }
    }

    fn read_one(&self, record: u16) -> Result<(), ReadError> {
        let log = self.log();
        let lsn = self.some_lsn(record);
        match log.read(lsn) {
            Ok(record) => self.model.check(&record),
            Err(ReadError::OutOfRange { .. }) => {
                assert!(lsn >= log.durable_lsn() || lsn < log.first_lsn(), "O3: LSN {lsn}");
            }
            Err(error) => return Err(error),
        }
        let mut tail = log.tail(log.first_lsn())?;
        let next = tail.next_timeout(Duration::ZERO)?;
        next.iter().for_each(|record| self.model.check(record));
        Ok(())
    }

    pub(super) fn read_all(&self) -> Result<(), ReadError> {
        assert_eq!(self.model.check_all(self.log())?, self.log().durable_lsn(), "O3");
        Ok(())
    }

    fn read_at_time(&self, record: u16) -> Result<(), ReadError> {
        let Ok(record) = self.log().read(self.some_lsn(record)) else { return Ok(()) };
        let lsn = self.log().lsn_at_time(record.time_ms)?;
        assert!(lsn <= record.lsn, "the first record of that time is not later");
        assert!(self.log().read(lsn)?.time_ms >= record.time_ms);
        Ok(())
    }

    fn next_sequence(&self, producer: u128) -> Result<(), ReadError> {
        let range = self.log().first_lsn()..self.log().durable_lsn();
        let found = self.log().next_sequence(producer)?;
        let known = self.producers.iter().enumerate().rev().filter_map(|(index, appended)| {
            appended.filter(|appended| appended.id == producer && range.contains(&lsn_at(index)))
        });
        assert_eq!(found, known.map(|newest| newest.sequence + 1).next());
        Ok(())
    }

    fn iterate(&mut self, record: u16) -> Result<(), ReadError> {
        let lsn = self.some_lsn(record);
        self.iterator = match self.log().iter(lsn..) {
            Ok(records) => Some(OpenIterator { records, next: lsn }),
            Err(ReadError::OutOfRange { .. }) => None,
            Err(error) => return Err(error),
        };
        Ok(())
    }

    fn open_reader(&mut self, record: u16) {
        let Ok(reader) = LogReader::open_on(Arc::new(self.disk.clone())) else { return };
        assert_not_damaged(reader.verdict());
        let range = reader.range();
        let end = self.model.end_lsn();
        assert!(range.end <= end, "O6: the log ends at {}, beyond the records appended", range.end);
        let lsn = self.some_lsn(record);
        self.reader_records =
            reader.iter(lsn..).ok().map(|records| OpenIterator { records, next: lsn });
    }

    /// Reads on with an iterator; `None` if it has ended.
    fn read_on(&self, reader: Option<OpenIterator>, records: u8) -> Option<OpenIterator> {
        let OpenIterator { records: mut reader, next: mut lsn } = reader?;
        for _ in 0..=records {
            match reader.next()? {
                Ok(record) => {
                    assert_eq!(record.lsn, lsn, "O6: a gap or a repetition");
                    self.model.check(&record);
                    lsn = lsn.next();
                }
                Err(ReadError::Corrupt(corruption)) => panic!("O6: {corruption}"),
                // The records were trimmed, or a read error was injected.
                Err(_) => return None,
            }
        }
        Some(OpenIterator { records: reader, next: lsn })
    }
}
