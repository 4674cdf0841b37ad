//! Mutations of what compaction removes, and when.

use super::Mutation;

pub(super) const COMPACTING: &[Mutation] = &[
    Mutation {
        what: "compaction: a branch keeps only its own records",
        edits: &[(
            "streams/compaction/live.rs",
            "ranges.push(LiveRange { stream_id: extent.stream_id, first_sequence, end_sequence });",
            "ranges.push(LiveRange { stream_id: stream.id, first_sequence, end_sequence });",
        )],
        test: "all::streams::compaction::a_branch_keeps_only_what_it_inherits",
    },
    Mutation {
        what: "compaction: a deleted source keeps all its records",
        edits: &[("streams/compaction/live.rs", "if !stream.is_left_to_branches() {", "if true {")],
        test: "all::streams::compaction::a_branch_keeps_only_what_it_inherits",
    },
    Mutation {
        what: "compaction: records without a stream are removed",
        edits: &[("../format/src/compacted.rs", "Role::Plain => true,", "Role::Plain => false,")],
        test: "all::streams::compaction::a_reader_of_the_whole_log_is_told_of_gaps",
    },
    Mutation {
        what: "compaction: a reader of the whole log skips gaps unasked",
        edits: &[("read/records.rs", "skipped_records: None,", "skipped_records: Some(0),")],
        test: "all::streams::compaction::a_reader_of_the_whole_log_is_told_of_gaps",
    },
    Mutation {
        what: "compaction: a checkpoint becomes the horizon unchecked",
        edits: &[("streams/table/encoding.rs", "saved == *stream\n", "true\n")],
        test: "all::streams::compaction::a_wrong_checkpoint_does_not_become_the_horizon",
    },
    Mutation {
        what: "compaction: the undo window is ignored",
        edits: &[(
            "streams/compaction/planning.rs",
            "let usable = horizon_lsn..=undo_lsn.max(horizon_lsn);",
            "let usable = horizon_lsn..=undo_lsn.max(Lsn::MAX);",
        )],
        test: "all::streams::compaction::a_recent_deletion_is_not_compacted",
    },
    Mutation {
        what: "compaction: consumers of the log are ignored",
        edits: &[(
            "streams/compaction/planning.rs",
            "self.consumer_before(segment.extent().end_lsn, consumers)",
            "self.consumer_before(Lsn::NONE, consumers)",
        )],
        test: "all::streams::compaction::a_consumer_of_the_log_holds_even_an_erasure_back",
    },
    Mutation {
        what: "compaction: every file with a dead record is rewritten",
        edits: &[(
            "streams/compaction/round.rs",
            "estimate.dead_records > 0 && gains_enough",
            "estimate.dead_records > 0 || gains_enough",
        )],
        test: "all::streams::compaction::a_file_that_would_hardly_shrink_is_not_rewritten",
    },
    Mutation {
        what: "compaction: a segment that an erasure has ended counts in full",
        edits: &[("log/retention.rs", "if log.superblock.has_streams() {", "if false {")],
        test: "all::streams::compaction::an_erasure_pushes_no_record_out_of_retention",
    },
    Mutation {
        what: "compaction: the creation of a live stream is removed",
        edits: &[(
            "../format/src/compacted.rs",
            "live.has_stream(header.base_lsn.plus(index)),",
            "false,",
        )],
        test: "all::streams::compaction::a_reader_of_the_whole_log_is_told_of_gaps",
    },
    Mutation {
        what: "compaction: a consumer with a file of its own is ignored",
        edits: &[(
            "streams/compaction/consumer_listing.rs",
            "if next_lsn < lsn => Some(",
            "if false && next_lsn < lsn => Some(",
        )],
        test: "all::streams::compaction::a_consumer_of_the_log_holds_even_an_erasure_back",
    },
];
