//! Mutations of the decisions by which the batches of Kafka's producers become bundles.

use super::Mutation;

const BUNDLING: &str = "../kafka/src/produce/bundling.rs";
const DECODING: &str = "../kafka/src/produce/decoding.rs";
const PRODUCE: &str = "../kafka/src/produce/mod.rs";

pub(super) const BUNDLING_IN_KAFKA: &[Mutation] = &[
    Mutation {
        what: "bundling: random records are compressed again and again",
        edits: &[(
            BUNDLING,
            "self.attempts_to_skip = SKIPPED_ATTEMPTS;",
            "self.attempts_to_skip = SKIPPED_ATTEMPTS / 64;",
        )],
        test: "all::random_records_pause_the_compression_of_their_connection",
    },
    Mutation {
        what: "bundling: the leader compresses although packing is off",
        edits: &[(BUNDLING, "bundling() != Bundling::Compressing", "bundling() == Bundling::Off")],
        test: "all::without_packing_the_leader_compresses_nothing",
    },
    Mutation {
        what: "bundling: lz4 is stored as sent in every topic",
        edits: &[(PRODUCE, "self.keeps_lz4(&stream)", "(self.keeps_lz4(&stream) || true)")],
        test: "all::lz4_is_stored_as_sent_unless_the_topic_has_another_codec",
    },
    Mutation {
        what: "bundling: the timestamps of a bundle are not checked",
        edits: &[(DECODING, "timestamps.add(signed(timestamp), arrival_ms);", "")],
        test: "all::the_limits_of_a_topic_and_of_a_request_apply_to_bundles",
    },
    Mutation {
        what: "bundling: a request may unpack any number of lz4 bundles",
        edits: &[(
            PRODUCE,
            "self.bytes_left = self.bytes_left.saturating_sub(bundle.unpacked_bytes());",
            "",
        )],
        test: "all::the_limits_of_a_topic_and_of_a_request_apply_to_bundles",
    },
];

pub(super) const FORWARDING: &[Mutation] = &[Mutation {
    what: "bundling: a follower forwards a bundle without its records",
    edits: &[(
        "server/src/frontend/append.rs",
        "client.forward_append(&expanded.parts(), ack, attempt)",
        "client.forward_append(appends, ack, attempt)",
    )],
    test: "all::a_follower_forwards_the_records_of_a_bundle",
}];
