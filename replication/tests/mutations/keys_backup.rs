//! Mutations of backups, digests and copies of streams with holes.

use super::Mutation;

/// Tests of this crate notice these.
pub(super) const KEYS_BACKUP: &[Mutation] = &[
    Mutation {
        what: "keys: the copier does not raise the manifests for holes",
        edits: &[(
            "backup/src/elements.rs",
            "if may_have_skips(batch) {",
            "if false && may_have_skips(batch) {",
        )],
        test: "all::both_manifests_are_raised_before_the_first_object_with_the_option_keys",
    },
    Mutation {
        what: "keys: a released backup copies a log with holes",
        edits: &[(
            "server/src/server/copying.rs",
            "RecordForm::Whole => LEVEL_PRODUCER_BATCHES,",
            "RecordForm::Whole => u8::MAX,",
        )],
        test: "server::a_client_that_states_no_level_gets_no_holes",
    },
];

/// Tests of the program notice these.
pub(super) const KEYS_COMMANDS: &[Mutation] = &[
    Mutation {
        what: "keys: a digest takes a hole for a change",
        edits: &[("commands/digest/subject.rs", "if next < number {", "if false {")],
        test: "all::a_line_that_covers_a_hole_is_partly_kept",
    },
    Mutation {
        what: "keys: a restored copy lacks the option",
        edits: &[("commands/restore/records.rs", "change = change.keys(keys);", "let _ = keys;")],
        test: "all::a_restored_copy_has_the_option_and_the_holes",
    },
    Mutation {
        what: "keys: an unfinished copy is cleaned",
        edits: &[(
            "commands/restore/records.rs",
            "OptionsChange::default().keys(None)",
            "OptionsChange::default()",
        )],
        test: "all::a_copy_tries_the_option_first_and_gets_it_last",
    },
    Mutation {
        what: "keys: a restored copy closes its holes",
        edits: &[(
            "commands/restore/exact.rs",
            "part.leaving_hole(sequence - next)",
            "part.leaving_hole((sequence - next).min(0))",
        )],
        test: "all::a_restored_copy_has_the_option_and_the_holes",
    },
];
