//! Mutations of Kafka's transactions. The engine has those of the planner and the table.

use super::Mutation;

const RESPONSE: &str = "../kafka/src/fetch/response.rs";
const COMMITS: &str = "../kafka/src/groups/commits.rs";
const COORDINATOR: &str = "../kafka/src/coordinator/mod.rs";
const FETCH: &str = "../kafka/src/fetch/mod.rs";
const GROUPS: &str = "../kafka/src/groups/mod.rs";
const MANY: &str = "../../replication/server/src/frontend/many.rs";
const TRANSACTIONS: &str = "../kafka/src/transactions/mod.rs";

const HOLE: &str = "all::a_hole_carries_no_reader_into_an_open_transaction";
const LATE_END: &str = "all::a_late_end_does_not_tear_the_next_transaction";
const NO_MAJORITY: &str = "all::a_commit_without_a_majority_is_neither_reported_nor_refused";
const NEXT_LEADER: &str = "all::the_next_leader_inherits_a_transaction_but_no_late_request";
const STALE_MEMBER: &str = "all::a_stale_member_adds_no_offset";
const ADOPTED: &str = "unit::an_adopted_member_never_commits_in_a_transaction";

pub(super) const TRANSACTIONS_KAFKA: &[Mutation] = &[
    Mutation {
        what: "transactions: an unknown result is a final error",
        edits: &[(
            TRANSACTIONS,
            "_ => return Err(ErrorCode::COORDINATOR_NOT_AVAILABLE),",
            "_ => return Err(ErrorCode::INVALID_TXN_STATE),",
        )],
        test: NO_MAJORITY,
    },
    Mutation {
        what: "transactions: a response does not wait for the quorum",
        edits: &[(
            "../../replication/server/src/frontend/append.rs",
            "ack: Ack::Quorum.into(), sequence: None,",
            "ack: Ack::Local.into(), sequence: None,",
        )],
        test: NO_MAJORITY,
    },
    Mutation {
        what: "transactions: all connections have one number",
        edits: &[(GROUPS, "number: client.connection", "number: first_number")],
        test: LATE_END,
    },
    Mutation {
        what: "transactions: an outdated connection stays open",
        edits: &[(
            "../kafka/src/requests.rs",
            "if response.error_code == ErrorCode::NOT_COORDINATOR {",
            "if false {",
        )],
        test: LATE_END,
    },
    Mutation {
        what: "transactions: a connection from before the term ends a transaction",
        edits: &[(GROUPS, "(term.epoch, term.first_connection)", "(term.epoch, 0)")],
        test: NEXT_LEADER,
    },
    Mutation {
        what: "transactions: two instances get one epoch",
        edits: &[(TRANSACTIONS, "let _guard = groups.lock_id(id).await;", "")],
        test: "all::each_instance_gets_its_own_epoch_and_a_retry_the_same_one",
    },
    Mutation {
        what: "transactions: a stale member adds offsets",
        edits: &[(
            COMMITS,
            "coordinator.handle_transactional_commit(member, &partitions, now)",
            "coordinator.handle_transactional_commit(member, &partitions, now).or(Ok(()))",
        )],
        test: STALE_MEMBER,
    },
    Mutation {
        what: "transactions: offsets are checked like a plain commit",
        edits: &[(
            COMMITS,
            "coordinator.handle_transactional_commit(member, &partitions, now)",
            "coordinator.handle_commit(member, &partitions, now)",
        )],
        test: STALE_MEMBER,
    },
    Mutation {
        what: "transactions: a successor overtakes checked offsets",
        edits: &[(COMMITS, "let _guard = self.lock_group_shared(group).await;", "")],
        test: "all::a_read_of_offsets_waits_for_those_that_are_checked_but_not_stored",
    },
    Mutation {
        what: "transactions: a new end meets the old holes of a replica",
        edits: &[(
            "../../replication/server/src/frontend/route.rs",
            "info.last_lsn.max(info.id).max(info.revision)",
            "info.id",
        )],
        test: "all::a_follower_that_lacks_an_abort_returns_none_of_its_records",
    },
    Mutation {
        what: "transactions: a copy of a topic has a part of an append",
        edits: &[(
            "../../replication/backup/src/history.rs",
            "if header.lost.is_none() && self.end_lsn < header.end_lsn() {",
            "if false {",
        )],
        test: "all::a_copy_of_a_topic_splits_no_step_of_a_transaction",
    },
    Mutation {
        what: "transactions: an adopted member adds offsets",
        edits: &[(
            COORDINATOR,
            "may_be_expelled(sender.member_id) {",
            "may_be_expelled(sender.member_id) && false {",
        )],
        test: "all::a_restored_member_adds_offsets_but_an_adopted_one_does_not",
    },
    Mutation {
        what: "transactions: a pending offset counts as stable",
        edits: &[(
            "../kafka/src/groups/fetching.rs",
            ".any(|consumer| consumer == group)",
            ".any(|_| false)",
        )],
        test: "all::a_pending_offset_is_unstable",
    },
    Mutation {
        what: "transactions: a claim has open records",
        edits: &[(
            "../../replication/server/src/node/work/mod.rs",
            "streams.read_stable(stream, first)?",
            "streams.read(stream, first)?",
        )],
        test: "all::workers_get_only_committed_records",
    },
    Mutation {
        what: "transactions: a Fetch ignores the isolation level",
        edits: &[(FETCH, "request.isolation_level == READ_COMMITTED", "false")],
        test: HOLE,
    },
    Mutation {
        what: "transactions: a hole carries a Fetch past the stable end",
        edits: &[
            (MANY, "if record.sequence >= end {", "if false {"),
            (MANY, "reader.end_before(sequences.end);", "reader.end_before(u64::MAX);"),
        ],
        test: HOLE,
    },
    Mutation {
        what: "transactions: an offset after the stable end is out of range",
        edits: &[(
            FETCH,
            ".filter(|offset| range.contains(offset))",
            ".filter(|offset| range.contains(offset) && *offset <= self.end_in(info))",
        )],
        test: "all::a_fetch_after_the_stable_end_waits_for_the_outcome",
    },
    Mutation {
        what: "transactions: a consumer stays in a hole before the stable end",
        edits: &[(RESPONSE, "partition.step_past(partition.end - 1, 0);", "")],
        test: HOLE,
    },
    Mutation {
        what: "transactions: ListOffsets ignores the isolation level",
        edits: &[("../kafka/src/offsets.rs", "request.isolation_level == READ_COMMITTED", "false")],
        test: "all::list_offsets_follows_the_isolation_level",
    },
];

/// Unit tests of the front end notice these.
pub(super) const ADOPTIONS: &[Mutation] = &[
    Mutation {
        what: "transactions: a rebalance clears an adoption",
        edits: &[(
            "coordinator/any_group.rs",
            "group.members[id].may_be_expelled,",
            "group.members[id].adopted,",
        )],
        test: ADOPTED,
    },
    Mutation {
        what: "transactions: a second failover clears an adoption",
        edits: &[(
            "coordinator/snapshot.rs",
            ".may_be_expelled = true;",
            ".may_be_expelled = false;",
        )],
        test: ADOPTED,
    },
    Mutation {
        what: "transactions: an adoption by a join is not noted",
        edits: &[("coordinator/join.rs", "member.may_be_expelled = member.adopted;", "")],
        test: ADOPTED,
    },
];
