//! A model of the committed log, built record by record, that checks "exactly once".
//!
//! It shares no code with the admission of appends, and knows only what the records say about
//! themselves.
//!
//! Invariants, checked in [`History::apply`]
//!  HISTORY-1. The log contains no record twice, and none that a node has refused.
//!  HISTORY-2. The records of a producer are in the order of their sequence numbers, without a gap.
//!  HISTORY-3. The condition of each record holds at its position in the log.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_datadir::producers::ProducerTable;
use cairnlog_engine::Lsn;

use super::Broken;
use super::deaths::Deaths;
use super::keys::Keys;
use super::retention::Retention;
use super::transactions::Transactions;
use crate::sim::keyed::KeyedChange;
use crate::sim::record::{Condition, LIMITED_STREAMS, RecordHeader, SCRATCH_STREAMS};

/// The state after the committed records before `end_lsn`.
#[derive(Debug)]
pub(in crate::sim) struct History {
    end_lsn: Lsn,
    /// The unique numbers of all records applied so far.
    stored: BTreeSet<u64>,
    /// The numbers of the records that a node has promised never to store.
    refused: BTreeSet<u64>,
    /// For each producer, the LSNs of its records.
    producers: BTreeMap<u64, Vec<Lsn>>,
    jobs: u64,
    results: u64,
    deaths: Deaths,
    retention: Retention,
    keys: Keys,
    transactions: Transactions,
}

impl Default for History {
    fn default() -> History {
        History {
            end_lsn: Lsn::FIRST,
            stored: BTreeSet::new(),
            refused: BTreeSet::new(),
            producers: BTreeMap::new(),
            jobs: 0,
            results: 0,
            deaths: Deaths::default(),
            retention: Retention::default(),
            keys: Keys::default(),
            transactions: Transactions::default(),
        }
    }
}

impl History {
    /// The LSN of the next record. It lags behind the commit LSN while damage hides a record.
    pub(in crate::sim) fn end_lsn(&self) -> Lsn {
        self.end_lsn
    }

    /// Whether the record with this unique number is committed.
    pub(in crate::sim) fn is_stored(&self, number: u64) -> bool {
        self.stored.contains(&number)
    }

    /// The number of records in the jobs stream, which the simulated workers consume.
    pub(in crate::sim) fn jobs(&self) -> u64 {
        self.jobs
    }

    /// The number of results, which equals the workers' consumer position.
    pub(in crate::sim) fn results(&self) -> u64 {
        self.results
    }

    pub(in crate::sim) fn deaths(&self) -> &Deaths {
        &self.deaths
    }

    pub(in crate::sim) fn retention(&self) -> &Retention {
        &self.retention
    }

    pub(in crate::sim) fn keys(&self) -> &Keys {
        &self.keys
    }

    pub(in crate::sim) fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    pub(super) fn retention_mut(&mut self) -> &mut Retention {
        &mut self.retention
    }

    /// Applies the committed record at [`History::end_lsn`].
    pub(super) fn apply(&mut self, record: &[u8]) -> Result<(), Broken> {
        let lsn = self.end_lsn;
        self.end_lsn = lsn.next();
        let Some(header) = RecordHeader::decode(record) else {
            let operation: serde_json::Value = serde_json::from_slice(record).unwrap_or_default();
            self.deaths.handle_operation(lsn, &operation);
            let checked = self.retention.handle_operation(lsn, &operation);
            let checked = checked.and_then(|()| self.keys.check_operation(lsn, &operation));
            let checked = checked.and_then(|()| self.transactions.apply(lsn, &operation));
            return checked.map_err(|text| Broken(format!("{operation} at LSN {lsn} {text}")));
        };
        let broken = |what: &str| Err(Broken(format!("{header:?} at LSN {lsn} {what}")));

        if !self.stored.insert(header.number) {
            return broken("is stored twice");
        }
        if self.refused.contains(&header.number) {
            return broken("was refused");
        }

        if let Some(origin) = header.origin {
            let lsns = self.producers.entry(origin.producer_id).or_default();
            if origin.sequence != lsns.len() as u64 {
                return broken(&format!("follows {} records of its producer", lsns.len()));
            }
            lsns.push(lsn);
        }

        match header.condition {
            Condition::None => {}
            Condition::InStream(index) => self.deaths.handle_record(lsn, SCRATCH_STREAMS[index]),
            Condition::InLimitedStream(index) => {
                let bytes = record.len() as u64;
                self.retention.handle_record(lsn, LIMITED_STREAMS[index], header.number, bytes);
            }
            Condition::Keyed => match KeyedChange::from_description(record) {
                Some(change) => self.keys.handle_change(lsn, change),
                None => return broken("describes no change"),
            },
            Condition::Lsn(expected) if expected == lsn => {}
            Condition::Job(job) if job == self.jobs => self.jobs += 1,
            Condition::Result(job) if job == self.results && job < self.jobs => self.results += 1,
            _ => return broken("is stored although its condition does not hold"),
        }
        Ok(())
    }

    /// A node has promised that a record is not stored, and never will be.
    pub(super) fn handle_refused(&mut self, number: u64) -> Result<(), Broken> {
        if self.stored.contains(&number) {
            return Err(Broken(format!("record {number} is refused, but the log has it")));
        }
        self.refused.insert(number);
        Ok(())
    }

    /// Checks that a table knows the next sequence number of every producer. Does nothing if the
    /// table is ahead of the history.
    pub(in crate::sim) fn check_table(&self, table: &ProducerTable) -> Result<(), String> {
        let end_lsn = table.end_lsn();
        if end_lsn > self.end_lsn {
            return Ok(());
        }
        let mut producer_count = 0;
        for (producer_id, lsns) in &self.producers {
            let expected = lsns.partition_point(|lsn| *lsn < end_lsn) as u64;
            let found = table.last((*producer_id).into()).map_or(0, |(next, _)| next);
            if found != expected {
                return Err(format!(
                    "knows {found} of the {expected} records of producer {producer_id} before LSN \
                     {end_lsn}"
                ));
            }
            producer_count += usize::from(expected > 0);
        }
        if table.len() != producer_count {
            return Err(format!("has producers without committed records before LSN {end_lsn}"));
        }
        Ok(())
    }
}
