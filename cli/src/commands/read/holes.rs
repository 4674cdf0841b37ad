//! Warns if a read of a stream to a fixed end has met holes: offsets whose records an abort or
//! compaction by key has removed. Such a read may lack keys, because the records that replace the
//! removed ones may be beyond its end.

use std::ops::Range;

use cairnlog_replication::StreamInfo;

use crate::completeness::Completeness;
use crate::exit::Failure;

const CONSEQUENCE: &str = "After a compaction, keys can be missing from the result. Read to the \
                           end for the present state, or restore a backup with --to-time for an \
                           earlier one";

/// The offsets that a read has received, including that of the unprinted record at which `--until`
/// ends it.
pub(super) struct ReceivedOffsets {
    /// The first offset that was asked for.
    from: u64,
    /// From the first received record to the end of the last one. `None` before the first.
    span: Option<Range<u64>>,
    records: u64,
}

impl ReceivedOffsets {
    pub(super) fn starting_at(from: u64) -> ReceivedOffsets {
        ReceivedOffsets { from, span: None, records: 0 }
    }

    pub(super) fn add(&mut self, offset: u64) {
        self.span.get_or_insert(offset..offset).end = offset.saturating_add(1);
        self.records += 1;
    }

    /// The offset after the last received record.
    pub(super) fn end(&self) -> u64 {
        self.span.as_ref().map_or(self.from, |span| span.end)
    }

    /// Reports if records before the offset `end` were, or may have been, removed. Calls `describe`
    /// only if the missing offsets are before the first received record or after the last.
    pub(super) fn report_holes(
        &self,
        end: u64,
        describe: impl FnOnce() -> Result<StreamInfo, Failure>,
        completeness: &Completeness,
    ) {
        if !self.lacks_some_of(self.from..end) {
            return;
        }
        if self.span.clone().is_some_and(|span| self.lacks_some_of(span)) {
            completeness.removed(format_args!(
                "an abort or compaction by key has removed records in this range. {CONSEQUENCE}"
            ));
            return;
        }
        // The other offsets may be trimmed, before the period, or beyond the end of the stream.
        let may_have_holes = describe().map_or(true, |info| {
            let Range { start: first, end: next } = info.sequences;
            info.removed_records > 0 && self.lacks_some_of(self.from.max(first)..end.min(next))
        });
        if may_have_holes {
            report_possible_holes(completeness);
        }
    }

    /// Whether fewer records were received than this range has offsets.
    fn lacks_some_of(&self, offsets: Range<u64>) -> bool {
        self.records < offsets.end.saturating_sub(offsets.start)
    }
}

pub(super) fn report_possible_holes(completeness: &Completeness) {
    completeness.removed(format_args!(
        "an abort or compaction by key may have removed records in this range. {CONSEQUENCE}"
    ));
}

/// Whether compaction by key has meanwhile passed the end that the stream had in `before`. It may
/// then have removed records before that end in favor of later ones with the same keys.
pub(super) fn may_be_superseded(before: &StreamInfo, now: &StreamInfo) -> bool {
    now.id == before.id && now.name == before.name && now.cleaned_sequence > before.sequences.end
}
