//! Mutations of how the table keeps holes, and how compaction frees them.

use super::Mutation;

pub(super) const KEYS_TABLE: &[Mutation] = &[
    Mutation {
        what: "keys: a remove reaches another stream of that name",
        edits: &[("streams/table/holes.rs", "stream.id == remove.id", "stream.id > Lsn::NONE")],
        test: "unit::table::holes::tests::a_remove_is_clipped",
    },
    Mutation {
        what: "keys: the newest record is removed",
        edits: &[(
            "streams/table/holes.rs",
            "let newest = self.next_sequence.saturating_sub(1);",
            "let newest = self.next_sequence;",
        )],
        test: "unit::table::holes::tests::a_remove_is_clipped",
    },
    Mutation {
        what: "keys: a hole covers future offsets",
        edits: &[(
            "streams/table/holes.rs",
            "let newest = self.next_sequence.saturating_sub(1);",
            "let newest = u64::MAX;",
        )],
        test: "unit::table::holes::tests::a_remove_is_clipped",
    },
    Mutation {
        what: "keys: a remove raises the first offset",
        edits: &[(
            "streams/table/holes.rs",
            "stream.remove(lsn, remove);",
            "stream.remove(lsn, remove); stream.trim(stream.holes().next_kept(0), Lsn::NONE);",
        )],
        test: "unit::table::holes::tests::a_remove_releases",
    },
    Mutation {
        what: "keys: a remove releases no segment",
        edits: &[("streams/table/holes.rs", "self.metadata.lost.is_none()", "false")],
        test: "unit::table::holes::tests::a_remove_releases",
    },
    Mutation {
        what: "keys: a remove after a loss releases kept records",
        edits: &[("streams/table/holes.rs", "self.metadata.lost.is_none()", "true")],
        test: "unit::table::holes::tests::an_accepted_loss",
    },
    Mutation {
        what: "keys: a trim keeps its holes",
        edits: &[("streams/table/stream.rs", "self.drop_trimmed_holes();", "")],
        test: "unit::table::holes::tests::a_trim_drops",
    },
    Mutation {
        what: "keys: a trim divides by offsets",
        edits: &[("streams/table/stream.rs", "self.kept_records().max(1)", "old_count")],
        test: "unit::table::holes::tests::a_trim_drops",
    },
    Mutation {
        what: "keys: the option is no time limit",
        edits: &[("streams/table/stream.rs", "|| self.options().keys.is_some()", "")],
        test: "unit::table::holes::tests::the_option_begins_a_revision",
    },
    Mutation {
        what: "keys: an accepted loss keeps what was cleaned",
        edits: &[("streams/table/apply.rs", "self.forget_passes(lsn);", "")],
        test: "unit::table::holes::tests::an_accepted_loss",
    },
    Mutation {
        what: "tokens: a loss leaves no note",
        edits: &[("streams/table/apply.rs", "self.note_loss_in_tokens(lost.start, lost.end);", "")],
        test: "unit::table::tests::a_loss_is_noted",
    },
    Mutation {
        what: "keys: a former leader shows its holes",
        edits: &[("streams/shared/mod.rs", "return settled_lsn;", "return committed_lsn;")],
        test: "unit::table::holes::tests::a_former_leader",
    },
    Mutation {
        what: "keys: saved holes have the limit of the JSON",
        edits: &[(
            "streams/table/encoding.rs",
            "read_exactly(input, u64::from_le_bytes(length))",
            "read_bytes(input, u64::from_le_bytes(length) as u32)",
        )],
        test: "unit::table::holes::tests::a_checkpoint_with_32",
    },
    Mutation {
        what: "keys: compaction keeps the records in holes",
        edits: &[(
            "../format/src/living.rs",
            "self.holes.next_kept(sequence.max(self.first_sequence))",
            "sequence.max(self.first_sequence)",
        )],
        test: "all::streams::key_storage::compaction_frees",
    },
    Mutation {
        what: "keys: compaction removes holes that a branch inherits",
        edits: &[(
            "../format/src/living.rs",
            "range.first_sequence < sequences.end",
            "range.first_sequence < sequences.end && self.sparse_range(stream_id).is_none()",
        )],
        test: "all::streams::key_storage::compaction_frees",
    },
    Mutation {
        what: "keys: a hole counts as missing records",
        edits: &[(
            "streams/compaction/live_check.rs",
            "stream.holes().within(&(start..end))",
            "Holes::default()",
        )],
        test: "all::streams::key_storage::compaction_frees",
    },
    Mutation {
        what: "keys: a stream with holes is branched",
        edits: &[("streams/append/conditions.rs", "!source.holes().is_empty() {", "false {")],
        test: "all::streams::key_storage::branches_get",
    },
    Mutation {
        what: "keys: a branch gets the option",
        edits: &[("streams/append/planner.rs", "target.check_keys(name)?;", "")],
        test: "all::streams::key_storage::branches_get",
    },
    Mutation {
        what: "keys: a log with retention accepts the option",
        edits: &[(
            "streams/append/submit.rs",
            "is_listed || shared.retention.has_limits(shared)",
            "is_listed",
        )],
        test: "all::streams::key_storage::a_log_with_retention",
    },
    Mutation {
        what: "keys: an unchanged option is logged as null",
        edits: &[("streams/append/planner.rs", "change.to_stored(&options)", "change.clone()")],
        test: "all::streams::key_storage::a_change_that_leaves_the_option_off",
    },
    Mutation {
        what: "keys: a deleted stream keeps its holes in memory",
        edits: &[(
            "streams/table/undo.rs",
            "cleaning.holes = Holes::default();",
            "let _ = cleaning;",
        )],
        test: "unit::table::holes::tests::a_settled_deletion",
    },
    Mutation {
        what: "keys: retention in the list of logs is overlooked",
        edits: &[(
            "streams/append/submit.rs",
            "entry.number == logs.number",
            "entry.number != logs.number",
        )],
        test: "all::streams::key_storage::retention_in_the_list",
    },
    Mutation {
        what: "keys: only the configured retention is reported",
        edits: &[(
            "streams/replica_streams/summary.rs",
            "shared.retention.has_limits(shared)",
            "shared.config.retain_seconds.is_some()",
        )],
        test: "all::streams::key_storage::a_later_retention",
    },
];
