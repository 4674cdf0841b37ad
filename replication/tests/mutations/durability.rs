//! Mutations of what must be durable before a message is sent.

use super::{CLUSTERS, Mutation};

pub(super) const DURABILITY: &[Mutation] = &[
    Mutation {
        what: "the digest of an object is that of its compressed bytes",
        edits: &[(
            "backup/copy/batches.rs",
            "let digest = digest(&content);",
            "let digest = digest(&compression.apply(content.clone()));",
        )],
        test: "all::backup::a_backup_may_have_both_kinds_of_objects",
    },
    Mutation {
        what: "a batch is acknowledged before it is durable",
        edits: &[
            (
                "protocol/follower.rs",
                "            self.act(Action::Run(Operation::Append(bytes)));\n",
                "            self.act(Action::Run(Operation::Append(bytes)));\n            self.send(from, Message::Ack { stream, durable: end });\n",
            ),
            (
                "protocol/node.rs",
                "            self.send(to, Message::Ack { stream, durable: acked });\n",
                "            let _ = (to, stream);\n",
            ),
        ],
        test: CLUSTERS,
    },
    Mutation {
        what: "nothing is retained for a replica that has not connected yet",
        edits: &[(
            "protocol/leader.rs",
            "others.map(|node| self.needed_by(*node).unwrap_or((0, 0)).0).min()",
            "others.filter_map(|node| self.needed_by(*node)).map(|at| at.0).min()",
        )],
        test: "unit::what_a_follower_needs",
    },
    Mutation {
        what: "nothing is retained for a disconnected replica",
        edits: &[(
            "protocol/leader.rs",
            ".or_else(|| before.map(|shown| shown.acked))",
            ".or_else(|| before.map(|_| (u64::MAX, 0)))",
        )],
        test: "unit::what_a_follower_needs",
    },
    Mutation {
        what: "a snapshot is installed before its checkpoint is complete",
        edits: &[(
            "protocol/snapshot_install.rs",
            "        if offset < offer.state_bytes {",
            "        if offset < 1 {",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a replica is ready before its snapshot is installed",
        edits: &[(
            "protocol/snapshot_install.rs",
            "            inbound.begin(next_number);\n",
            "            inbound.begin(next_number);\n            inbound.handle_cut();\n            self.send(from, Message::Ready { stream });\n",
        )],
        test: "unit::a_log_starts_anew",
    },
    Mutation {
        what: "a snapshot is installed although the leader has the records",
        edits: &[(
            "protocol/snapshot_install.rs",
            "offer.filter(|offer| lookup.at < position(&offer.beginning.at))",
            "offer.filter(|_| lookup.at < (u64::MAX, 0))",
        )],
        test: "unit::a_checkpoint_is_offered_only",
    },
    Mutation {
        what: "a snapshot is accepted from any node",
        edits: &[(
            "protocol/snapshot_install.rs",
            "if !self.accepts_stream(from, promised) {",
            "if false {",
        )],
        test: "unit::only_the_promised_leader",
    },
    Mutation {
        what: "installing a snapshot drops records that may have diverged",
        edits: &[(
            "protocol/snapshot_install.rs",
            "let theirs = theirs.filter(|theirs| theirs.promised == promised);",
            "",
        )],
        test: "unit::without_a_common_epoch",
    },
    Mutation {
        what: "a snapshot is installed with an older checkpoint",
        edits: &[(
            "driver/storage.rs",
            "let is_behind = state_lsn >= beginning.at.lsn && state_bytes <= STATE_BYTES_MAX;",
            "let (state_lsn, is_behind) = (beginning.at.lsn, true);",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a written record counts as durable before it is synced",
        edits: &[(
            "driver/storage.rs",
            "match self.replica.append_raw(&bytes) {\n                Ok(()) => Ok(Done::Durable(self.replica.durable_place())),",
            "match self.replica.submit_raw(&bytes) {\n                Ok(_) => Ok(Done::Durable(self.replica.end_place())),",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a summary contains records that are not synced",
        edits: &[(
            "driver/storage.rs",
            "        let end = self.replica.durable_place();\n",
            "        let end = self.replica.end_place();\n",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a vote is sent before the promise is durable",
        edits: &[(
            "protocol/node.rs",
            "            self.start_promise(promise, PromiseReason::Asked(from, heard));\n",
            "            self.start_promise(promise, PromiseReason::Asked(from, heard));\n            self.send(from, Message::Vote { promised: promise, summary: mine.clone(), heard });\n",
        )],
        test: "unit::a_vote_follows",
    },
    Mutation {
        what: "a repeated vote is sent before the promise is durable",
        edits: &[(
            "protocol/node.rs",
            "        if promise == self.promised {\n",
            "        if promise == newest {\n",
        )],
        test: "unit::a_vote_follows",
    },
    Mutation {
        what: "a promise is not written",
        edits: &[(
            "driver/storage.rs",
            "Operation::Promise(promise) => match self.promise(promise) {",
            "Operation::Promise(promise) => match if promise.leader.incarnation == self.replica.identity().incarnation { self.replica.promise(promise) } else { self.replica.follow(); self.replica.log().sync()?; Ok(()) } {",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a replica is ready before its log is truncated",
        edits: &[(
            "protocol/follower.rs",
            "        self.inbound = Some(Inbound::new((from, stream), promised, at, number));\n",
            "        let mut inbound = Inbound::new((from, stream), promised, at, number);\n        inbound.handle_cut();\n        self.inbound = Some(inbound);\n        self.send(from, Message::Ready { stream });\n",
        )],
        test: "unit::a_stream_starts_after",
    },
    Mutation {
        what: "a replica is ready although its truncation was refused",
        edits: &[(
            "driver/storage.rs",
            ".map(|()| Done::Cut(number, false)),\n            },\n            Operation::TakeState",
            ".map(|()| Done::Cut(number, true)),\n            },\n            Operation::TakeState",
        )],
        test: "unit::committed_records_are_not_truncated",
    },
    Mutation {
        what: "a heartbeat is answered before the promise to the leader is durable",
        edits: &[(
            "protocol/follower.rs",
            "if self.promising.is_none() { self.send(from, Message::Heard",
            "if self.leader().is_some() { self.send(from, Message::Heard",
        )],
        test: "unit::lease::tests::heartbeats_are_answered_after",
    },
];
