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
];
