//! Mutations of streams.

use super::Mutation;

pub(super) const STREAMING: &[Mutation] = &[
    Mutation {
        what: "streams: a truncation splits an append",
        edits: &[(
            "../format/src/stream_runs.rs",
            "split.map_or(lsn, |run| header.base_lsn.plus(run.first_record.into()))",
            "{ let _ = split; lsn }",
        )],
        test: "all::streams::truncating::a_truncation_splits_no_append",
    },
    Mutation {
        what: "streams: a refusal does not wait for the disk",
        edits: &[(
            "streams/stream_log/waiting.rs",
            "if self.wait_until_durable(end_lsn, known_refusals)? == Waited::Durable { return Err(self.report_dropped(error));",
            "if end_lsn < Lsn::MAX || known_refusals == RefusalCount::default() { return Err(self.report_dropped(error));",
        )],
        test: "all::streams::a_refusal_waits_for_what_it_rests_on",
    },
    Mutation {
        what: "streams: the expected number is ignored",
        edits: &[(
            "streams/append/conditions.rs",
            "&& expected != next_sequence",
            "&& expected != next_sequence && false",
        )],
        test: "all::streams::each_refusal_says_what_to_do",
    },
    Mutation {
        what: "streams: a trim is forgotten by the next open",
        edits: &[(
            "streams/table/apply.rs",
            "self.change_stream(lsn, stream, |stream| stream.trim(*first_sequence, first_lsn));",
            "let _ = (lsn, stream, first_sequence, first_lsn);",
        )],
        test: "all::streams::trimmed_records_are_gone",
    },
    Mutation {
        what: "streams: the index leads behind a record",
        edits: &[(
            "streams/index/mod.rs",
            "Key::Sequence(sequence) => sequence < entry.sequence,",
            "Key::Sequence(sequence) => sequence + 1 < entry.sequence,",
        )],
        test: "unit::every_record_is_found",
    },
    Mutation {
        what: "streams: segments are dropped without a checkpoint of the table",
        edits: &[(
            "streams/stream_log/mod.rs",
            "Config { trim_needs_checkpoint: true, ..config }",
            "config",
        )],
        test: "all::streams::dropped_segments_shorten_streams",
    },
    Mutation {
        what: "dead front: the newest checkpoint says what is dead",
        edits: &[(
            "streams/retention/reclaim.rs",
            "find(|lsn| *lsn <= undo_lsn)",
            "find(|lsn| *lsn <= undo_lsn || undo_lsn < Lsn::MAX)",
        )],
        test: "all::streams::dead_front::a_rollback_brings_deleted_streams_back",
    },
    Mutation {
        what: "dead front: branches need no records of their source",
        edits: &[(
            "streams/table/stream.rs",
            "self.is_deleted || self.is_left_to_branches();",
            "self.is_deleted || self.is_left_to_branches() || self.inherited().is_some();",
        )],
        test: "all::streams::dead_front::a_branch_keeps_its_source",
    },
    Mutation {
        what: "dead front: retention waits for the checkpoint of a rollback",
        edits: &[(
            "log/checkpoints/list.rs",
            "self.intact().take(kept_count)",
            "self.intact().take(usize::MAX)",
        )],
        test: "all::streams::dead_front::retention_does_not_wait_for_a_rollback",
    },
    Mutation {
        what: "dead front: records take the space of deletions on a full disk",
        edits: &[(
            "wal/space_use.rs",
            "SpaceUse::Takes => segment_bytes / POSITION_RESERVE_DIVISOR,",
            "SpaceUse::Takes => POSITION_RESERVE_DIVISOR,",
        )],
        test: "all::streams::dead_front::a_full_disk_takes_deletions",
    },
    Mutation {
        what: "dead front: positions take the space of a trim on a full disk",
        edits: &[(
            "wal/space_use.rs",
            "SpaceUse::Positions => SHARES * share_bytes,",
            "SpaceUse::Positions => 0,",
        )],
        test: "all::streams::dead_front::a_backlog_is_worked_off_on_a_full_disk",
    },
    Mutation {
        what: "dead front: an append uses space as its most helpful record does",
        edits: &[("streams/append/plan.rs", "earlier.min(space_use)", "earlier.max(space_use)")],
        test: "all::streams::dead_front::a_backlog_is_worked_off_on_a_full_disk",
    },
    Mutation {
        what: "batches: a gap in the numbers is accepted",
        edits: &[(
            "streams/table/batch_producers.rs",
            "self.number != expected",
            "self.number < expected",
        )],
        test: "all::streams::batches::a_batch_is_stored_once_and_in_order",
    },
    Mutation {
        what: "batches: an older epoch is not fenced",
        edits: &[(
            "streams/table/batch_producers.rs",
            "self.epoch < previous.epoch",
            "self.epoch == u16::MAX",
        )],
        test: "all::streams::batches::a_batch_is_stored_once_and_in_order",
    },
    Mutation {
        what: "batches: a retry is not recognized",
        edits: &[(
            "streams/table/batch_producers.rs",
            "stored.number == batch.number && stored.records == batch.records",
            "stored.number == batch.number && stored.records == 0",
        )],
        test: "all::streams::crashes::an_append_is_whole_after_a_power_cut",
    },
    Mutation {
        what: "batches: the successor of a deleted stream demands number 0",
        edits: &[(
            "streams/append/batches.rs",
            "may_be_forgotten || table.was_deleted_recently(name)",
            "may_be_forgotten",
        )],
        test: "all::streams::batches::a_producer_continues_in_the_successor",
    },
    Mutation {
        what: "batches: a forgotten producer has to begin at number 0",
        edits: &[(
            "streams/append/batches.rs",
            "batch.producer < forgotten_end",
            "batch.producer == forgotten_end",
        )],
        test: "all::streams::transactions::idle_producers::a_forgotten_producer_continues",
    },
    Mutation {
        what: "batches: a stream forgets its active producers too",
        edits: &[(
            "streams/table/batch_producers.rs",
            "recent.newest.0 < lsn",
            "recent.newest.0 != lsn",
        )],
        test: "all::streams::transactions::idle_producers::only_the_time_of_one_leader_counts",
    },
    Mutation {
        what: "batches: level 9 gets produce_batches",
        edits: &[(
            "streams/append/planner/batches.rs",
            "if has_level &&",
            "if (has_level || true) &&",
        )],
        test: "all::streams::joint_batches::levels_9_and_10_store",
    },
    Mutation {
        what: "batches: an operation joins the batches of two producers",
        edits: &[("streams/append/planner/batches.rs", "&& last.producer == producer", "")],
        test: "all::streams::joint_batches::levels_9_and_10_store",
    },
    Mutation {
        what: "batches: an operation joins any number of batches",
        edits: &[(
            "streams/append/planner/batches.rs",
            "last.batches.len() < BATCHES_MAX",
            "last.batches.len() != BATCHES_MAX * 1000",
        )],
        test: "all::streams::joint_batches::many_batches_fit_any_limit",
    },
    Mutation {
        what: "batches: only the first batch of an operation is applied",
        edits: &[(
            "streams/table/apply.rs",
            "for placed in &operation.batches {",
            "for placed in operation.batches.iter().take(1) {",
        )],
        test: "all::streams::joint_batches::levels_9_and_10_store",
    },
];
