//! Mutations of how the HTTP APIs treat holes.

use super::Mutation;

pub(super) const KEYS_HTTP: &[Mutation] = &[
    Mutation {
        what: "keys: S2's count counts offsets",
        edits: &[(
            "../http/src/s2/read/once.rs",
            ".with_end_sequence(info.sequences.end)",
            ".with_end_sequence(from + count as u64)",
        )],
        test: "all::limits_of_s2_count_kept_records",
    },
    Mutation {
        what: "keys: a catch-up ends in a hole",
        edits: &[(
            "../http/src/durable/catch_up.rs",
            "streams.sequence_after_next(info, self.start.sequence(), records_max).await?",
            "self.start.sequence() + records_max",
        )],
        test: "all::a_hole_does_not_lift_the_size_limit_of_a_catch_up",
    },
    Mutation {
        what: "keys: an ETag has no revision",
        edits: &[("../http/src/durable/condition.rs", "info.revision != Lsn::NONE", "false")],
        test: "all::a_hole_outdates_caches_but_no_offset_or_condition",
    },
];
