//! Recovery: restores a log after a crash so that it accepts appends, and returns a verdict.
//!
//! Owns the decision table ([`decide`], RECOVERY.md). `recovery::examine` reads the directory,
//! `recovery::cut` removes a torn tail, and rewrites segments. `log::open` calls them in order.
//!
//! Invariants
//!  V1. A tail is called torn only if it lies after all evidence of durability, and within
//!      `inflight_bytes_max`.
//!                                                               test `the_table_is_complete`
//!  V2. Nothing is changed before the verdict. After `Damaged` or `LostDurable` nothing is changed
//!      at all, unless a replica may discard the damage (`log::damage`).
//!  V3. If recovery crashes at any step, the next recovery has the same outcome.
//!                                                 test `crash_during_recovery` in
//!                                                 tests/power_cut.rs

mod cut;
mod examine;
mod observe;

pub(crate) use cut::{finish_cut, lower_watermark, read_back, renew, renew_tail, sync_tail};
pub(crate) use examine::{
    Examination, evidence, examine, read_header, read_trailer, segment_files,
};
pub(crate) use observe::{
    ATTEMPTS_MAX, DirectoryState, REFRESH_INTERVAL, observe, observe_idle, open_existing,
    superblock_of, verdict_of,
};

use crate::epoch_history::EpochHistory;
use crate::format::Superblock;
use crate::segment::Segment;
use crate::wal::scan::Chain;
use crate::{Corruption, Fault, LogPosition, Lsn, Verdict};

/// What is known about the place where the chain of batches ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TailFacts {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    /// The LSN after the last valid record.
    pub(crate) lsn: Lsn,
    /// Why the chain ends; `None` when the segment is full.
    pub(crate) fault: Option<Fault>,
    /// The file that should continue the log, and why it does not, if it seems damaged.
    pub(crate) suspect: Option<(u64, Fault)>,
    /// Records below it are known to have been durable.
    pub(crate) evidence_lsn: Lsn,
    /// Headers of this log recognized after the end, in this or a later segment.
    pub(crate) recognized: u64,
    /// Distance from the end to the start of the farthest of them, in bytes of the log.
    pub(crate) farthest_bytes: u64,
    /// The most bytes that a writer has in flight.
    pub(crate) inflight_bytes_max: u64,
}

/// The result of [`examine`].
#[derive(Debug, Default)]
pub(crate) struct Examined {
    /// The segments of the log, oldest first.
    pub(crate) segments: Vec<Segment>,
    /// The epochs that start in these segments, and the one in which the first segment starts.
    pub(crate) epochs: EpochHistory,
    /// What the next batch must be like.
    pub(crate) end: Chain,
    /// If the log ends in records that a repair marked as lost: the position before them.
    pub(crate) before_loss: Option<LogPosition>,
    /// Damage that is certain without the decision table.
    pub(crate) corruption: Option<Corruption>,
    /// The highest `durable_lsn` in any scanned batch, or the end of the last sealed segment if
    /// that is higher.
    pub(crate) newest_durable_lsn: Lsn,
    /// The facts about the end, for the decision table.
    pub(crate) facts: TailFacts,
    /// Blocks (segment, offset) after the end that a cut has to zero: a batch or header of this log
    /// starts there, possibly one that an earlier cut made void.
    pub(crate) remains: Vec<(u64, u64)>,
    /// Unreadable blocks (segment, offset) after the end: in an unused segment, in `remains`, or
    /// after an unfinished cut.
    pub(crate) unreadable: Vec<(u64, u64)>,
    /// Whether a replica would discard data because a block was unreadable. A later read may
    /// succeed.
    pub(crate) is_in_doubt: bool,
    /// Segment files older than the oldest segment of the log.
    pub(crate) trimmed: Vec<u64>,
    /// Segment files after the last segment of the log.
    pub(crate) unused: Vec<u64>,
    /// Segments taken from the engine's checkpoint without opening their files.
    pub(crate) segments_listed: u64,
    pub(crate) segments_scanned: u64,
    pub(crate) batches_scanned: u64,
    pub(crate) notes: Vec<String>,
}

impl Examined {
    /// What is known before any segment is read.
    fn nothing(superblock: &Superblock, evidence_lsn: Lsn) -> Examined {
        let facts = TailFacts {
            segment: superblock.first_segment,
            lsn: superblock.first_lsn,
            evidence_lsn,
            inflight_bytes_max: superblock.inflight_bytes_max,
            ..TailFacts::default()
        };
        Examined { end: Chain::in_front_of(superblock), facts, ..Examined::default() }
    }
}

/// The decision table, with the labels of RECOVERY.md.
///
/// | row | evidence after the end | recognized after the end | within the window | verdict |
/// | --- | --- | --- | --- | --- |
/// | R1 | no  | none | -   | `Clean` |
/// | R2 | no  | some | yes | `TornTail` |
/// | R3 | no  | some | no  | `Damaged` |
/// | R4 | yes | some | any | `Damaged` |
/// | R5 | yes | none | -   | `LostDurable`; `Damaged` if the next file exists and is not a valid segment |
pub(crate) fn decide(facts: &TailFacts) -> Verdict {
    let evidence = facts.evidence_lsn > facts.lsn;
    let recognized = facts.recognized > 0;
    let within = facts.farthest_bytes <= facts.inflight_bytes_max;
    let TailFacts { segment, offset, lsn, .. } = *facts;
    // An operator has to look at the file that does not continue the log, or else at the end of the
    // chain.
    let place = match facts.suspect {
        Some((segment, fault)) => (segment, 0, fault),
        None => (segment, offset, facts.fault.unwrap_or(Fault::Chain)),
    };
    let damaged = || {
        let (segment, offset, fault) = place;
        Verdict::Damaged(Corruption { segment, offset, lsn, fault })
    };
    match (evidence, recognized, within) {
        (false, false, _) => Verdict::Clean,
        (false, true, true) => {
            Verdict::TornTail { segment, offset, lsn, batches: facts.recognized }
        }
        (false, true, false) | (true, true, _) => damaged(),
        // The next file exists, so the records were damaged, not lost.
        (true, false, _) if facts.suspect.is_some() => damaged(),
        (true, false, _) => {
            Verdict::LostDurable { range: lsn..facts.evidence_lsn, segment, offset }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_complete() {
        for evidence in [1, 10, 11] {
            for recognized in [0, 1, 3] {
                for farthest_bytes in [0, 100, 101] {
                    let facts = TailFacts {
                        segment: 1,
                        offset: 4096,
                        lsn: Lsn::new(10),
                        fault: Some(Fault::Body),
                        suspect: None,
                        evidence_lsn: Lsn::new(evidence),
                        recognized,
                        farthest_bytes,
                        inflight_bytes_max: 100,
                    };
                    let verdict = decide(&facts);
                    let torn = matches!(verdict, Verdict::TornTail { .. });
                    let above = evidence > 10;
                    let far = farthest_bytes > 100;
                    assert_eq!(torn, recognized > 0 && !above && !far, "{facts:?}");
                    let clean = verdict == Verdict::Clean;
                    assert_eq!(clean, recognized == 0 && !above, "{facts:?}");
                    let lost = matches!(verdict, Verdict::LostDurable { .. });
                    assert_eq!(lost, recognized == 0 && above, "{facts:?}");
                }
            }
        }
    }
}
