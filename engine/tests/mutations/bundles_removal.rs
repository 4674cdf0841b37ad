//! Mutations of the removal of records from bundles, in what calls the compactor of batches.

use super::Mutation;

pub(super) const BUNDLES_REMOVAL: &[Mutation] = &[
    Mutation {
        what: "bundles, removal: an erasure that does not fit counts as done",
        edits: &[("streams/compaction/mod.rs", "if !round.unremoved.is_empty() {", "if false {")],
        test: "all::horizon::bundles::an_erasure_that_does_not_fit_names",
    },
    Mutation {
        what: "bundles, removal: the trims leave out branches",
        edits: &[(
            "streams/compaction/trims.rs",
            "bundles.get(&extent.stream_id)",
            "bundles.get(&stream.id)",
        )],
        test: "all::horizon::bundles::an_erasure_that_does_not_fit_names",
    },
    Mutation {
        what: "bundles, removal: an erasure that does not fit is repeated",
        edits: &[(
            "streams/compaction/mod.rs",
            "work.history.needed_trims = Some(wait.clone());",
            "",
        )],
        test: "all::horizon::bundles::an_erasure_that_does_not_fit_is_not_repeated",
    },
    Mutation {
        what: "bundles, removal: a resumed erasure forgets a bundle",
        edits: &[("streams/compaction/planning.rs", "if first_segment > 0 {", "if false {")],
        test: "all::horizon::rounds::a_resumed_erasure_remembers",
    },
    Mutation {
        what: "bundles, removal: a segment that is not rewritten hides its bundle",
        edits: &[("streams/compaction/round.rs", "self.unremoved.extend(estimate.unremoved);", "")],
        test: "all::horizon::rounds::a_resumed_erasure_remembers",
    },
    Mutation {
        what: "bundles, removal: a repair brings erased records back",
        edits: &[(
            "replica/segment_repair/compacted.rs",
            "let is_covered = self",
            "let is_covered = false && self",
        )],
        test: "all::segment_repair::bundles::a_repair_refuses",
    },
    Mutation {
        what: "bundles, removal: live records are compared with compressed bytes",
        edits: &[(
            "streams/shared/expanded_bytes.rs",
            "if !self.may_have_bundles() {",
            "if true {",
        )],
        test: "all::horizon::rounds::a_round_starts_when_an_eighth_of_the_bundles",
    },
];
