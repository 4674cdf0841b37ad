//! Mutations of the rules for when a node campaigns by itself.

use super::{CLUSTERS, Mutation};

pub(super) const FAILOVER: &[Mutation] = &[
    Mutation {
        what: "a leader pauses its heartbeats without the consent of a follower",
        edits: &[(
            "protocol/src/idle.rs",
            "if !is_confirmed || !is_accepted {",
            "if !is_confirmed {",
        )],
        test: "protocol::a_pause_needs_every_connected_peer",
    },
    Mutation {
        what: "a heartbeat does not end the pause of a follower",
        edits: &[("protocol/src/idle.rs", "has_pause: false }", "has_pause: newest.has_pause }")],
        test: "protocol::the_next_heartbeat_ends_the_pause_of_a_follower",
    },
    Mutation {
        what: "failover: a node that misses the leader alone takes an epoch",
        edits: &[(
            "protocol/src/failover.rs",
            "if !node.can_elect_and_commit(consents.len()) {",
            "if !node.can_elect_and_commit(consents.len() + 1) {",
        )],
        test: "protocol::failover::tests::an_isolated_node_does_not_campaign",
    },
    Mutation {
        what: "failover: nodes that hear the leader count as missing it",
        edits: &[("protocol/src/failover.rs", "misses: true, end }", "misses: _, end }")],
        test: "protocol::failover::tests::an_isolated_node_does_not_campaign",
    },
    Mutation {
        what: "failover: responses of nodes outside the set count",
        edits: &[("protocol/src/failover.rs", "&& node.counts(from)", "&& node.own() != from")],
        test: "protocol::failover::tests::an_isolated_node_does_not_campaign",
    },
    Mutation {
        what: "failover: a node campaigns for another epoch than it was granted",
        edits: &[(
            "protocol/src/failover.rs",
            "self.tasks.push_back(ElectionTask::Campaign(epoch, sets));",
            "self.tasks.push_back(ElectionTask::Campaign(epoch.next(), sets));",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "failover: a response of the register to an earlier request counts",
        edits: &[(
            "protocol/src/failover.rs",
            "if number != response_number {",
            "if number < response_number {",
        )],
        test: "protocol::failover::tests::only_a_granted_epoch_is_used",
    },
    Mutation {
        what: "failover: a candidate gets no time to lead after a vote",
        edits: &[(
            "protocol/src/failover.rs",
            "self.postpone_timeout(now_ms, self.failed_promises);",
            "",
        )],
        test: "protocol::failover::tests::a_candidate_gets_time_to_lead",
    },
    Mutation {
        what: "failover: another node gets no time to lead after it was granted an epoch",
        edits: &[("protocol/src/failover.rs", "self.postpone_timeout(now_ms, 0);", "")],
        test: "protocol::failover::tests::another_grantee_gets_time_to_lead",
    },
    Mutation {
        what: "failover: a node that pauses denies that it misses the leader",
        edits: &[(
            "protocol/src/failover.rs",
            "self.next_attempt_ms = now_ms + pause_ms;",
            "self.next_attempt_ms = now_ms + pause_ms; self.quiet_until_ms = self.quiet_until_ms.max(self.next_attempt_ms);",
        )],
        test: "protocol::failover::tests::a_pausing_node_agrees_to_others",
    },
    Mutation {
        what: "failover: a leader to which no quorum responds does not step down",
        edits: &[(
            "protocol/src/failover.rs",
            "if now_ms >= self.step_down_at_ms(node) => {",
            "if now_ms >= self.step_down_at_ms(node) && false => {",
        )],
        test: "protocol::failover::tests::a_leader_without_a_quorum_steps_down",
    },
    Mutation {
        what: "failover: a leader that no quorum has ever responded to does not step down",
        edits: &[(
            "protocol/src/leader.rs",
            "self.rounds.confirmed_ms().unwrap_or(self.epoch_start_ms)",
            "self.rounds.confirmed_ms().unwrap_or(u64::MAX / 2)",
        )],
        test: "protocol::failover::tests::a_leader_without_a_quorum_steps_down",
    },
    Mutation {
        what: "failover: followers do not wait longer for a leader that stalls",
        edits: &[(
            "protocol/src/failover.rs",
            "lease.lease_ms + self.timeouts.backoff_ms()",
            "lease.lease_ms",
        )],
        test: "protocol::failover::tests::followers_wait_longer_for_a_leader_that_stalls",
    },
    Mutation {
        what: "failover: lost heartbeats slow down the next election",
        edits: &[("protocol/src/timeouts.rs", "if is_next && ", "if ")],
        test: "protocol::failover::tests::lost_heartbeats_cause_no_backoff",
    },
    Mutation {
        what: "members: the set changes before the last change is active",
        edits: &[(
            "protocol/src/failover/leading.rs",
            "if node.led_epoch() == Some(self.active_epoch) {",
            "if node.led_epoch().is_some() {",
        )],
        test: "protocol::failover::tests::a_replaced_directory_becomes_a_member",
    },
    Mutation {
        what: "members: only the newest set votes",
        edits: &[(
            "protocol/src/members.rs",
            "if newest_batch_epoch.is_some_and(|epoch| self.is_superseded(set, epoch)) {",
            "if newest_batch_epoch.is_some_and(|epoch| self.is_superseded(set, epoch)) || set.since != self.members.since {",
        )],
        test: "protocol::election::tests::every_set_must_vote",
    },
    Mutation {
        what: "members: replaced sets do not vote although no later epoch has started",
        edits: &[("protocol/src/members.rs", "&& later.since <= batch_epoch", "")],
        test: "protocol::election::tests::",
    },
    Mutation {
        what: "members: a removed replica gets epochs",
        edits: &[(
            "protocol/src/register.rs",
            "if counts(&granted.sets.members, leader) {",
            "if true {",
        )],
        test: "protocol::register::tests::a_removed_member",
    },
    Mutation {
        what: "members: every connected replica joins the set",
        edits: &[(
            "protocol/src/reconfiguration.rs",
            ".chain(returning_partner)",
            ".chain(returning_partner).chain(self.peers.keys().copied())",
        )],
        test: "protocol::alone::tests::both_replicas_count_again",
    },
    Mutation {
        what: "members: the register forgets sets of epochs that were never active",
        edits: &[("protocol/src/register.rs", "if self.is_active {", "if true {")],
        test: "protocol::register::tests::every_set",
    },
    Mutation {
        what: "members: a leader commits by the set of a later epoch",
        edits: &[(
            "protocol/src/node.rs",
            "Role::Leader(leader) => &leader.members,",
            "Role::Leader(leader) if leader.members.is_empty() => &leader.members,",
        )],
        test: "protocol::election::tests::a_leader_counts_by_its_own_set",
    },
    Mutation {
        what: "members: a lost directory counts again in the next set",
        edits: &[("protocol/src/members.rs", "merged.adopt_losses(older);", "")],
        test: "protocol::members::tests::a_lost_directory",
    },
    Mutation {
        what: "handover: a replica without all of the leader's records is asked to lead",
        edits: &[(
            "protocol/src/handover.rs",
            "acked.lsn >= node.durable.lsn.max(node.commit_lsn)",
            "acked.lsn >= node.commit_lsn",
        )],
        test: "protocol::handover::tests::a_full_leader",
    },
    Mutation {
        what: "handover: a node that handed over accepts a handover at once",
        edits: &[(
            "protocol/src/handover.rs",
            "self.declines_until_ms = now_ms + DECLINES_MS; Some(successor.node)",
            "Some(successor.node)",
        )],
        test: "protocol::handover::tests::a_full_replica_declines",
    },
];
