//! Mutations of the rules by which backups are compacted, erased and restored.

use super::Mutation;

pub(super) const BACKUP_COMPACTION: &[Mutation] = &[
    Mutation {
        what: "backups: a copy through gaps ends without a checkpoint",
        edits: &[(
            "backup/src/copy/checkpoints.rs",
            "(horizon_lsn.get() > checkpoint_lsn)",
            "(false && horizon_lsn.get() > checkpoint_lsn)",
        )],
        test: "all::a_copy_through_gaps_brings_its_checkpoint",
    },
    Mutation {
        what: "backups: a copier replaces an object by a compacted one",
        edits: &[("backup/src/copy/batches.rs", "&& merged.new.horizon_lsn == Lsn::NONE", "")],
        test: "all::a_copy_never_replaces_an_object_by_a_compacted_one",
    },
    Mutation {
        what: "backups: a restore ends before the horizon",
        edits: &[(
            "backup/src/plan.rs",
            "start_lsn = start_lsn.max(lsn);",
            "start_lsn = start_lsn.min(lsn);",
        )],
        test: "all::a_point_before_the_horizon_is_refused",
    },
    Mutation {
        what: "backups: a prune compacts although compaction is off",
        edits: &[(
            "backup/src/compact.rs",
            "compacts = live.is_compaction_on;",
            "compacts = true;",
        )],
        test: "all::a_prune_compacts_only_if_compaction_is_on",
    },
    Mutation {
        what: "backups: a prune gives up restore points within the kept time",
        edits: &[("backup/src/prune.rs", "if is_old_enough {", "if is_old_enough || true {")],
        test: "all::a_prune_compacts_nothing_within_the_kept_time",
    },
    Mutation {
        what: "backups: a prune does not wait for a consumer",
        edits: &[("backup/src/compact.rs", ".min(live.consumed_lsn)", "")],
        test: "all::a_prune_keeps_what_a_consumer_of_the_log_has_not_read",
    },
    Mutation {
        what: "backups: a prune trusts a wrong checkpoint",
        edits: &[("backup/src/compact/check.rs", "Err(BackupError::TableDiffers(lsn))", "Ok(())")],
        test: "all::a_wrong_checkpoint_removes_nothing",
    },
    Mutation {
        what: "backups: a new object is not read back",
        edits: &[("backup/src/compact/object.rs", "!= old_summary {", "!= old_summary && false {")],
        test: "all::an_object_that_changes_on_its_way_is_not_listed",
    },
    Mutation {
        what: "backups: an overtaken prune lists its objects",
        edits: &[(
            "backup/src/compact.rs",
            "span_of_oldest_checkpoint(manifest, &self.cut.checkpoint)?;",
            "",
        )],
        test: "all::an_overtaken_prune_lists_no_deleted_object",
    },
    Mutation {
        what: "backups: the spare manifest lists deleted objects",
        edits: &[("backup/src/edit.rs", "store_spare_manifest(store, head)?;", "")],
        test: "all::an_interrupted_prune_leaves_all_live_records",
    },
    Mutation {
        what: "backups: an erasure drops the live records before its checkpoint",
        edits: &[("backup/src/erase.rs", "Lsn::new(checkpoint.first_lsn).min(lsn)", "lsn")],
        test: "all::an_erasure_leaves_the_marker_in_no_object",
    },
    Mutation {
        what: "backups: an erasure that does not fit counts as done",
        edits: &[("backup/src/erase.rs", "if compacted.unremoved.is_empty() {", "if true {")],
        test: "all::a_backup_names_the_trim_for_a_bundle_that_does_not_fit",
    },
    Mutation {
        what: "backups: an erasure leaves unlisted objects",
        edits: &[(
            "backup/src/compact/unlisted.rs",
            "if !is_awaited {",
            "if false && !is_awaited {",
        )],
        test: "all::an_erasure_deletes_unlisted_objects",
    },
    Mutation {
        what: "backups: an erasure deletes an object that a prune is about to list",
        edits: &[(
            "backup/src/compact/unlisted.rs",
            "if !is_awaited {",
            "if true || !is_awaited {",
        )],
        test: "all::an_erasure_deletes_unlisted_objects",
    },
    Mutation {
        what: "backups: a restored log has no horizon",
        edits: &[("backup/src/restore/build.rs", "self.install_horizon(&replica)?;", "")],
        test: "all::a_restored_log_has_the_horizon_and_goes_on",
    },
    Mutation {
        what: "backups: a salvage ends before the horizon",
        edits: &[(
            "backup/src/restore/build.rs",
            "&& log_end.lsn >= self.least_end_lsn(replica)",
            "",
        )],
        test: "all::salvage_reaches_the_horizon_without_the_last_object",
    },
];
