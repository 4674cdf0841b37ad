//! Remembers the LSNs of the newest records of one producer, so that a retried append can be
//! recognized and acknowledged with its original LSNs. The records are stored as *stretches*.
//!
//! Within a stretch, both sequence numbers and LSNs are consecutive. The sequence numbers continue
//! from one stretch to the next, while records of other producers lie between their LSNs. So only
//! the start of each stretch is stored.

use std::collections::VecDeque;

use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::layout::layout;

/// The result of checking the sequence numbers of an append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The records directly follow the producer's last record, or start at sequence number 0 for a
    /// producer that is not in the table (even if it may have been evicted).
    New,
    /// The log contains the records at these LSNs.
    Duplicate(LsnRange),
    /// The log contains the records, but not at consecutive LSNs: they were first sent in several
    /// separate appends.
    Scattered,
    /// The log contains only the records before this sequence number.
    Partial(u64),
    /// Records are missing: this sequence number would be the next.
    Gap(u64),
    /// The log contained the records, but their LSNs were forgotten.
    Forgotten,
    /// The table does not contain the producer, but may have forgotten it. These are not its first
    /// records.
    Unknown,
}

/// The newest records of one producer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    /// Oldest first.
    pub(super) stretches: VecDeque<Stretch>,
    /// The sequence number after the last record.
    pub(super) next_sequence: u64,
    /// The LSN after the last record.
    pub(super) end_lsn: Lsn,
}

layout! {
    /// The first record of a stretch.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) struct Stretch {
        pub(super) first_sequence: u64,
        pub(super) lsn: Lsn,
    }
}

/// What remains of a [`History`] after a truncation of the log.
pub(super) enum Truncated {
    Kept(History),
    /// The producer has no record before the truncation.
    Nothing,
    /// The producer has earlier records, but their LSNs were forgotten.
    Forgotten,
}

impl History {
    /// Checks an append of `count` records.
    pub(super) fn check(&self, first_sequence: u64, count: u64) -> Verdict {
        if first_sequence == self.next_sequence {
            return Verdict::New;
        }
        if first_sequence > self.next_sequence {
            return Verdict::Gap(self.next_sequence);
        }
        let end_sequence = first_sequence.saturating_add(count);
        if end_sequence > self.next_sequence {
            return Verdict::Partial(self.next_sequence);
        }

        // Find the stretch that contains the first record. If the record is older than all
        // remembered stretches, its LSN is no longer known.
        let next_index =
            self.stretches.partition_point(|stretch| stretch.first_sequence <= first_sequence);
        let Some(index) = next_index.checked_sub(1) else { return Verdict::Forgotten };
        let stretch = self.stretches[index];
        let stretch_end = match self.stretches.get(next_index) {
            Some(next) => next.first_sequence,
            None => self.next_sequence,
        };
        if end_sequence > stretch_end {
            return Verdict::Scattered;
        }
        let first_lsn = stretch.lsn.plus(first_sequence - stretch.first_sequence);
        Verdict::Duplicate(first_lsn..first_lsn.plus(count))
    }

    /// The history without the records from `end_lsn` on.
    pub(super) fn truncated(&self, end_lsn: Lsn) -> Truncated {
        let mut kept = self.clone();
        while kept.end_lsn > end_lsn {
            let Some(last) = kept.stretches.back().copied() else {
                let has_earlier_records = kept.next_sequence > 0;
                return if has_earlier_records { Truncated::Forgotten } else { Truncated::Nothing };
            };
            if last.lsn < end_lsn {
                // The truncation is inside this stretch.
                kept.next_sequence = last.first_sequence + end_lsn.since(last.lsn);
                kept.end_lsn = end_lsn;
                break;
            }
            kept.stretches.pop_back();
            kept.next_sequence = last.first_sequence;
            if let Some(previous) = kept.stretches.back() {
                kept.end_lsn = previous.lsn.plus(last.first_sequence - previous.first_sequence);
            }
        }
        Truncated::Kept(kept)
    }
}
