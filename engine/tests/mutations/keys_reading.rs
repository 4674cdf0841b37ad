//! Mutations of how readers and searches treat holes.

use super::Mutation;

pub(super) const KEYS_READING: &[Mutation] = &[
    Mutation {
        what: "keys: the file decides what a reader gets",
        edits: &[("streams/reading/mod.rs", "if has_holes {", "if false && has_holes {")],
        test: "unit::every_reader_skips_holes",
    },
    Mutation {
        what: "keys: the file decides what a prefix gets",
        edits: &[("streams/queries/prefix/read.rs", "selected.holes = Some(removed.holes);", "")],
        test: "unit::every_reader_skips_holes",
    },
    Mutation {
        what: "keys: a reader knows only its first holes",
        edits: &[(
            "streams/reading/holes.rs",
            "omitted <= sequence",
            "false && omitted <= sequence",
        )],
        test: "unit::every_reader_skips_holes",
    },
    Mutation {
        what: "keys: an open reader keeps its old holes",
        edits: &[(
            "streams/reading/mod.rs",
            "if committed_lsn <= self.checked_lsn {",
            "if committed_lsn.min(Lsn::FIRST) <= self.checked_lsn {",
        )],
        test: "unit::an_open_reader_skips_new_holes",
    },
    Mutation {
        what: "keys: a reader skips uncommitted holes",
        edits: &[(
            "streams/shared/mod.rs",
            "removed_before(id, self.final_removals_lsn(&live))",
            "removed_before(id, Lsn::MAX)",
        )],
        test: "unit::an_uncommitted_hole_hides_nothing",
    },
    Mutation {
        what: "keys: a search skips uncommitted holes",
        edits: &[(
            "streams/reading/holes.rs",
            "stream.return_to(&removed);",
            "stream.first_lsn = removed.first_lsn;",
        )],
        test: "unit::an_uncommitted_hole_hides_nothing",
    },
    Mutation {
        what: "keys: a replay reads the batches in holes",
        edits: &[("streams/reading/holes.rs", "self.drop_entries_before(self.next_sequence);", "")],
        test: "unit::a_replay_costs_what_it_returns",
    },
    Mutation {
        what: "keys: a task prefetches the batches in holes",
        edits: &[("streams/reading/tail.rs", "self.holes.next_kept(first)", "first")],
        test: "unit::a_task_prefetches_no_batch_in_a_hole",
    },
    Mutation {
        what: "keys: a prefix reads the batches in holes",
        edits: &[("streams/index/search.rs", "if !stream.holes.is_empty() &&", "if false &&")],
        test: "unit::a_replay_costs_what_it_returns",
    },
    Mutation {
        what: "keys: a record in a hole is searched for",
        edits: &[("streams/reading/lookup.rs", "|| stream.holes().contains(sequence)", "")],
        test: "unit::searches_do_not_depend_on_compaction",
    },
    Mutation {
        what: "keys: a search by time ends in a hole",
        edits: &[(
            "streams/reading/lookup.rs",
            "Ok(stream.holes().next_kept(sequence))",
            "Ok(sequence)",
        )],
        test: "unit::searches_do_not_depend_on_compaction",
    },
    Mutation {
        what: "keys: a new hole is reported as an error",
        edits: &[(
            "streams/reading/mod.rs",
            "if self.skip_new_hole()",
            "if false && self.skip_new_hole()",
        )],
        test: "unit::a_reader_in_another_process_learns_of_new_holes",
    },
    Mutation {
        what: "keys: a hole carries the engine's reader past its end",
        edits: &[("streams/reading/holes.rs", "hole.end.min(self.end_sequence)", "hole.end")],
        test: "unit::a_hole_carries_no_read_past_its_end",
    },
    Mutation {
        what: "keys: the log's retention trims a hole",
        edits: &[(
            "streams/reading/retained.rs",
            "stream.before_hole(first_sequence)",
            "first_sequence",
        )],
        test: "unit::a_dropped_hole_puts_no_reader_out_of_range",
    },
    Mutation {
        what: "keys: a snapshot skips a record whose successor it lacks",
        edits: &[("streams/reading/holes.rs", "if has_grown &&", "if false && has_grown &&")],
        test: "unit::an_overtaken_reader_never_lacks_a_key_in_silence",
    },
    Mutation {
        what: "keys: a trim by age takes a hole with it",
        edits: &[(
            "streams/retention/expiry/scan.rs",
            "self.streams.trim_point_before(stream, sequence)?",
            "sequence",
        )],
        test: "unit::a_trim_by_age_puts_no_reader_in_a_hole_out_of_range",
    },
];
