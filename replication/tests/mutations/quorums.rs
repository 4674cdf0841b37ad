//! Mutations of the rules for which votes and acknowledgements count.

use super::{CLUSTERS, Mutation};

pub(super) const QUORUMS: &[Mutation] = &[
    Mutation {
        what: "a commit quorum has one replica too few",
        edits: &[(
            "protocol/src/quorum.rs",
            "commit_quorum(durable.len()) - 1",
            "commit_quorum(durable.len()) - 2",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a batch of an earlier epoch commits itself",
        edits: &[(
            "protocol/src/quorum.rs",
            "(quorum_position.epoch == own_epoch).then_some(quorum_position)",
            "{ let _ = own_epoch; Some(quorum_position) }",
        )],
        test: "protocol::a_commit_needs",
    },
    Mutation {
        what: "a replica with lost records campaigns",
        edits: &[("protocol/src/election.rs", " && self.data_loss.is_none()\n", "\n")],
        test: "protocol::data_loss_",
    },
    Mutation {
        what: "a replica with lost records counts",
        edits: &[(
            "protocol/src/peer.rs",
            "self.suspicion.is_none() && summary.missing.is_none()",
            "self.suspicion.is_none()",
        )],
        test: "protocol::data_loss_",
    },
    Mutation {
        what: "a replica with lost records counts again before it has the leader's records",
        edits: &[(
            "protocol/src/data_loss.rs",
            ">= SegmentOffset::of(&leader_summary.end).max(acked)",
            ">= acked",
        )],
        test: "protocol::data_loss_ends",
    },
    Mutation {
        what: "a replica with lost records counts again without the records that it acknowledged",
        edits: &[(
            "protocol/src/data_loss.rs",
            ">= SegmentOffset::of(&leader_summary.end).max(acked)",
            ">= { let _ = acked; SegmentOffset::of(&leader_summary.end) }",
        )],
        test: "protocol::data_loss_ends",
    },
    Mutation {
        what: "the vote of an unknown directory counts",
        edits: &[
            (
                "protocol/src/election.rs",
                "if !counts || !is_intact {",
                "if { let _ = counts; !is_intact } {",
            ),
            (
                "protocol/src/members.rs",
                "set.counts(*node, *incarnation)",
                "{ let _ = incarnation; set.directories.contains_key(node) }",
            ),
        ],
        test: "protocol::only_votes_of_members_count",
    },
    Mutation {
        what: "an unknown directory votes",
        edits: &[(
            "protocol/src/node.rs",
            "        if !self.is_member() {\n            // A",
            "        if false {\n            // A",
        )],
        test: "protocol::an_unknown_directory_does_not_vote",
    },
    Mutation {
        what: "the acknowledgement of an unknown directory counts",
        edits: &[("protocol/src/leader.rs", "if !self.counts(node) { return None; }", "")],
        test: "protocol::only_acks_of_members",
    },
    Mutation {
        what: "a directory restored from an older copy counts",
        edits: &[(
            "protocol/src/rollback_detection.rs",
            "&& summary.promised.epoch == self.acked_epoch",
            "&& summary.promised.epoch < self.acked_epoch",
        )],
        test: "protocol::k6_",
    },
    Mutation {
        what: "a directory that may be an older copy counts",
        edits: &[(
            "protocol/src/peer.rs",
            "self.suspicion.is_none() && summary.missing.is_none()",
            "summary.missing.is_none()",
        )],
        test: "protocol::k6_",
    },
    Mutation {
        what: "other nodes do not learn of a directory restored from an older copy",
        edits: &[(
            "protocol/src/rollback_detection.rs",
            "            self.broadcast_summary(own_summary);",
            "            let _ = own_summary;",
        )],
        test: "protocol::k6_",
    },
    Mutation {
        what: "an outdated message is taken for a loss",
        edits: &[(
            "protocol/src/rollback_detection.rs",
            "self.suspect_rollback(from, history);",
            "let _ = history; self.mark_lost(from);",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "an acknowledgement of a diverged log counts",
        edits: &[(
            "protocol/src/outbound.rs",
            "position(|piece| piece.end == durable)",
            "position(|piece| (piece.end.segment, piece.end.offset) == (durable.segment, durable.offset))",
        )],
        test: "protocol::only_sent_positions_are_acked",
    },
    Mutation {
        what: "a stream counts before the follower is ready",
        edits: &[(
            "protocol/src/outbound.rs",
            "self.is_ready.then_some(self.acked)",
            "Some(self.acked)",
        )],
        test: "protocol::only_sent_positions_are_acked",
    },
    Mutation {
        what: "a follower that refuses batches gets the whole window again",
        edits: &[("protocol/src/flows.rs", "outbound.shrink_window();", "")],
        test: "protocol::a_refusing_follower_gets_a_small_window",
    },
];
