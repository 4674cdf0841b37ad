//! Mutations of compacted topics.

use super::Mutation;

const KEYS: &str = "../kafka/src/keys.rs";
const PARTITIONS: &str = "../kafka/src/partitions.rs";
const TOPICS: &str = "../kafka/src/topics.rs";

pub(super) const KEYS_KAFKA: &[Mutation] = &[
    Mutation {
        what: "keys: a topic with the policy delete is still cleaned",
        edits: &[(KEYS, "change.after.is_compacted().then_some(keys)", "Some(keys)")],
        test: "all::the_option_keys_follows_the_policy_also_without_the_flag",
    },
    Mutation {
        what: "keys: a new partition lacks the option",
        edits: &[(
            PARTITIONS,
            "options = options.keys(inherited);",
            "options = options.keys(Some(inherited).filter(|_| false));",
        )],
        test: "all::the_option_keys_follows_the_policy_also_without_the_flag",
    },
    Mutation {
        what: "keys: a cleaned topic reports the policy delete",
        edits: &[(PARTITIONS, "keys::report(&mut configs, option, shortest);", "")],
        test: "all::the_option_keys_of_one_partition_is_reported_and_spreads_only_on_request",
    },
    Mutation {
        what: "keys: any change spreads the option of one partition",
        edits: &[(PARTITIONS, "if !change.changes(CLEANUP_POLICY) {", "if false {")],
        test: "all::the_option_keys_of_one_partition_is_reported_and_spreads_only_on_request",
    },
    Mutation {
        what: "keys: a topic gets the option although the server declines it",
        edits: &[(TOPICS, "if !broker.config.compacts {", "if false {")],
        test: "all::an_existing_topic_gets_the_option_keys_only_with_a_change",
    },
    Mutation {
        what: "keys: the average of a Fetch counts removed records",
        edits: &[(
            "../kafka/src/fetch/response.rs",
            "info.kept_records().max(1)",
            "(info.sequences.end - info.sequences.start).max(1)",
        )],
        test: "all::requests_step_over_the_holes_of_cleaned_keys",
    },
    Mutation {
        what: "keys: a Fetch numbers its records consecutively",
        edits: &[(
            "../kafka/src/wire/batch/writer.rs",
            "zigzag(batch.last_offset_delta.into())",
            "zigzag(batch.count.into())",
        )],
        test: "all::requests_step_over_the_holes_of_cleaned_keys",
    },
];
