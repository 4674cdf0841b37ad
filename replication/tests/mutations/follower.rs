//! Mutations of the rules for which batches a follower accepts.

use super::{CLUSTERS, Mutation};

pub(super) const FOLLOWER: &[Mutation] = &[
    Mutation {
        what: "a stream continues in truncated records",
        edits: &[(
            "server/src/driver/storage/reading.rs",
            "self.flow == flow && at == from && self.reader.is_current()",
            "self.flow == flow && at == from",
        )],
        test: "server::a_stream_notices_a_truncation",
    },
    Mutation {
        what: "a stream of an earlier epoch is accepted",
        edits: &[
            (
                "protocol/src/follower.rs",
                "-> bool { if self.is_fenced_off(promised) { self.send_fenced(from); return false; } if promised.epoch >",
                "-> bool { if promised.epoch == self.promised().epoch && promised != self.promised() { self.send_fenced(from); return false; } if promised.epoch >",
            ),
            (
                "protocol/src/follower.rs",
                "if !inbound.is_flow(from, flow) || inbound.promised() != promised {",
                "if !inbound.is_flow(from, flow) {",
            ),
        ],
        test: "protocol::nothing_of_an_earlier_epoch",
    },
    Mutation {
        what: "a stream continues after a later epoch was promised",
        edits: &[
            (
                "protocol/src/node.rs",
                "        self.stop_leading();\n        self.inbound = None;\n",
                "        self.stop_leading();\n",
            ),
            (
                "protocol/src/follower.rs",
                "if !inbound.is_flow(from, flow) || inbound.promised() != promised {",
                "if !inbound.is_flow(from, flow) {",
            ),
        ],
        test: "protocol::nothing_of_an_earlier_epoch",
    },
    Mutation {
        what: "a leader's commit_lsn is applied to records from another leader",
        edits: &[(
            "protocol/src/follower.rs",
            "let Some(inbound) = &mut self.inbound else { return }; if inbound.sender() == from",
            "if self.inbound.is_none() { self.commit(commit_lsn.max(self.commit_lsn)); } let Some(inbound) = &mut self.inbound else { return }; if inbound.sender() == from",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "records are committed before they arrive",
        edits: &[(
            "protocol/src/inbound.rs",
            "Some(self.commit_lsn.min(self.received_end.lsn))",
            "Some(self.commit_lsn)",
        )],
        test: "protocol::only_continuous_pieces_are_accepted",
    },
    Mutation {
        what: "a refused truncation counts as done",
        edits: &[(
            "protocol/src/follower.rs",
            "if outcome == Outcome::Refused {",
            "if outcome == Outcome::Refused && inbound.start().segment == 0 {",
        )],
        test: "protocol::a_truncation_may_be_refused",
    },
    Mutation {
        what: "a truncation counts for any stream",
        edits: &[(
            "protocol/src/follower.rs",
            "if !inbound.awaits_truncation(number) {",
            "let _ = number;\n        if inbound.is_receiving() {",
        )],
        test: "protocol::truncations_for_older",
    },
];
