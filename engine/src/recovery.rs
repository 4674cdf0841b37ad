//! Recovery: restores a log after a crash so that it accepts appends, and returns a verdict.
//!
//! Terms of this module:
//!  - A segment file is *started* once a header or a batch has been written to it. Files after the
//!    last segment of the log are *unused*.
//!  - The chain is the sequence of valid batches. A header beyond its end is *recognized* if it
//!    is valid, and its log id, segment and offset match where it was found.
//!  - *Leftovers* are blocks after the end of the log that start with a header of this log. Those
//!    that an unfinished truncation has already discarded are void.
//!
//! This file holds the decision table ([`decide`], DURABILITY.md), which yields the verdict.
//! `recovery::examine` reads the directory, and `recovery::cut` removes what follows the end of the
//! log. `log::open` calls them in this order.
//!
//! Invariants
//!  RECOVERY-1. A tail counts as torn only if it lies after all evidence of durability, and within
//!      `inflight_bytes_max`. Asserted in `verdict_of`. Test: `the_table_is_complete`.
//!  RECOVERY-2. A log counts as clean or torn only if it has every record that is known to have
//!      been durable. Asserted in `verdict_of`. Test: `the_table_is_complete`.
//!  RECOVERY-3. Nothing is changed before the verdict, or after the verdict `Damaged` or
//!      `LostDurable`. The exception is a replica that may discard the damage: it records a cut
//!      (`log::damage`), and examines the directory again. Asserted in `finish_cut` and
//!      `renew_tail`.
//!  RECOVERY-4. If recovery crashes at any step, the next recovery has the same outcome. This
//!      spans two processes, so it cannot be asserted. Test: `crash_during_recovery`.
//!
//! The content of a file never makes an assertion of this module or its children fail. Each
//! assertion repeats a check that the code has already made, and that earlier check reports bad
//! bytes as damage.

mod cut;
mod examine;
mod observe;
mod renew;

pub(crate) use cut::{Zeroing, finish_cut, lower_watermark, read_back, sync_tail};
pub(crate) use examine::{
    Examination, evidence, examine, read_header, read_trailer, segment_files,
};
pub(crate) use observe::{
    ATTEMPTS_MAX, DirectoryState, REFRESH_INTERVAL, observe, observe_idle, open_existing,
    read_superblock,
};
pub(crate) use renew::{OldFile, renew, renew_tail};

use crate::epoch_history::EpochHistory;
use crate::format::Superblock;
use crate::segment::Segment;
use crate::wal::scan::{Chain, LogPosition};
use crate::{Corruption, Fault, Lsn, Verdict};

/// The address of a block in the log. Addresses sort in the order of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BlockAddress {
    segment: u64,
    offset: u64,
}

/// A segment file that should continue the log, but does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RejectedFile {
    segment: u64,
    fault: Fault,
}

/// What is known about the position at which the chain of batches ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TailFacts {
    /// The segment in which the chain ends.
    segment: u64,
    /// The offset after the last valid batch.
    offset: u64,
    /// The LSN after the last valid record.
    lsn: Lsn,
    /// Why the chain ends; `None` when the segment is full.
    fault: Option<Fault>,
    /// The file that should continue the log, if that file seems damaged.
    suspect: Option<RejectedFile>,
    /// Records below this LSN are known to have been durable.
    pub(crate) evidence_lsn: Lsn,
    /// Number of headers of this log that were recognized after the end, in any segment.
    recognized: u64,
    /// Distance from the end to the start of the farthest recognized header, in bytes of the log.
    farthest_bytes: u64,
    /// The writer's limit on bytes that are written but not yet durable.
    inflight_bytes_max: u64,
}

impl TailFacts {
    /// The location of the damage, for the operator: the file that does not continue the log, or
    /// else the end of the chain.
    fn damage(&self) -> Corruption {
        let lsn = self.lsn;
        match self.suspect {
            Some(RejectedFile { segment, fault }) => Corruption { segment, offset: 0, lsn, fault },
            None => {
                let fault = self.fault.unwrap_or(Fault::Chain);
                Corruption { segment: self.segment, offset: self.offset, lsn, fault }
            }
        }
    }
}

/// The result of [`examine`].
#[derive(Debug, Default)]
pub(crate) struct Examined {
    /// The segments of the log, oldest first.
    pub(crate) segments: Vec<Segment>,
    /// The epochs that start in these segments, and the one in which the first segment starts.
    pub(crate) epochs: EpochHistory,
    /// The end of the chain of batches, which the next batch must continue.
    pub(crate) end: Chain,
    /// If the log ends in records that a repair marked as lost: the position before them.
    pub(crate) before_loss: Option<LogPosition>,
    /// Definite corruption, which makes the verdict `Damaged` without consulting the decision
    /// table.
    pub(crate) corruption: Option<Corruption>,
    /// The highest `durable_lsn` in any scanned batch, or the end of the last sealed segment if
    /// that is higher.
    pub(crate) newest_durable_lsn: Lsn,
    /// The facts about the end, for the decision table.
    pub(crate) facts: TailFacts,
    /// Blocks after the end that a cut has to zero. A batch or header of this log starts in each,
    /// possibly one that an earlier cut made void.
    leftovers: Vec<BlockAddress>,
    /// Unreadable blocks after the end: in an unused segment, in `leftovers`, or after an
    /// unfinished cut.
    unreadable: Vec<BlockAddress>,
    /// Whether a replica would discard data only because a block was unreadable, although a later
    /// read of that block may succeed.
    pub(crate) is_in_doubt: bool,
    /// Segment files older than the oldest segment of the log.
    pub(crate) trimmed: Vec<u64>,
    /// Segment files after the last segment of the log.
    pub(crate) unused: Vec<u64>,
    /// The number of segments taken from the engine's checkpoint without opening their files.
    pub(crate) segments_listed: u64,
    /// The number of segments whose batches were read because they have no valid footer.
    pub(crate) segments_scanned: u64,
    /// The number of valid batches in the scanned segments.
    pub(crate) batches_scanned: u64,
    /// Findings for the operator that do not affect the verdict.
    pub(crate) notes: Vec<String>,
}

impl Examined {
    /// What is known before any segment is read.
    fn new(superblock: &Superblock, evidence_lsn: Lsn) -> Examined {
        let facts = TailFacts {
            segment: superblock.first_segment,
            lsn: superblock.first_lsn,
            evidence_lsn,
            inflight_bytes_max: superblock.inflight_bytes_max,
            ..TailFacts::default()
        };
        Examined { end: Chain::before_first_segment(superblock), facts, ..Examined::default() }
    }

    /// The first block after the end of the log.
    fn end_address(&self) -> BlockAddress {
        BlockAddress { segment: self.end.segment, offset: self.end.offset }
    }

    /// Whether a segment has unreadable blocks after the end of the log.
    pub(crate) fn has_unreadable_blocks(&self, segment: u64) -> bool {
        self.unreadable.iter().any(|block| block.segment == segment)
    }
}

/// The verdict on an examined directory.
pub(crate) fn verdict_of(examined: &Examined) -> Verdict {
    if let Some(corruption) = &examined.corruption {
        return Verdict::Damaged(corruption.clone());
    }
    let facts = &examined.facts;
    let verdict = decide(facts);

    if matches!(verdict, Verdict::TornTail { .. }) {
        assert!(
            facts.evidence_lsn <= facts.lsn && facts.farthest_bytes <= facts.inflight_bytes_max,
            "RECOVERY-1: a torn tail holds only writes that were in flight"
        );
    }
    assert!(
        verdict.is_loss() || facts.evidence_lsn <= facts.lsn,
        "RECOVERY-2: missing durable records are reported"
    );
    verdict
}

/// The decision table, with the labels of DURABILITY.md. Its columns say whether records after the
/// end were durable, whether headers were recognized there, and whether all of these headers are
/// within `inflight_bytes_max` of the end.
///
/// | row | evidence | recognized | within the window | verdict |
/// | --- | --- | --- | --- | --- |
/// | R1 | no  | none | -   | `Clean` |
/// | R2 | no  | some | yes | `TornTail` |
/// | R3 | no  | some | no  | `Damaged` |
/// | R4 | yes | some | any | `Damaged` |
/// | R5 | yes | none | -   | `LostDurable`; `Damaged` if the next file is not a valid segment |
fn decide(facts: &TailFacts) -> Verdict {
    let has_evidence = facts.evidence_lsn > facts.lsn;
    let has_recognized = facts.recognized > 0;
    let is_within_window = facts.farthest_bytes <= facts.inflight_bytes_max;
    let TailFacts { segment, offset, lsn, .. } = *facts;

    match (has_evidence, has_recognized, is_within_window) {
        (false, false, _) => Verdict::Clean,
        (false, true, true) => {
            Verdict::TornTail { segment, offset, lsn, batches: facts.recognized }
        }
        (false, true, false) | (true, true, _) => Verdict::Damaged(facts.damage()),
        // The next file exists, so the records were damaged, not lost.
        (true, false, _) if facts.suspect.is_some() => Verdict::Damaged(facts.damage()),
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
