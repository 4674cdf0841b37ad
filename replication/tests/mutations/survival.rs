//! Mutations of the calculation of which failures a log survives.

use super::Mutation;

const KILLS: &str = "server::a_node_may_fail_when_the_status_says_so";

pub(super) const SURVIVAL: &[Mutation] = &[
    Mutation {
        what: "survival: the log is always healthy",
        edits: &[(
            "server/src/survival.rs",
            "if failed.contains(&self.voters.leader) {",
            "if failed.len() == 1 { Some(400) } else if failed.contains(&self.voters.leader) {",
        )],
        test: KILLS,
    },
    Mutation {
        what: "survival: a follower catches up at once",
        edits: &[(
            "server/src/driver/status_source/voting.rs",
            "Some(drain_ms) => VoterState::Counts { drain_ms },",
            "Some(_) => VoterState::Counts { drain_ms: 0 },",
        )],
        test: KILLS,
    },
];
