//! Holds back a trim by age or size at the first record of an open transaction, the stable end.
//! Readers that want only committed transactions cannot get past that record yet.
//!
//! Invariant SPARING-1. A trim by age or size stops at the stable end, and stays there for
//! [`SPARED_MS`] after the transaction has ended. Otherwise the next scan would beat the readers.
//! Test: `retention_waits_for_a_transaction_and_its_readers` in tests/streams/transactions.
//!
//! Bounds: one stop for each scan of the last [`SPARED_MS`], for each stream that has waited.

use std::collections::{HashMap, VecDeque};

use crate::Lsn;
use crate::streams::table::Stream;

const SPARED_MS: u64 = 60_000;

/// The stable ends at which trims have stopped, oldest first, keyed by stream id.
#[derive(Debug, Default)]
pub(super) struct Sparing(HashMap<Lsn, VecDeque<Stop>>);

#[derive(Debug)]
struct Stop {
    sequence: u64,
    until_ms: u64,
}

impl Sparing {
    /// The sequence number at which a trim must stop, if the stream's limits ask for `wanted`.
    pub(super) fn limit(&mut self, stream: &Stream, wanted: u64, now_ms: u64) -> u64 {
        if let Some(sequence) = stream.first_open_sequence().filter(|first| *first < wanted) {
            let stops = self.0.entry(stream.id).or_default();
            if stops.back().is_some_and(|last| last.sequence == sequence) {
                stops.pop_back();
            }
            stops.push_back(Stop { sequence, until_ms: now_ms.saturating_add(SPARED_MS) });
        }
        let stops = self.0.get(&stream.id).into_iter().flatten();
        stops.map(|stop| stop.sequence).fold(wanted, u64::min)
    }

    /// Forgets the stops whose time is over.
    pub(super) fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, stops| {
            stops.retain(|stop| now_ms < stop.until_ms);
            !stops.is_empty()
        });
    }
}
