//! All ways to append.

use cairnlog_engine::Lsn;
use cairnlog_engine::errors::AppendError;

use super::Operation;
use super::world::{Pending, World};
use crate::model::RECORD_BYTES_MAX;

/// Four records of this size fit into one batch.
const SEVERAL_BYTES_MAX: u16 = 5000;

/// A producer, and the sequence number that it gives to a record.
#[derive(Clone, Copy)]
pub(super) struct Producer {
    pub(super) id: u128,
    pub(super) sequence: u64,
}

/// The method of the log that appends.
#[derive(Clone, Copy)]
enum Method {
    Append,
    AppendBatch,
}

impl Operation {
    pub(super) fn appends(&self) -> bool {
        use Operation::{Append, AppendBatch, Buffer, Submit, SubmitAs, Sync, Wait, WaitForAll};
        matches!(self, Append { .. } | AppendBatch { .. } | Submit { .. } | SubmitAs { .. })
            || matches!(self, Buffer { .. } | Wait | WaitForAll | Sync)
    }
}

impl World {
    pub(super) fn run_append(&mut self, operation: &Operation) {
        match *operation {
            Operation::Append { bytes } => self.append(&[bytes], Method::Append),
            Operation::AppendBatch { bytes, records } => {
                self.append(&several(bytes, records), Method::AppendBatch);
            }
            Operation::Submit { bytes } => self.submit(&[bytes], None),
            Operation::SubmitAs { producer, bytes, records } => {
                let producer =
                    Producer { id: u128::from(producer % 3), sequence: self.last_sequence + 1 };
                self.submit(&several(bytes, records), Some(producer));
            }
            Operation::Buffer { bytes } => self.buffer(bytes),
            Operation::Wait => self.wait(),
            Operation::WaitForAll => (0..self.tickets.len()).for_each(|_| self.wait()),
            Operation::Sync => self.sync(),
            _ => unreachable!("the other operations append nothing"),
        }
    }

    fn make(&mut self, bytes: &[u16]) -> Vec<Vec<u8>> {
        let bytes = bytes.iter().map(|bytes| usize::from(*bytes) % (RECORD_BYTES_MAX + 1));
        bytes.map(|bytes| self.model.make(bytes)).collect()
    }

    fn append(&mut self, bytes: &[u16], method: Method) {
        let records = self.make(bytes);
        let appended = match method {
            Method::Append => self.log().append(&records[0]),
            Method::AppendBatch => self.log().append_batch(&records).map(|lsns| lsns.start),
        };
        match appended {
            Ok(first) => {
                self.enter(first, &records, None);
                self.model.acknowledge(self.model.end_lsn());
            }
            Err(error) => self.failed(&records, None, &error),
        }
    }

    fn submit(&mut self, bytes: &[u16], producer: Option<Producer>) {
        let records = self.make(bytes);
        self.last_sequence += count(&records);
        let submitted = match producer {
            Some(Producer { id, sequence }) => self.log().submit_batch_as(id, sequence, &records),
            None => self.log().submit_batch(&records),
        };
        match submitted {
            Ok(ticket) => {
                let first = ticket.lsns_if_durable().start;
                self.enter(first, &records, producer);
                self.tickets.push_back(Pending { ticket, first, records });
            }
            Err(error) => self.failed(&records, producer, &error),
        }
    }

    fn buffer(&mut self, bytes: u16) {
        let records = self.make(&[bytes]);
        match self.log().append_buffered(&records[0]) {
            Ok(buffered) => {
                let first = buffered.lsn_if_durable();
                self.enter(first, &records, None);
                self.buffered = self.buffered.or(Some(first));
            }
            Err(error) => self.failed(&records, None, &error),
        }
    }

    /// Adds records to the model at the LSN that the log assigned.
    fn enter(&mut self, first: Lsn, records: &[Vec<u8>], producer: Option<Producer>) {
        self.note_dropped(first);
        assert!(!self.must_report_drop, "O5: an append follows a dropped buffered record");
        assert_eq!(first, self.model.end_lsn(), "LSNs are dense");
        self.model.records.extend_from_slice(records);
        for index in 0..count(records) {
            let of_record =
                producer.map(|first| Producer { sequence: first.sequence + index, ..first });
            self.producers.push(of_record);
        }
    }

    /// Continues after an append that was refused or failed. After a failure the records may be in
    /// the log.
    fn failed(&mut self, records: &[Vec<u8>], producer: Option<Producer>, error: &AppendError) {
        if matches!(error, AppendError::Poisoned(_)) {
            self.must_report_drop = false;
            let before = self.model.end_lsn();
            let end = self.log().end_lsn();
            // The log dropped earlier records first. It is unknown whether these got their LSNs.
            self.has_unknown_records = end != before && end != before.plus(count(records));
            self.enter(before, records, producer);
        }
        self.recover(error);
    }

    fn wait(&mut self) {
        let Some(pending) = self.tickets.pop_front() else { return };
        if let Err(error) = self.settle(pending) {
            self.recover(&error);
        }
    }

    /// Waits for a ticket. If it succeeds, its records count as acknowledged.
    pub(super) fn settle(&mut self, pending: Pending) -> Result<(), AppendError> {
        let Pending { ticket, first, records } = pending;
        let lsn = ticket.wait()?;
        assert_eq!(lsn, first);
        let end = lsn.plus(count(&records));
        for (record, number) in records.iter().zip(lsn.get()..end.get()) {
            let there = self.model.record(Lsn::new(number));
            assert_eq!(there, Some(&record[..]), "O5: a ticket succeeds for other records");
        }
        self.model.acknowledge(end);
        Ok(())
    }

    fn sync(&mut self) {
        let synced = self.log().sync();
        self.note_dropped(self.log().end_lsn());
        match synced {
            Ok(end) => {
                assert_eq!(
                    end,
                    self.model.end_lsn(),
                    "all appended records are durable after `sync`"
                );
                assert!(
                    !self.must_report_drop,
                    "O5: a buffered record was dropped, and `sync` reports no error"
                );
                self.model.acknowledge(end);
            }
            Err(error) => {
                self.must_report_drop = false;
                self.recover(&error);
            }
        }
    }
}

/// The lengths of a few records that fit into one batch.
fn several(bytes: u16, records: u8) -> Vec<u16> {
    vec![bytes % SEVERAL_BYTES_MAX; usize::from(records % 4) + 1]
}

fn count(records: &[Vec<u8>]) -> u64 {
    u64::try_from(records.len()).expect("few")
}
