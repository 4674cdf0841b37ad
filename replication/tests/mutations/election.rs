//! Mutations of how a candidate becomes leader, and how a leader steps down.

use super::{CLUSTERS, Mutation};

pub(super) const ELECTION: &[Mutation] = &[
    Mutation {
        what: "a vote quorum has one replica too few",
        edits: &[("protocol/src/quorum.rs", "n - n / 2", "n - commit_quorum(n)")],
        test: CLUSTERS,
    },
    Mutation {
        what: "logs are compared by their length",
        edits: &[(
            "protocol/src/divergence.rs",
            "Rank { epoch: self.end.epoch,",
            "Rank { epoch: Epoch::NONE,",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a candidate does not fetch missing records",
        edits: &[(
            "protocol/src/election.rs",
            "if best_summary.rank() <= own_summary.rank() {",
            "if best_summary.rank() <= own_summary.rank() || true {",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "an epoch starts after the first fetched batch",
        edits: &[(
            "protocol/src/election.rs",
            "Step::Fetching { end, .. } if end == durable)",
            "Step::Fetching { end, .. } if end != LogPosition::START)",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a candidate leads with a snapshot and without the records behind it",
        edits: &[(
            "protocol/src/election.rs",
            "Step::Fetching { end, .. } if end == durable)",
            "Step::Fetching { end, .. } if end == durable || self.inbound.as_ref().is_some_and(|inbound| inbound.starts_with_checkpoint()))",
        )],
        test: "protocol::a_candidate_installs",
    },
    Mutation {
        what: "a candidate accepts a snapshot from any node",
        edits: &[(
            "protocol/src/follower.rs",
            "Role::Candidate(candidate) => candidate.fetches_from(from),",
            "Role::Candidate(candidate) => candidate.fetches_from(from) || true,",
        )],
        test: "protocol::a_candidate_installs",
    },
    Mutation {
        what: "an epoch is resumed after a restart",
        edits: &[
            (
                "protocol/src/election.rs",
                "self.max_known_epoch.max(self.promised().epoch).next()",
                "let own = self.promised(); let resumes = own.leader.node == self.settings.node.get() && own.leader != self.settings.leader; if resumes { own.epoch } else { self.max_known_epoch.max(own.epoch).next() }",
            ),
            (
                "protocol/src/node.rs",
                "assert!(promise.epoch > self.promised().epoch, \"NODE-1: promises increase\");",
                "",
            ),
        ],
        test: "protocol::a_restarted_node_uses",
    },
    Mutation {
        what: "an epoch is promised to two nodes",
        edits: &[
            (
                "protocol/src/node.rs",
                "} else if promise.epoch > self.promised().epoch {",
                "} else if promise.epoch >= self.promised().epoch {",
            ),
            (
                "protocol/src/node.rs",
                "assert!(promise.epoch > self.promised().epoch, \"NODE-1: promises increase\");",
                "",
            ),
        ],
        test: "protocol::an_epoch_is_promised_once",
    },
    Mutation {
        what: "a leader continues after it has learned of a later epoch",
        edits: &[(
            "protocol/src/node.rs",
            "        if promised.epoch > own.epoch {\n            self.stop_leading();",
            "        if promised.epoch > own.epoch && !self.leads() {\n            self.stop_leading();",
        )],
        test: "protocol::a_leader_stops_for_a_later_epoch",
    },
    Mutation {
        what: "a lease never ends",
        edits: &[(
            "protocol/src/lease.rs",
            "} leader.rounds.confirmed_ms()",
            "} leader.rounds.confirmed_ms().map(|_| now_ms)",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a lease starts before a batch of its epoch is committed",
        edits: &[("protocol/src/lease.rs", "if !leader.has_committed() { return None; }", "")],
        test: "protocol::a_lease_starts_when",
    },
    Mutation {
        what: "a voter does not report the old leader's lease",
        edits: &[(
            "protocol/src/node.rs",
            "            let leader_lease = self.remaining_lease(now_ms);\n",
            "            let leader_lease = None;\n",
        )],
        test: "protocol::a_vote_reports",
    },
    Mutation {
        what: "a candidate does not wait for the old leader's lease",
        edits: &[(
            "protocol/src/election.rs",
            "if candidate.leases_end_ms() != LEASE_RELEASED {",
            "if false {",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a restarted replica assumes that there is no lease",
        edits: &[(
            "protocol/src/node.rs",
            "node.assume_recent_leader(own_summary, now_ms);",
            "let _ = now_ms;",
        )],
        test: "protocol::a_restarted_node_assumes",
    },
    Mutation {
        what: "a lease starts with one response too few",
        edits: &[(
            "protocol/src/lease.rs",
            "commit_quorum(self.set().len()).saturating_sub(1);",
            "commit_quorum(self.set().len()).saturating_sub(1).min(1);",
        )],
        test: "protocol::a_lease_starts_when",
    },
];
