//! Simpler designs of the new group protocol, each of which lets two members read one partition,
//! or stops its move.

use super::mutation::Mutation;

const GROUP: &str = "coordinator/consumer/group.rs";
const HEARTBEAT: &str = "coordinator/consumer/heartbeat.rs";

pub(super) const CONSUMER_GROUPS: &[Mutation] = &[
    Mutation {
        what: "consumer groups: an offered partition is revoked",
        edits: &[(
            GROUP,
            "Stage::Offered => !member.subscription.has(&partition.topic),",
            "Stage::Offered => !member.target.contains(partition),",
        )],
        test: "unit::a_list_that_lags_frees_nothing",
    },
    Mutation {
        what: "consumer groups: an acknowledgement is not stored",
        edits: &[(HEARTBEAT, "if has_taken {", "if has_taken && false {")],
        test: "unit::an_acknowledgement_survives_a_failover",
    },
    Mutation {
        what: "consumer groups: an old list counts",
        edits: &[(HEARTBEAT, "if request.epoch < holding.since() {", "if request.epoch < 0 {")],
        test: "unit::a_delayed_request_frees_nothing",
    },
    Mutation {
        what: "consumer groups: a join frees the partitions of its member",
        edits: &[(
            HEARTBEAT,
            "let epoch = self.give_next_epoch(id, context);",
            "self.release(id, |_, _| true); let epoch = self.give_next_epoch(id, context);",
        )],
        test: "unit::a_delayed_request_frees_nothing",
    },
    Mutation {
        what: "consumer groups: each group begins with the same epoch",
        edits: &[(GROUP, "context.random % choices", "context.random % choices.min(1)")],
        test: "unit::an_epoch_does_not_return",
    },
    Mutation {
        what: "consumer groups: a conversion forgets a cooperative revocation",
        edits: &[(
            "coordinator/consumer/migration.rs",
            "for partition in owned {",
            "for partition in owned.into_iter().take(0) {",
        )],
        test: "unit::a_conversion_waits_for_a_cooperative_revocation",
    },
];
