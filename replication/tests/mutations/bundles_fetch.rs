//! Mutations of the Fetch of bundles: Kafka's batches that the log stores compressed.

use super::Mutation;

const BUNDLES: &str = "../kafka/src/fetch/bundles.rs";
const MANY: &str = "../../replication/server/src/frontend/many.rs";
const MERGED: &str = "../../engine/src/streams/reading/merged.rs";
const RESPONSE: &str = "../kafka/src/fetch/response.rs";
const WRITER: &str = "../kafka/src/wire/batch/writer.rs";

const CODECS: &str = "all::a_bundle_has_the_codec_of_its_topic";
const LIMITS: &str = "all::a_response_ends_before_a_bundle_that_does_not_fit";

pub(super) const BUNDLES_FETCH: &[Mutation] = &[
    Mutation {
        what: "bundles: a Fetch gets the trimmed records of a bundle",
        edits: &[(
            MERGED,
            "bundle.sequences.start == self.next_sequence",
            "bundle.sequences.start <= self.next_sequence",
        )],
        test: "all::a_fetch_begins_inside_a_bundle_also_after_a_trim",
    },
    Mutation {
        what: "bundles: a Fetch gets a bundle with an erased record",
        edits: &[
            (MERGED, "bundle.sequences.end <= end_sequence", "end_sequence > 0"),
            (MERGED, "bundle.bundle().head.is_complete()", "true"),
        ],
        test: "all::a_bundle_with_an_erased_record_is_encoded_anew",
    },
    Mutation {
        what: "bundles: a Fetch gets a bundle after the stable end",
        edits: &[
            (MANY, "reader.end_before(sequences.end);", "reader.end_before(u64::MAX);"),
            (MANY, "checked_sub(bundle.sequences.end)?", "abs_diff(bundle.sequences.end)"),
            (MANY, "_ if sequences_left == 0 =>", "_ if sequences_left == u64::MAX =>"),
        ],
        test: "all::only_bundles_of_committed_transactions_are_stable",
    },
    Mutation {
        what: "bundles: every consumer gets the stored codec",
        edits: &[(
            BUNDLES,
            "wanted.filter(|codec| *codec == stored_codec)",
            "wanted.and(None).or(Some(stored_codec))",
        )],
        test: CODECS,
    },
    Mutation {
        what: "bundles: a bundle keeps its codec in a topic with another one",
        edits: &[(
            BUNDLES,
            "wanted.filter(|codec| *codec == stored_codec)",
            "wanted.and(Some(stored_codec))",
        )],
        test: CODECS,
    },
    Mutation {
        what: "bundles: a Fetch compresses a bundle twice",
        edits: &[(WRITER, "(CONTROL | CODEC_MASK)", "(CONTROL | (CODEC_MASK & 0))")],
        test: CODECS,
    },
    Mutation {
        what: "bundles: a bundle ignores the limits of a Fetch",
        edits: &[(RESPONSE, "self.admit(index, batch_bytes)", "self.admit(index, 0)")],
        test: LIMITS,
    },
    Mutation {
        what: "bundles: the first bundle exceeds the limit of a response",
        edits: &[(RESPONSE, "self.must_split(index, batch_bytes)", "self.must_split(index, 0)")],
        test: LIMITS,
    },
    Mutation {
        what: "bundles: a consumer is moved past a bundle that did not fit",
        edits: &[(
            RESPONSE,
            "self.partitions[index].has_record = true;\n        let step",
            "let step",
        )],
        test: "all::bundles_above_the_limit_of_their_partitions_share_a_response",
    },
    Mutation {
        what: "bundles: an old consumer gets a marker after a bundle",
        edits: &[(WRITER, "self.whole = Some(batch);", "")],
        test: "all::an_old_consumer_steps_past_a_command_after_a_bundle",
    },
];
