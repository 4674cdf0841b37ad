//! Mutations of appends that leave holes.

use super::Mutation;

/// A restore copies a stream with such appends.
pub(super) const KEYS_COPYING: &[Mutation] = &[
    Mutation {
        what: "keys: a copy does not log its holes",
        edits: &[(
            "streams/append/skipping.rs",
            "self.push_operation(Operation::Remove(remove));",
            "drop(remove);",
        )],
        test: "all::streams::skips::an_append_leaves_holes",
    },
    Mutation {
        what: "keys: the index numbers the records of a copy across holes",
        edits: &[(
            "streams/index/entry.rs",
            "end == Some(pair[1].entry.sequence)",
            "end <= Some(pair[1].entry.sequence)",
        )],
        test: "unit::the_index_counts_no_records_across_a_hole",
    },
];
