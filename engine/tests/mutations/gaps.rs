//! Mutations of the readers, the tables and the index in a compacted log.

use super::Mutation;

const TWIN: &str = "all::streams::twin::a_compacted_log_equals_its_twin";

pub(super) const GAPS: &[Mutation] = &[
    Mutation {
        what: "gaps: a table is rebuilt from compacted records",
        edits: &[
            (
                "streams/replay.rs",
                "if start_lsn < horizon_lsn && horizon_lsn <= view.end_lsn() {",
                "if false && start_lsn < horizon_lsn {",
            ),
            ("streams/replay.rs", "if header.is_compacted() {", "if false {"),
        ],
        test: "all::streams::compacted::no_table_is_built_from_compacted_records",
    },
    Mutation {
        what: "gaps: a reader in another process keeps a table from before the horizon",
        edits: &[(
            "streams/stream_reader.rs",
            "view.first_lsn().max(view.horizon_lsn()?);",
            "view.first_lsn();",
        )],
        test: "all::streams::compacted::an_old_reader_learns_what_was_removed",
    },
    Mutation {
        what: "gaps: a rollback goes before the horizon",
        edits: &[(
            "log/truncate.rs",
            "if lsn < horizon_lsn.min(durable_lsn) {",
            "if false && lsn < durable_lsn {",
        )],
        test: "all::streams::compacted::no_rollback_goes_before_the_horizon",
    },
    Mutation {
        what: "gaps: a search by time dates a gap by its first batch",
        edits: &[(
            "read/view.rs",
            "if header.is_compacted() && header.last_time_ms() >= time_ms {",
            "if header.is_compacted() && header.time_ms >= time_ms {",
        )],
        test: "all::streams::compacted::a_use_in_a_gap_keeps_a_stream",
    },
    Mutation {
        what: "gaps: the segment with the last use of a stream is dropped after an erasure",
        edits: &[(
            "streams/table/encoding.rs",
            "let keeps_use = !is_disk_full || table.erase_lsn().is_some();",
            "let keeps_use = !is_disk_full && table.erase_lsn().is_none();",
        )],
        test: "all::streams::compacted::a_use_in_a_gap_keeps_a_stream",
    },
    Mutation {
        what: "gaps: the segment with the last use of a stream is dropped without compaction",
        edits: &[(
            "streams/table/encoding.rs",
            "let keeps_use = !is_disk_full || table.erase_lsn().is_some();",
            "let keeps_use = !is_disk_full && table.erase_lsn().is_some();",
        )],
        test: "all::streams::dead_front::an_empty_stream_keeps_its_last_use",
    },
    Mutation {
        what: "gaps: a search by time steps over a missing record",
        edits: &[(
            "streams/reading/lookup.rs",
            "self.check_not_missing(name, sequence - 1)?;",
            "let _ = self.check_not_missing(name, sequence - 1);",
        )],
        test: "all::streams::compacted::a_missing_live_record_is_damage",
    },
    Mutation {
        what: "gaps: a reader judges a missing record by its old table",
        edits: &[(
            "streams/reading/missed.rs",
            "if table_lsn < horizon_lsn {",
            "if false && table_lsn < horizon_lsn {",
        )],
        test: "all::streams::compacted::an_old_reader_learns_what_was_removed",
    },
    Mutation {
        what: "gaps: a missing live record looks like retention, or like the end",
        edits: &[(
            "streams/reading/missed.rs",
            "Some(damage) => Err(damage.into()),",
            "Some(_) => Ok(Scanned::Unexplained),",
        )],
        test: "all::streams::compacted::a_missing_live_record_is_damage",
    },
    Mutation {
        what: "gaps: the retry of an append gets invented sequence numbers",
        edits: &[(
            "streams/append/outcome.rs",
            "if header.is_compacted() && !is_whole(",
            "if false && !is_whole(",
        )],
        test: TWIN,
    },
    Mutation {
        what: "gaps: a search by LSN expects the batches of dead index entries",
        edits: &[("streams/reading/lookup.rs", "if entry.lsn >= lsn.get() {", "if false {")],
        test: TWIN,
    },
    Mutation {
        what: "gaps: a reader of the whole log skips removed records unawares",
        edits: &[(
            "read/records.rs",
            "            skipped_records: None,",
            "            skipped_records: Some(0),",
        )],
        test: "all::streams::compacted::readers_of_the_whole_log_meet_gaps",
    },
    Mutation {
        what: "gaps: the index keeps its dead entries",
        edits: &[(
            "streams/compaction/mod.rs",
            "if round.needs_purge() && round.checkpoint_lsn() <= self.shared.horizon.lsn() {",
            "if false {",
        )],
        test: "all::streams::compacted::the_index_loses_its_dead_entries",
    },
    Mutation {
        what: "gaps: a search by time starts at the last run of a batch",
        edits: &[("streams/index/entry.rs", "own[0].entry;", "own[own.len() - 1].entry;")],
        test: "all::streams::stream_time::a_search_by_time_finds_the_first_run",
    },
];
