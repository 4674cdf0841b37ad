//! Mutations of appending, reading and packing bundles.

use super::Mutation;

const TWINS: &str = "all::streams::bundles::twins::twins_store_the_same_records";
const OFFERED: &str =
    "all::streams::bundles::reading::a_bundle_is_offered_only_if_each_record_is_read";

pub(super) const BUNDLING: &[Mutation] = &[
    Mutation {
        what: "bundles: a log below level 10 stores them",
        edits: &[(
            "streams/append/bundles.rs",
            "shared.superblock.level().number() >= LEVEL_10",
            "shared.superblock.level().number() >= LEVEL_10 - 1",
        )],
        test: TWINS,
    },
    Mutation {
        what: "bundles: a stream with arrival times stores them",
        edits: &[(
            "streams/append/bundles.rs",
            "options.timestamps != TimestampMode::Arrival",
            "options.timestamps != TimestampMode::ClientRequire",
        )],
        test: "all::streams::bundles::twins::a_stream_that_rules_bundles_out_gets_their_records",
    },
    Mutation {
        what: "bundles: the second one of a part ignores the time of the first",
        edits: &[(
            "streams/append/stamping.rs",
            "let head = next.bundle.stamp(self.now_ms, before);",
            "let head = next.bundle.stamp(self.now_ms, stamped.first_time);",
        )],
        test: TWINS,
    },
    Mutation {
        what: "bundles: the table counts their compressed bytes",
        edits: &[(
            "streams/table/apply.rs",
            "let bytes = bundle.head.record_bytes();",
            "let bytes = u64::from(bundle.head.compressed_bytes);",
        )],
        test: TWINS,
    },
    Mutation {
        what: "bundles: a size limit has no trim point inside them",
        edits: &[(
            "streams/table/apply.rs",
            "!self.at(slot).may_sample_within(bytes)",
            "(!self.at(slot).may_sample_within(bytes) || bytes > 0)",
        )],
        test: "all::streams::bundles::twins::a_size_limit_trims_at_the_same_record",
    },
    Mutation {
        what: "bundles: the limit of an append counts their compressed bytes",
        edits: &[(
            "log/append.rs",
            "let bytes = expanded_bytes(records) + extra_run_bytes;",
            "let bytes = expanded_bytes(records).min(payload_bytes(records)) + extra_run_bytes;",
        )],
        test: "all::streams::bundles::twins::limits_count_the_records_of_bundles",
    },
    Mutation {
        what: "bundles: the limit of a batch counts their compressed bytes",
        edits: &[(
            "wal/writer/open_batch.rs",
            "payload + open.expansion_bytes + expansion_bytes >",
            "payload + open.expansion_bytes >",
        )],
        test: "all::streams::bundles::storage::the_limit_of_a_batch_counts_expanded_bundles",
    },
    Mutation {
        what: "bundles: one is offered although its first record is not wanted",
        edits: &[(
            "streams/reading/merged.rs",
            "bundle.sequences.start == self.next_sequence",
            "bundle.sequences.start <= self.next_sequence",
        )],
        test: OFFERED,
    },
    Mutation {
        what: "bundles: one is offered although its last record is not wanted",
        edits: &[(
            "streams/reading/merged.rs",
            "bundle.sequences.end <= end_sequence",
            "bundle.sequences.start <= end_sequence",
        )],
        test: OFFERED,
    },
    Mutation {
        what: "bundles: a truncation appends one again as a record",
        edits: &[(
            "log/truncate.rs",
            "WholeRecord::bundle(&bundle.head, &batch[entry.stored()])",
            "WholeRecord::plain(bundle.compressed())",
        )],
        test: "all::streams::bundles::storage::a_truncation_and_its_fork_keep_bundles_whole",
    },
    Mutation {
        what: "bundles: packing compresses them again",
        edits: &[(
            "segment/rewriter.rs",
            "bundle_bytes > 0 && bundle_bytes >= payload_bytes / 10 * 9",
            "bundle_bytes > payload_bytes",
        )],
        test: "all::streams::bundles::storage::a_segment_of_bundles_is_packed_only",
    },
];
