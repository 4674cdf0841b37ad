//! Mutations of backups, digests and copies of streams with holes.

use super::Mutation;

/// Tests of the program notice these.
pub(super) const KEYS_COMMANDS: &[Mutation] = &[
    Mutation {
        what: "keys: a digest takes a hole for a change",
        edits: &[("commands/digest/subject.rs", "if next < number {", "if false {")],
        test: "all::a_line_that_covers_a_hole_is_partly_kept",
    },
    Mutation {
        what: "keys: a restored copy lacks the option",
        edits: &[("commands/restore/records.rs", ".keys(options.keys)", "")],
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
