//! Mutations of `cairnlog-format` that its own unit tests notice.

use super::Mutation;

pub(super) const ENCODING: &[Mutation] = &[
    Mutation {
        what: "keys: the encoding depends on the chunks",
        edits: &[(
            "../format/src/holes.rs",
            "fits || pending.end >= chunk.span.start",
            "fits || pending.end > chunk.span.start",
        )],
        test: "format::holes::tests::a_change_joins",
    },
    Mutation {
        what: "keys: a surveyed segment misses new holes",
        edits: &[("../format/src/living.rs", "|hole| hole.start", "|_| u64::MAX")],
        test: "format::a_record_in_a_hole_is_alive",
    },
    Mutation {
        what: "packing: the checksum of a frame is not checked",
        edits: &[(
            "../format/src/packed.rs",
            "if bytes.len() != to_usize(self.bytes.into()) || checksum(bytes) != self.checksum {",
            "if bytes.len() != to_usize(self.bytes.into()) {",
        )],
        test: "format::damaged_frames_are_refused",
    },
    Mutation {
        what: "packing: the length in the table is trusted",
        edits: &[(
            "../format/src/packed.rs",
            "let plain_bytes = to_usize(self.plain_bytes.into()).min(FRAME_BYTES);",
            "let plain_bytes = to_usize(self.plain_bytes.into());",
        )],
        test: "format::damaged_frames_are_refused",
    },
    Mutation {
        what: "bundles: a bundle takes one LSN",
        edits: &[(
            "../format/src/entries.rs",
            "self.next_record += entry.record_count();",
            "self.next_record += 1;",
        )],
        test: "format::entries_count_the_records_of_bundles",
    },
    Mutation {
        what: "bundles: the head lacks the length of a correction",
        edits: &[(
            "../format/src/bundle/new.rs",
            "RECORD_PREFIX_BYTES + record.correction_bytes(time);",
            "RECORD_PREFIX_BYTES + 0 * record.correction_bytes(time);",
        )],
        test: "format::a_bundle_expands_to_the_records_of_level_9",
    },
    Mutation {
        what: "bundles: stream times are not capped",
        edits: &[("../format/src/bundle/mod.rs", "timestamp.min(self.cap_ms)", "timestamp")],
        test: "format::a_bundle_expands_to_the_records_of_level_9",
    },
    Mutation {
        what: "bundles: a reader takes a bundle for a record",
        edits: &[(
            "../format/src/batch/records.rs",
            "u64::from(prefix & !ENVELOPE_BIT)",
            "u64::from(prefix & !ENVELOPE_BIT & !BUNDLE_BIT)",
        )],
        test: "format::entries_count_the_records_of_bundles",
    },
    Mutation {
        what: "bundles: a batch expands to any length",
        edits: &[(
            "../format/src/entries.rs",
            "if HEADER_BYTES + payload_bytes > LENGTH_MAX {",
            "if false {",
        )],
        test: "format::a_batch_expands_to_a_limited_length",
    },
    Mutation {
        what: "bundles: a batch of tiny records reads as corrupt",
        edits: &[(
            "../format/src/batch.rs",
            "if self.has_bundles { LENGTH_MAX } else { payload_bytes }",
            "payload_bytes",
        )],
        test: "format::a_batch_may_have_more_records_than_bytes",
    },
    Mutation {
        what: "bundles: irregular offsets are accepted",
        edits: &[(
            "../format/src/bundle/kafka.rs",
            "offset_delta != u64::from(index)",
            "offset_delta == u64::MAX",
        )],
        test: "format::irregular_records_make_no_bundle",
    },
    Mutation {
        what: "bundles: an LZ4 block may end with a match",
        edits: &[(
            "../format/src/bundle/lz4.rs",
            "(match_bytes == 0 || is_far_from_match)",
            "(true || is_far_from_match)",
        )],
        test: "format::irregular_frames_make_no_bundle",
    },
    Mutation {
        what: "bundles: a removal lowers the stream times of other records",
        edits: &[(
            "../format/src/bundle/partial.rs",
            "put_varint(raise_ms, &mut self.raises);",
            "put_varint(0 * raise_ms, &mut self.raises);",
        )],
        test: "format::a_removal_keeps_the_other_records",
    },
    Mutation {
        what: "bundles: a partial bundle has no margin",
        edits: &[(
            "../format/src/bundle/partial.rs",
            "(stored.len() + margin)",
            "(stored.len() + 0 * margin)",
        )],
        test: "format::an_erasure_fits_for_ordinary_data",
    },
    Mutation {
        what: "bundles: a bundle that does not fit is not reported",
        edits: &[(
            "../format/src/compacted.rs",
            "self.unremoved.push(range_of_bundle(records)?);",
            "range_of_bundle(records)?;",
        )],
        test: "format::a_bundle_that_does_not_fit_stays",
    },
];
