//! Mutations of the rules that keep envelopes away from programs and workers that do not know them.

use super::Mutation;

pub(super) const ENVELOPES: &[Mutation] = &[
    Mutation {
        what: "envelopes: the level rises although a node is missing",
        edits: &[(
            "server/src/node/streams.rs",
            "self.require_version(version, None, feature)?;",
            "let _ = self.require_version(version, None, feature);",
        )],
        test: "all::the_level_waits_for_every_node",
    },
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
        what: "envelopes: the spare manifest keeps its format",
        edits: &[("backup/src/copy.rs", "self.save_manifest_copy()?;", "")],
        test: "all::both_manifests_are_raised_before_the_first_envelope",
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
