//! Mutations of the erasure of a key.

use super::Mutation;

pub(super) const KEYS_ERASURE: &[Mutation] = &[
    Mutation {
        what: "keys, erasure: the newest record gets no marker",
        edits: &[("streams/key_erasure.rs", "if needs_marker {", "if needs_marker && false {")],
        test: "all::horizon::erased_keys::a_marker_follows",
    },
    Mutation {
        what: "keys, erasure: the marker has no timestamp",
        edits: &[(
            "streams/key_erasure.rs",
            "Command::Trim(0), Some(0))",
            "Command::Trim(0), None)",
        )],
        test: "all::horizon::erased_keys::a_marker_follows",
    },
    Mutation {
        what: "keys, erasure: the end of a closed stream is not checked",
        edits: &[(
            "streams/key_erasure.rs",
            "if stream.is_closed && is_newest(stream, sequence) {",
            "if false {",
        )],
        test: "all::horizon::erased_keys::a_closed_stream",
    },
    Mutation {
        what: "keys, erasure: branches are not read",
        edits: &[("streams/key_erasure.rs", "if !has_branches {", "if !has_branches || true {")],
        test: "all::horizon::erased_keys::an_inherited_record",
    },
    Mutation {
        what: "keys, erasure: an inherited record counts as the branch's own",
        edits: &[(
            "streams/key_erasure.rs",
            "if stream.origin_id_of(sequence) != stream.id {",
            "if false {",
        )],
        test: "all::horizon::erased_keys::an_inherited_record",
    },
    Mutation {
        what: "keys, erasure: dropped records count as trimmed",
        edits: &[(
            "streams/key_erasure.rs",
            "let first_retained = replica.streams.retained(stream)?.first_sequence;",
            "let first_retained = replica.streams.retained(stream)?.first_sequence; self.next_sequence = self.next_sequence.max(first_retained);",
        )],
        test: "all::horizon::erased_keys::dropped_records",
    },
    Mutation {
        what: "keys, erasure: a removal reaches a new stream of the same name",
        edits: &[("streams/key_erasure.rs", "stream_id: self.stream_id,", "stream_id: None,")],
        test: "all::horizon::erased_keys::changes_after_the_search",
    },
    Mutation {
        what: "keys, erasure: a record without a key has the empty key",
        edits: &[(
            "streams/key_erasure.rs",
            "if record.record.envelope().key() == Some(key) {",
            "if record.record.envelope().key().unwrap_or_default() == key {",
        )],
        test: "all::horizon::erased_keys::values_and_tombstones",
    },
    Mutation {
        what: "keys, erasure: the losses of a repair are not reported",
        edits: &[("streams/key_erasure.rs", "(self.lost_records > 0).then(", "false.then(")],
        test: "all::horizon::erased_keys::the_losses_of_a_repair",
    },
];
