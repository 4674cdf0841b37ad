//! Decides how much of the last space on a full disk a client's append may use ([`SpaceUse`]).
//!
//! The more an append frees, the more it may use. So many small deletions never use up the space
//! for a large one. The end of a transaction has space of its own.

use super::plan::Plan;
use crate::Lsn;
use crate::log::shared::LogShared;
use crate::streams::operation::Operation;
use crate::streams::operation::transaction::TransactionStep;
use crate::streams::retention::freed::Freed;
use crate::streams::table::StreamTable;
use crate::wal::space_use::SpaceUse;

/// A removal also counts as large if its records, padded to a batch each, would fill this many
/// segments.
const PADDED_SEGMENTS_MIN: u64 = 4;

/// Ranks an append: the higher its `SpaceUse`, the more of a full disk's last space it may take.
pub(super) fn space_use_of(plan: &Plan<'_>, table: &StreamTable, shared: &LogShared) -> SpaceUse {
    let space_use = by_freed_space(plan, table, shared);
    let ends_transaction = |operation: &Operation| {
        matches!(operation, Operation::Transaction { step: TransactionStep::End(_), .. })
    };
    if space_use == SpaceUse::Positions && plan.operations().any(ends_transaction) {
        return SpaceUse::EndsTransaction;
    }
    space_use
}

/// Starts with the rank that the plan has by its kinds of operations. Raises it if they free much,
/// and lowers it if a consumer of the log moves without leaving a segment.
fn by_freed_space(plan: &Plan<'_>, table: &StreamTable, shared: &LogShared) -> SpaceUse {
    let mut space_use = plan.space_use();
    if space_use < SpaceUse::Configures {
        return space_use;
    }
    let mut freed = Freed::default();
    let mut unblocks_retention = false;
    for operation in plan.operations() {
        match operation {
            Operation::Trim { stream, first_sequence, .. } => {
                if let Ok(stream) = table.find(stream) {
                    freed = freed.plus(Freed::by_trim(stream, *first_sequence));
                }
            }
            Operation::Delete { stream, .. } => {
                if let Ok(stream) = table.find(stream) {
                    freed = freed.plus(Freed::by_deletion(stream));
                }
            }
            // A consumer of the whole log keeps the segments from its position on.
            Operation::Commit { consumer, stream: None, next, .. } => {
                let position = table.log_positions().iter().find(|one| *one.name == **consumer);
                let from = position.map(|consumer| consumer.position.next);
                match next {
                    None => unblocks_retention |= from.is_some(),
                    Some(next) if from.is_some_and(|from| leaves_segment(shared, from, *next)) => {}
                    Some(_) => space_use = SpaceUse::Positions,
                }
            }
            Operation::AcceptLoss { .. } => unblocks_retention |= table.first_lost_lsn().is_some(),
            _ => {}
        }
    }

    let config = &shared.config;
    // A small disk is full before its log has half a segment of the full length.
    let large_bytes = (config.segment_bytes / 2).min(shared.reads.segment_file_bytes() / 4);
    let frees_much = freed.bytes >= large_bytes.max(1)
        || freed.padded_bytes(config.block_bytes) >= PADDED_SEGMENTS_MIN * config.segment_bytes;
    if frees_much || unblocks_retention { space_use.max(SpaceUse::Frees) } else { space_use }
}

/// Whether a consumer of the log stops holding a segment when it moves between these LSNs.
fn leaves_segment(shared: &LogShared, from: u64, to: u64) -> bool {
    let segment =
        shared.reads.segments().find(Lsn::new(from)).or_else(|| shared.reads.segments().first());
    segment.is_some_and(|one| one.is_sealed() && one.extent().end_lsn.get() <= to)
}
