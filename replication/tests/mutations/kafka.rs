//! Mutations of the front end for Kafka's clients.

use super::Mutation;

const COMMITS: &str = "../kafka/src/groups/commits.rs";
const FETCH: &str = "../kafka/src/fetch/mod.rs";
const FETCH_RESPONSE: &str = "../kafka/src/fetch/response.rs";
const GROUPS: &str = "../kafka/src/groups/mod.rs";
const METADATA: &str = "../kafka/src/metadata.rs";
const POSITIONS: &str = "../kafka/src/groups/positions.rs";
const PRODUCE: &str = "../kafka/src/produce/mod.rs";
const ROUND: &str = "../kafka/src/produce/round.rs";
const WRITER: &str = "../kafka/src/produce/writer.rs";
const DECODING: &str = "../kafka/src/produce/decoding.rs";
const SUBSCRIPTION: &str = "../kafka/src/fetch/subscription.rs";
const TOPICS: &str = "../kafka/src/topics.rs";

pub(super) const KAFKA: &[Mutation] = &[
    Mutation {
        what: "kafka: a topic that grows keeps its old count",
        edits: &[(
            "../kafka/src/partitions.rs",
            "with_count(OptionsChange::default(), count)",
            "with_count(OptionsChange::default(), self.count)",
        )],
        test: "all::topics_are_administered",
    },
    Mutation {
        what: "kafka: a compacted topic is created in a log with retention",
        edits: &[(TOPICS, "check_policy(broker, configs, log)?;", "")],
        test: "all::topics_are_administered",
    },
    Mutation {
        what: "kafka: Metadata creates a topic without permission from the client",
        edits: &[(METADATA, "&& may_create", "&& (may_create || true)")],
        test: "all::topics_are_administered",
    },
    Mutation {
        what: "kafka: a topic without its first partition is replaced",
        edits: &[(METADATA, "stream_of_partition(stream, 1)", "stream_of_partition(stream, 999)")],
        test: "all::a_topic_without_its_first_partition_is_not_replaced",
    },
    Mutation {
        what: "kafka: a topic has no partitions while its log has no leader",
        edits: &[(METADATA, "look_in_copy(stream)", "look_in_copy(&format!(\"{stream}~\"))")],
        test: "all::a_node_without_a_leader_still_describes_its_topics",
    },
    Mutation {
        what: "kafka: a batch is acknowledged without a majority",
        edits: &[(ROUND, "Ack::Quorum", "Ack::Local")],
        test: "all::acks_1_waits_for_a_majority",
    },
    Mutation {
        what: "kafka: a batch overtakes a retry",
        edits: &[
            (PRODUCE, "submission.producer.must_close.send_replace(true);", ""),
            (WRITER, "self.must_close.send_replace(true);\n        self.retries", "self.retries"),
        ],
        test: "all::nothing_overtakes_a_retry",
    },
    Mutation {
        what: "kafka: a final refusal stops the later batches",
        edits: &[(ROUND, "ClientError::Stream(_) => true", "ClientError::Stream(_) => false")],
        test: "all::a_final_refusal_stops_only_its_batch",
    },
    Mutation {
        what: "kafka: a retry is stored again",
        edits: &[(
            DECODING,
            "producer_batch(&self.batch)?",
            "producer_batch(&self.batch)?.filter(|_| false)",
        )],
        test: "all::a_retry_gets_the_offset_of_its_first_attempt",
    },
    Mutation {
        what: "kafka: a tombstone gets an empty value",
        edits: &[(
            DECODING,
            "map_or_else(NewRecord::tombstone,",
            "map_or_else(|| NewRecord::new(\"\"),",
        )],
        test: "all::records_are_shared_with_other_front_ends",
    },
    Mutation {
        what: "kafka: anybody may produce",
        edits: &[(PRODUCE, "client.check(Permission::Append, &stream)?;", "")],
        test: "all::a_token_limits_a_client",
    },
    Mutation {
        what: "kafka: a record above the limit is never sent",
        edits: &[(FETCH_RESPONSE, "self.bytes > 0 && bytes_before", "bytes_before")],
        test: "all::a_fetch_keeps_its_limits",
    },
    Mutation {
        what: "kafka: an offset beyond the end is accepted",
        edits: &[(FETCH, "range.contains(offset)", "offset >= range.start()")],
        test: "all::a_fetch_keeps_its_limits",
    },
    Mutation {
        what: "kafka: a command is sent as a record",
        edits: &[(FETCH_RESPONSE, "envelope.command().is_some()", "false")],
        test: "all::a_command_of_s2_is_fetched_as_a_marker",
    },
    Mutation {
        what: "kafka: damage is not reported",
        edits: &[(FETCH_RESPONSE, "self.batches.is_empty()", "false")],
        test: "all::damage_stops_only_its_partition",
    },
    Mutation {
        what: "kafka: anybody may fetch",
        edits: &[(
            SUBSCRIPTION,
            "client.may(Permission::Read, &first)",
            "client.may(Permission::Read, &first) || true",
        )],
        test: "all::a_token_limits_a_client",
    },
    Mutation {
        what: "kafka: a frame before the login has the usual limit",
        edits: &[(
            "../kafka/src/connection.rs",
            "(TRANSFER_TIMEOUT, LOGIN_FRAME_BYTES_MAX)",
            "(TRANSFER_TIMEOUT, FRAME_BYTES_MAX)",
        )],
        test: "all::requests_are_small_before_a_login",
    },
    Mutation {
        what: "kafka: the next coordinator adopts nobody",
        edits: &[(GROUPS, "epoch.get() > 1", "false")],
        test: "all::the_next_coordinator_adopts_a_member",
    },
    Mutation {
        what: "kafka: a new log ends the adoption of older members",
        edits: &[(GROUPS, "earlier_id_prefixes: id_prefixes", "earlier_id_prefixes: Vec::new()")],
        test: "all::the_next_coordinator_adopts_a_member",
    },
    Mutation {
        what: "kafka: a commit beyond the end is stored as the end",
        edits: &[(COMMITS, "Ok(next) if next <= end => next", "Ok(next) => next.min(end)")],
        test: "all::any_offset_comes_back",
    },
    Mutation {
        what: "kafka: an offset cannot go back",
        edits: &[(COMMITS, "position.next == next", "position.next >= next")],
        test: "all::offsets_are_positions",
    },
    Mutation {
        what: "kafka: a stranger commits for a group with members",
        edits: &[(
            COMMITS,
            "Err(code) => vec![code; topic.partitions.len()]",
            "Err(_) => self.commit_topic(client, group, topic, \
             Allowed { epoch: self.term_of(client).unwrap().0, transaction: None }).await",
        )],
        test: "all::offsets_are_positions",
    },
    Mutation {
        what: "kafka: offsets are shown without the permission to read",
        edits: &[(POSITIONS, "client.check(Permission::Read, &stream)?;", "")],
        test: "all::a_token_limits_a_client",
    },
];
