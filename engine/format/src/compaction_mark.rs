//! Sets and tests a bit pattern in a log's lineage id, which says that the log compacts by default.
//! The lineage id identifies the history of a log, and is otherwise mostly random.
//!
//! All replicas and backups store the lineage id, so they agree on the mark without a further file
//! or message. Versions before 0.1.6 take the mark for random bits.

/// Bits 32 to 63 of the id. Servers use the lower bits for a pattern of their own.
const MASK: u128 = 0xffff_ffff << 32;
const MARK: u128 = 0xc011_ec75 << 32;

/// `lineage_id` with the mark.
#[must_use]
pub fn with_compaction_mark(lineage_id: u128) -> u128 {
    (lineage_id & !MASK) | MARK
}

/// Whether a lineage id comes from [`with_compaction_mark`].
#[must_use]
pub fn has_compaction_mark(lineage_id: u128) -> bool {
    lineage_id & MASK == MARK
}
