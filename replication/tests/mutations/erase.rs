//! Mutations of `stream erase`.

use super::Mutation;

const NODE: &str = "../../replication/server/src/node/operator/erasure.rs";

pub(super) const ERASE: &[Mutation] = &[
    Mutation {
        what: "erase: a node that is down is left out",
        edits: &[(
            "../../replication/server/src/node/operator/asking.rs",
            "nodes.retain(|node| Some(*node) != config.witness);",
            "nodes.retain(|node| *node != NodeId::new(3).unwrap());",
        )],
        test: "all::a_node_that_is_down_erases_later",
    },
    Mutation {
        what: "erase: copies are deleted without an erasure",
        edits: &[(NODE, "if !self.is_committed_here() {", "if false {")],
        test: "all::copies_stay_without_an_erasure",
    },
    Mutation {
        what: "erase: a stream in another log counts as erased",
        edits: &[(
            "commands/erase/servers.rs",
            "if found.first().is_none_or(|first| first.name != stream) {",
            "if found.len() > 1 {",
        )],
        test: "all::a_mistyped_name_erases_nothing",
    },
    Mutation {
        what: "erase: a stream that a branch keeps counts as erased",
        edits: &[(
            "commands/erase/report.rs",
            "&& !self.branches.keys().any(|log| self.is_held_by_branch(*log))",
            "",
        )],
        test: "all::a_branch_is_named_until_it_is_deleted",
    },
    Mutation {
        what: "erase: the next command resumes an erasure that a branch has outlived",
        edits: &[(
            "commands/erase/report.rs",
            ".filter(|(log, _)| !self.is_held_by_branch(**log))",
            "",
        )],
        test: "all::the_next_command_fails_while_a_branch_keeps_records",
    },
    Mutation {
        what: "erase: the next command resumes an erasure that precedes its trims",
        edits: &[("commands/erase/report.rs", "!self.needs_trims(**log)", "true")],
        test: "all::the_printed_trim_completes_an_erasure_that_does_not_fit",
    },
    Mutation {
        what: "erase: a replica appends without its cluster",
        edits: &[(
            "../../replication/datadir/src/lineage.rs",
            "members.directories.len() == 1 && !has_votes",
            "!has_votes",
        )],
        test: "all::a_replica_is_not_erased_without_its_cluster",
    },
];
