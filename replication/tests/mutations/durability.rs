//! Mutations of what must be durable before a message is sent.

use super::{CLUSTERS, Mutation};

pub(super) const DURABILITY: &[Mutation] = &[
    Mutation {
        what: "the digest of an object is that of its compressed bytes",
        edits: &[(
            "backup/src/copy/batches.rs",
            "object.with_content(&content, horizon_lsn);",
            "object.with_content(&compression.apply(content.clone()), horizon_lsn);",
        )],
        test: "all::backup::a_backup_may_have_both_kinds_of_objects",
    },
    Mutation {
        what: "a batch is acknowledged before it is durable",
        edits: &[
            (
                "protocol/src/follower.rs",
                "            self.act(Action::Run(Operation::Append(bytes)));\n",
                "            self.act(Action::Run(Operation::Append(bytes)));\n            self.send(from, Message::Ack { flow, durable: end });\n",
            ),
            (
                "protocol/src/node.rs",
                "self.send(sender, Message::Ack { flow, durable: acked });",
                "let _ = (sender, flow);",
            ),
        ],
        test: CLUSTERS,
    },
    Mutation {
        what: "nothing is retained for a replica that has not connected yet",
        edits: &[(
            "protocol/src/leader.rs",
            "self.needed_by(node).unwrap_or(SegmentOffset::START);",
            "self.needed_by(node).unwrap_or((u64::MAX, 0).into());",
        )],
        test: "protocol::what_a_follower_needs",
    },
    Mutation {
        what: "nothing is retained for a disconnected replica",
        edits: &[(
            "protocol/src/leader.rs",
            ".then_some(history.acked)",
            ".then_some((u64::MAX, 0).into())",
        )],
        test: "protocol::what_a_follower_needs",
    },
    Mutation {
        what: "a snapshot is installed before its checkpoint is complete",
        edits: &[(
            "protocol/src/snapshot_install.rs",
            "if incoming.offset < incoming.state_bytes {",
            "if incoming.offset < 1 {",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a replica is ready before its snapshot is installed",
        edits: &[(
            "protocol/src/snapshot_install.rs",
            "inbound.start_installing(number);",
            "inbound.start_installing(number); inbound.start_receiving(); let (from, flow) = (inbound.sender(), inbound.flow()); self.send(from, Message::Ready { flow });",
        )],
        test: "protocol::a_log_starts_anew",
    },
    Mutation {
        what: "a snapshot is installed although the leader has the records",
        edits: &[(
            "protocol/src/snapshot_install.rs",
            "if lookup.at >= SegmentOffset::of(&offer.beginning.at) {",
            "if false {",
        )],
        test: "protocol::a_checkpoint_is_offered_only",
    },
    Mutation {
        what: "a snapshot is accepted from any node",
        edits: &[(
            "protocol/src/snapshot_install.rs",
            "if !self.accepts_flow(from, promised) {",
            "if false {",
        )],
        test: "protocol::only_the_promised_leader",
    },
    Mutation {
        what: "installing a snapshot drops records that may have diverged",
        edits: &[(
            "protocol/src/snapshot_install.rs",
            "Some(summary) if summary.promised == promised =>",
            "Some(summary) =>",
        )],
        test: "protocol::without_a_common_epoch",
    },
    Mutation {
        what: "a snapshot is installed with an older checkpoint",
        edits: &[(
            "server/src/driver/storage.rs",
            "if state_lsn < beginning.at.lsn.max(self.replica.horizon_lsn())",
            "let state_lsn = beginning.at.lsn; if false",
        )],
        test: "server::a_checkpoint_before_the_start_of_the_log_is_not_offered",
    },
    Mutation {
        what: "a replica keeps the segment header of another leader",
        edits: &[(
            "server/src/driver/lookup.rs",
            "replica.before_segment_header(divergence)",
            "divergence",
        )],
        test: "server::a_flow_starts_before_a_segment_header",
    },
    Mutation {
        what: "a follower is asked to truncate the segment header of its leader",
        edits: &[(
            "server/src/driver/lookup.rs",
            "if divergence.epoch == replica.epoch() {",
            "if false {",
        )],
        test: "server::a_flow_starts_before_a_segment_header",
    },
    Mutation {
        what: "a written record counts as durable before it is synced",
        edits: &[(
            "server/src/driver/storage/operations.rs",
            "match self.replica.append_raw(bytes) { Ok(()) => Ok(Done::Durable(self.replica.durable_place())),",
            "match self.replica.submit_raw(bytes) { Ok(_) => Ok(Done::Durable(self.replica.end_place())),",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a summary contains records that are not synced",
        edits: &[(
            "server/src/driver/storage.rs",
            "        let end = self.replica.durable_place();\n",
            "        let end = self.replica.end_place();\n",
        )],
        test: "server::a_summary_ends_with_the_durable_records",
    },
    Mutation {
        what: "a vote is sent before the promise is durable",
        edits: &[(
            "protocol/src/node.rs",
            "self.start_promise(promise, PromiseReason::Vote { candidate: from, leader_lease });",
            "self.start_promise(promise, PromiseReason::Vote { candidate: from, leader_lease }); self.send(from, Message::Vote { promised: promise, summary: own_summary.clone(), leader_lease });",
        )],
        test: "protocol::a_vote_follows",
    },
    Mutation {
        what: "a repeated vote is sent before the promise is durable",
        edits: &[(
            "protocol/src/node.rs",
            "if promise == self.promised {",
            "if promise == self.promised() {",
        )],
        test: "protocol::a_vote_follows",
    },
    Mutation {
        what: "a promise is not written",
        edits: &[(
            "server/src/driver/storage/operations.rs",
            "Operation::Promise(promise) => match self.promise(promise) {",
            "Operation::Promise(promise) => match if promise.leader.incarnation == self.replica.identity().incarnation { self.replica.promise(promise) } else { self.replica.follow(); self.replica.log().sync()?; Ok(()) } {",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "a replica is ready before its log is truncated",
        edits: &[(
            "protocol/src/follower.rs",
            "self.inbound = Some(Inbound::new(from, flow, promised, at, number));",
            "let mut inbound = Inbound::new(from, flow, promised, at, number); inbound.start_receiving(); self.inbound = Some(inbound); self.send(from, Message::Ready { flow });",
        )],
        test: "protocol::a_stream_starts_after",
    },
    Mutation {
        what: "a replica is ready although its truncation was refused",
        edits: &[(
            "server/src/driver/storage/operations.rs",
            "self.truncate(at).or_else(|error| self.refuse_unless_fatal(error))?;",
            "self.truncate(at).or_else(|error| self.refuse_unless_fatal(error).map(|_| Outcome::Completed))?;",
        )],
        test: "server::committed_records_are_not_truncated",
    },
    Mutation {
        what: "a heartbeat gets a response before the promise to the leader is durable",
        edits: &[(
            "protocol/src/follower.rs",
            "if self.settled_promise().is_some() { self.send(from, Message::Heard",
            "if self.leader().is_some() { self.send(from, Message::Heard",
        )],
        test: "protocol::lease::tests::heartbeats_get_responses_after",
    },
];
