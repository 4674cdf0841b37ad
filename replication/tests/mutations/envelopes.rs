//! Mutations of the rules that keep envelopes away from programs and workers that do not know them.

use super::Mutation;

pub(super) const ENVELOPES: &[Mutation] = &[
    Mutation {
        what: "envelopes: an older backup program gets batches that it cannot read",
        edits: &[(
            "server/src/server/copying.rs",
            "if level > level_max {",
            "if false && level > level_max {",
        )],
        test: "all::older_requests_get_bodies_or_a_reason",
    },
    Mutation {
        what: "envelopes: a claim contains a command",
        edits: &[(
            "server/src/node/work/mod.rs",
            "if !is_spanned_marker && envelope.command().is_some() {",
            "if false && envelope.command().is_some() {",
        )],
        test: "all::workers_step_over_commands",
    },
];
