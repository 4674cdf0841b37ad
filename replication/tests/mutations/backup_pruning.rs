//! Mutations of the rules by which a server prunes its backup, and by which copies, prunes and
//! erasures share one.

use super::Mutation;

pub(super) const BACKUP_PRUNING: &[Mutation] = &[
    Mutation {
        what: "backups: a server gives up the restore points of the period",
        edits: &[(
            "server/src/node/operator/backup/pruning.rs",
            ".saturating_sub(period_ms)",
            ".max(period_ms)",
        )],
        test: "all::a_backup_levels_off_without_an_operator",
    },
    Mutation {
        what: "backups: a server copies too few checkpoints for a short period",
        edits: &[(
            "backup/src/copy/checkpoints.rs",
            "interval.min(CHECKPOINT_INTERVAL_MAX)",
            "interval.max(CHECKPOINT_INTERVAL_MAX)",
        )],
        test: "all::a_backup_levels_off_without_an_operator",
    },
    Mutation {
        what: "backups: a failed prune is not reported",
        edits: &[(
            "server/src/node/operator/backup/pruning.rs",
            "self.error.clone()",
            "self.error.clone().filter(|_| false)",
        )],
        test: "all::a_failed_prune_is_reported",
    },
    Mutation {
        what: "backups: a copier finishes all deletions of a prune before it copies",
        edits: &[("backup/src/copy.rs", "if is_in_a_hurry &&", "if false && is_in_a_hurry &&")],
        test: "all::the_deletions_of_a_prune_do_not_hold_up_the_copying",
    },
    Mutation {
        what: "backups: only an unchecked checkpoint follows compacted objects",
        edits: &[(
            "backup/src/copy/checkpoints.rs",
            "if self.uncovered_horizon().is_none() {",
            "if true || self.uncovered_horizon().is_none() {",
        )],
        test: "all::a_checkpoint_behind_gaps_is_checked",
    },
    Mutation {
        what: "backups: a damaged description of the last round skips the check",
        edits: &[(
            "backup/src/compact/history.rs",
            "(self.lsn, self.time_ms) == (checkpoint.lsn, checkpoint.time_ms)",
            "self.lsn == checkpoint.lsn",
        )],
        test: "all::a_damaged_description_of_the_last_round_skips_no_check",
    },
    Mutation {
        what: "backups: an erasure reads the objects that were listed before its cut",
        edits: &[(
            "backup/src/compact.rs",
            "let listed = &work.compacted.outline;",
            "let listed = before_cut;",
        )],
        test: "all::an_erasure_follows_a_prune_that_overtakes_it",
    },
    Mutation {
        what: "backups: a late copy leaves its objects",
        edits: &[(
            "backup/src/copy.rs",
            "delete_late_uploads(&*self.store, uploaded)",
            "delete_late_uploads(&*self.store, uploaded[..0].to_vec())",
        )],
        test: "all::a_late_copy_leaves_no_erased_text",
    },
    Mutation {
        what: "backups: a late prune leaves its objects",
        edits: &[(
            "backup/src/compact/object.rs",
            "uploaded.lock().push(object.name());",
            "uploaded.lock().clear();",
        )],
        test: "all::a_late_prune_leaves_no_erased_text",
    },
    Mutation {
        what: "backups: a failed copy deletes an object that another one may list",
        edits: &[(
            "backup/src/compact/unlisted.rs",
            "self.contains(name) &&",
            "(self.contains(name) || true) &&",
        )],
        test: "all::a_failed_copy_keeps_the_object_that_another_one_is_about_to_list",
    },
    Mutation {
        what: "backups: a prune trusts a backdated checkpoint",
        edits: &[("backup/src/prune.rs", ".max(recent_count + 1)", ".max(recent_count.min(1))")],
        test: "all::a_backdated_checkpoint_costs_no_restore_point",
    },
    Mutation {
        what: "backups: an erasure keeps a checkpoint at the start of the backup",
        edits: &[("backup/src/erase.rs", "lsn_min = end_lsn.next();", "lsn_min = end_lsn;")],
        test: "all::an_erasure_removes_a_checkpoint_at_the_start_of_the_backup",
    },
];
