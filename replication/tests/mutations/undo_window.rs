//! Mutations that let a node shorten its undo window although its backup does not cover it.

use super::Mutation;

const COVERAGE: &str = "server/src/node/operator/backup/coverage.rs";
const DOUBTS: &str = "server::each_doubt_keeps_the_full_window";

pub(super) const UNDO_WINDOW: &[Mutation] = &[
    Mutation {
        what: "undo window: a configured one is shortened",
        edits: &[(COVERAGE, "evidence.undo_seconds.is_some()", "evidence.undo_seconds == Some(0)")],
        test: DOUBTS,
    },
    Mutation {
        what: "undo window: the backup may keep less than a day",
        edits: &[(COVERAGE, "period < FULL_WINDOW", "period.is_zero()")],
        test: DOUBTS,
    },
    Mutation {
        what: "undo window: the backup need not be restorable",
        edits: &[(
            COVERAGE,
            ".filter(|_| evidence.is_restorable)",
            ".filter(|_| evidence.is_restorable || true)",
        )],
        test: DOUBTS,
    },
    Mutation {
        what: "undo window: the backup may be damaged",
        edits: &[(
            COVERAGE,
            "if evidence.has_unreadable_objects {",
            "if evidence.has_unreadable_objects && false {",
        )],
        test: DOUBTS,
    },
    Mutation {
        what: "undo window: no probe is needed",
        edits: &[(COVERAGE, "evidence.probe_age.is_none_or(", "evidence.probe_age.is_some_and(")],
        test: DOUBTS,
    },
    Mutation {
        what: "undo window: the backup may have gaps",
        edits: &[(COVERAGE, "!findings.gaps.is_empty() ||", "")],
        test: DOUBTS,
    },
    Mutation {
        what: "undo window: the backup may begin too late",
        edits: &[(COVERAGE, "Duration::from_millis(age_ms) < FULL_WINDOW", "age_ms == 0")],
        test: DOUBTS,
    },
];
