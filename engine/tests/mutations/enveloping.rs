//! Mutations of envelopes, commands, stream time and options.

use super::Mutation;

pub(super) const ENVELOPING: &[Mutation] = &[
    Mutation {
        what: "envelopes: the leader accepts a client's correction of its timestamp",
        edits: &[(
            "streams/append/stamping.rs",
            "if envelope.has_correction() {",
            "if envelope.has_correction() && index == usize::MAX {",
        )],
        test: "all::streams::envelopes::the_leader_refuses_invalid_envelopes",
    },
    Mutation {
        what: "reserved streams: every append reaches them",
        edits: &[(
            "streams/append/planner.rs",
            "check_reserved_names(name, part)?;",
            "let _ = check_reserved_names(name, part);",
        )],
        test: "all::streams::reserved::only_a_reserved_append_reaches_a_reserved_stream",
    },
    Mutation {
        what: "envelopes: the leader does not validate envelopes",
        edits: &[(
            "streams/append/stamping.rs",
            "Envelope::decode_with_body(part.envelope_bytes(index), part.records[index])",
            "Ok::<_, String>(Envelope::of_valid(part.envelope_bytes(index)))",
        )],
        test: "all::streams::envelopes::the_leader_refuses_invalid_envelopes",
    },
    Mutation {
        what: "envelopes: a truncation turns envelopes into bodies",
        edits: &[(
            "log/truncate.rs",
            "envelope: batch[place.envelope()].into(), ..WholeRecord::plain(&batch[place.body()])",
            "..WholeRecord::plain(&batch[place.stored()])",
        )],
        test: "all::streams::envelopes::a_truncation_and_its_undo_keep_envelopes",
    },
    Mutation {
        what: "envelopes: a rebuilt table does not count envelopes",
        edits: &[("streams/replay.rs", "place.stored().len()", "place.body().len()")],
        test: "all::streams::envelopes::envelopes_and_their_sizes_stay",
    },
    Mutation {
        what: "envelopes: a fence has no operation",
        edits: &[(
            "streams/append/planner.rs",
            "if let Some(token) = fencing_token {",
            "if let Some(token) = fencing_token.filter(|_| false) {",
        )],
        test: "all::streams::commands::a_fence_outlives_its_record",
    },
    Mutation {
        what: "envelopes: a trim removes records after its command",
        edits: &[(
            "streams/append/stamping.rs",
            "wanted.min(sequence + 1)",
            "wanted.min(sequence + 2)",
        )],
        test: "all::streams::commands::a_trim_reaches_at_most_its_command",
    },
    Mutation {
        what: "envelopes: a trim trusts the hint of its client",
        edits: &[(
            "streams/append/planner.rs",
            "hint.first_sequence <= first_sequence || first_new <= first_sequence",
            "hint.first_sequence > 0 || first_new > 0",
        )],
        test: "all::streams::commands::a_wrong_hint_removes_no_record",
    },
    Mutation {
        what: "envelopes: a record after one of the open batch gets no floor",
        edits: &[(
            "streams/append/stamping.rs",
            "wanted_ms.max(previous.explicit_ms), ..previous }",
            "wanted_ms.max(previous.explicit_ms), has_floor: false }",
        )],
        test: "all::streams::stream_time::stream_time_never_goes_back",
    },
    Mutation {
        what: "envelopes: a batch is dated before the timestamps of its records",
        edits: &[(
            "wal/writer/open_batch.rs",
            "now_ms.max(open.time_ms_min)",
            "now_ms.max(open.time_ms_min.min(1))",
        )],
        test: "all::streams::stream_time::stream_time_never_goes_back",
    },
    Mutation {
        what: "envelopes: a branch forgets that its source was uncapped",
        edits: &[(
            "streams/table/branches.rs",
            "source.is_some_and(Stream::was_uncapped)",
            "false",
        )],
        test: "all::streams::stream_time::a_stream_that_was_uncapped",
    },
    Mutation {
        what: "envelopes: a search bisects the timestamps of clients",
        edits: &[(
            "streams/reading/timestamp_search.rs",
            "next.record.stream_time_ms()",
            "next.record.envelope().timestamp().unwrap_or(0)",
        )],
        test: "all::streams::stream_time::a_search_uses_stream_time",
    },
    Mutation {
        what: "envelopes: an append does not cancel the deletion of an empty stream",
        edits: &[(
            "streams/retention/expiry/due.rs",
            "self.basis.has_expired(stream, state)",
            "(self.basis.has_expired(stream, state) || true)",
        )],
        test: "all::streams::options::an_append_cancels_the_deletion",
    },
    Mutation {
        what: "envelopes: a refused trim does not cancel the deletion of an empty stream",
        edits: &[(
            "streams/retention/expiry/ages.rs",
            "stream.needed_lsn_from(self.lsns.start).is_none()",
            "(stream.needed_lsn_from(self.lsns.start).is_none() || true)",
        )],
        test: "all::streams::options::a_refused_trim_cancels_the_deletion",
    },
    Mutation {
        what: "envelopes: a snapshot leaves the level of the superblock",
        edits: &[(
            "streams/checkpoint/copied.rs",
            "Ok(table) => table,",
            "Ok(table) => table.filter(|_| false),",
        )],
        test: "all::streams::levels::a_snapshot_raises_the_level_before_it_is_installed",
    },
    Mutation {
        what: "envelopes: a repair resets the level",
        edits: &[(
            "offline/repair/rebuild.rs",
            "level: plan.level,",
            "level: plan.level.min(crate::format::version::LEVEL_PLAIN),",
        )],
        test: "all::streams::levels::a_rebuilt_superblock_has_the_level",
    },
];
