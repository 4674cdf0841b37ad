//! Mutations of the rules by which a node catches up with a compacted log.

use super::Mutation;

pub(super) const CATCHING_UP: &[Mutation] = &[
    Mutation {
        what: "catching up: compacted batches are sent without a checkpoint",
        edits: &[("protocol/src/gaps.rs", "if outbound.peer_horizon_lsn() >= lsn {", "if true {")],
        test: "all::a_wiped_node_catches_up_through_gaps_and_leads",
    },
    Mutation {
        what: "catching up: compaction waits for a candidate that already leads",
        edits: &[(
            "protocol/src/flows.rs",
            "if matches!(self.role, Role::Follower { leader: Some(_) }) {",
            "if false {",
        )],
        test: "protocol::compaction_waits_for_a_candidate_only_until_it_leads",
    },
    Mutation {
        what: "catching up: the chunks of another checkpoint are resumed",
        edits: &[("protocol/src/partial_checkpoint.rs", "earlier == offered", "true")],
        test: "protocol::only_the_same_checkpoint_is_resumed",
    },
    Mutation {
        what: "catching up: a sender that cannot resume is asked for ever",
        edits: &[("protocol/src/partial_checkpoint.rs", "peer.resume_requests += 1;", "")],
        test: "protocol::a_transfer_starts_over_if_the_sender_does_not_resume",
    },
    Mutation {
        what: "catching up: a checkpoint is offered again without the records after it",
        edits: &[("server/src/driver/snapshot_sender.rs", "open.reader.lsn() < lsn_min", "false")],
        test: "server::a_checkpoint_whose_later_records_are_trimmed",
    },
    Mutation {
        what: "catching up: no flow starts inside a gap",
        edits: &[("server/src/driver/lookup.rs", "if divergence.is_none() &&", "if false &&")],
        test: "all::a_log_that_ends_inside_a_gap_catches_up_and_leads",
    },
    Mutation {
        what: "catching up: the producers are replayed from before the horizon",
        edits: &[(
            "datadir/src/producers/follow.rs",
            "replica.log().first_lsn().max(replica.horizon_lsn())",
            "replica.log().first_lsn()",
        )],
        test: "all::a_wiped_node_catches_up_through_gaps_and_leads",
    },
    Mutation {
        what: "catching up: a forced promotion reports the end of the received records",
        edits: &[(
            "datadir/src/lineage.rs",
            "replica.way_back()?.unwrap_or(replica.log().end_lsn())",
            "replica.log().end_lsn()",
        )],
        test: "all::a_forced_promotion_goes_back_to_before_the_catch_up",
    },
];
