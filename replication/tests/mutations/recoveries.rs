//! Mutations of the rules by which a backup keeps one owner through recoveries.

use super::Mutation;

const SIMULATION: &str = "recoveries::a_backup_keeps_one_owner_and_all_its_histories";

pub(super) const RECOVERIES: &[Mutation] = &[
    Mutation {
        what: "recoveries: an edit of the manifest does not check the owner",
        edits: &[(
            "backup/src/owner/guard.rs",
            "self.check_owner(&head.recent)?;",
            "let _ = self.check_owner(&head.recent);",
        )],
        test: SIMULATION,
    },
    Mutation {
        what: "recoveries: a restore adds the object of a fork as omitted",
        edits: &[(
            "backup/src/omitted.rs",
            "tag_in(&candidate.name) == owner_tag",
            "tag_in(&candidate.name) == owner_tag || true",
        )],
        test: SIMULATION,
    },
    Mutation {
        what: "recoveries: a prune passes a fork",
        edits: &[(
            "backup/src/forks.rs",
            "for base in forks.filter_map(|fork| fork.base) {",
            "for base in forks.filter_map(|fork| fork.base).take(0) {",
        )],
        test: SIMULATION,
    },
    Mutation {
        what: "recoveries: a replaced node stops only log 1",
        edits: &[(
            "protocol/src/lineages.rs",
            "self.first_log_conflict = conflict;",
            "self.first_log_conflict = conflict.filter(|_| false);",
        )],
        test: SIMULATION,
    },
    Mutation {
        what: "recoveries: the backup stops a guest",
        edits: &[(
            "backup/src/owner.rs",
            "replaced_ids.contains(&lineage_id)",
            "replaced_ids.contains(&lineage_id) || true",
        )],
        test: SIMULATION,
    },
    Mutation {
        what: "recoveries: an error of the store counts as silence",
        edits: &[(
            "backup/src/recovery/silence.rs",
            "Silence::begin(store, Duration::ZERO)?",
            "Silence::begin(store, Duration::ZERO).unwrap_or_else(|_| self.clone())",
        )],
        test: SIMULATION,
    },
    Mutation {
        what: "recoveries: a restore to a time includes the later records of an unfinished copy",
        edits: &[(
            "backup/src/restore/select.rs",
            "object.start.lsn >= end_lsn",
            "object.start.lsn >= end_lsn || true",
        )],
        test: SIMULATION,
    },
];
