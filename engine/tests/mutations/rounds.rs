//! Mutations of when a round of compaction starts, and by which checkpoint it judges.

use super::Mutation;

pub(super) const ROUNDS: &[Mutation] = &[
    Mutation {
        what: "rounds: the short undo window passes the end of the backup",
        edits: &[(
            "streams/retention/short_window.rs",
            "window_start_lsn.min(restorable.end)",
            "window_start_lsn",
        )],
        test: "all::horizon::rounds::a_backup_shortens_the_undo_window",
    },
    Mutation {
        what: "rounds: a new backup shortens the undo window",
        edits: &[(
            "streams/retention/short_window.rs",
            "(restorable.start <= undo_lsn)",
            "(restorable.start <= undo_lsn.max(Lsn::MAX))",
        )],
        test: "all::horizon::rounds::a_backup_shortens_the_undo_window",
    },
    Mutation {
        what: "rounds: a checkpoint with uncommitted records becomes the horizon",
        edits: &[(
            "streams/compaction/planning.rs",
            "let usable = self.view.first_lsn()..=self.committed_lsn();",
            "let usable = self.view.first_lsn()..=self.view.end_lsn();",
        )],
        test: "all::horizon::rounds::a_checkpoint_with_an_uncommitted_deletion",
    },
    Mutation {
        what: "rounds: the horizon stays before the active segment",
        edits: &[(
            "streams/compaction/planning.rs",
            "let usable = self.view.first_lsn()..=self.committed_lsn();",
            "let active_lsn = self.shared.reads.segments().last().unwrap().header.base_lsn; let usable = self.view.first_lsn()..=self.committed_lsn().min(active_lsn);",
        )],
        test: "all::horizon::full_disk::a_replica_takes_appends_again",
    },
    Mutation {
        what: "rounds: records are removed while a loss is not accepted",
        edits: &[(
            "streams/compaction/live.rs",
            "table.filter(|table| table.check_no_lost_operations().is_ok())",
            "table",
        )],
        test: "all::horizon::rounds::nothing_is_removed_until_a_loss_is_accepted",
    },
    Mutation {
        what: "rounds: a checkpoint without streams is reported as a loss",
        edits: &[(
            "streams/compaction/planning.rs",
            "if !self.inputs.lock().has_loss => Ok(None),",
            "if false => Ok(None),",
        )],
        test: "all::horizon::rounds::a_checkpoint_from_before_the_first_stream",
    },
    Mutation {
        what: "rounds: the backup is not waited for",
        edits: &[(
            "streams/compaction/planning.rs",
            "if is_needed(holds.backup_segment) &&",
            "if false && is_needed(holds.backup_segment) &&",
        )],
        test: "all::horizon::rounds::a_routine_round_waits",
    },
    Mutation {
        what: "rounds: a receiving replica is not waited for",
        edits: &[(
            "streams/compaction/planning.rs",
            "if is_needed(holds.replica_segment) =>",
            "if false && is_needed(holds.replica_segment) =>",
        )],
        test: "all::horizon::rounds::a_routine_round_waits",
    },
    Mutation {
        what: "rounds: one starts before the holds are known",
        edits: &[(
            "streams/compaction/planning.rs",
            "None => return Some(CompactionWait::Replica),",
            "None => {}",
        )],
        test: "all::horizon::rounds::a_routine_round_waits",
    },
    Mutation {
        what: "rounds: an erasure waits for the backup",
        edits: &[(
            "streams/compaction/planning.rs",
            "_ if purpose != Purpose::Routine => {}",
            "_ if purpose == Purpose::FullDisk => {}",
        )],
        test: "all::segment_repair::compacted::an_erasure_waits_only",
    },
    Mutation {
        what: "rounds: a routine one starts just before an erasure",
        edits: &[(
            "streams/compaction/mod.rs",
            "work.round.is_none() && !is_erasure_near",
            "work.round.is_none()",
        )],
        test: "all::horizon::rounds::no_routine_round_starts",
    },
    Mutation {
        what: "rounds: an erasure that lacks space blocks the others",
        edits: &[(
            "streams/compaction/mod.rs",
            "Some(round) if matches!(round.purpose, Purpose::Erasure(_)) => {",
            "Some(round) if false => {",
        )],
        test: "all::horizon::rounds::an_erasure_that_lacks_space",
    },
    Mutation {
        what: "rounds: a full disk is read again and again",
        edits: &[(
            "streams/compaction/planning.rs",
            "self.resume(obstacle, Purpose::FullDisk)?;",
            "",
        )],
        test: "all::horizon::rounds::a_full_disk_is_not_read_again",
    },
    Mutation {
        what: "rounds: a repeated erasure waits for the commit of a consumer",
        edits: &[(
            "streams/stream_log/compacting.rs",
            "let end_lsn = self.lowest_equal_erasure(end_lsn);",
            "",
        )],
        test: "all::streams::compaction::a_consumer_of_the_log_holds",
    },
    Mutation {
        what: "rounds: a restart loses the checkpoints of the undo window",
        edits: &[(
            "log/checkpoints/mod.rs",
            "if undo_lsn == 0 && self.compaction.is_on() {",
            "if false {",
        )],
        test: "all::horizon::rounds::frequent_restarts",
    },
    Mutation {
        what: "rounds: the index is purged before the horizon moves",
        edits: &[(
            "streams/compaction/mod.rs",
            "if round.needs_purge() && round.checkpoint_lsn() <= self.shared.horizon.lsn() {",
            "if true {",
        )],
        test: "all::streams::compacted::the_index_keeps_dead_entries",
    },
    Mutation {
        what: "rounds: a paused directory compacts",
        edits: &[(
            "streams/compaction/mod.rs",
            "if self.shared.config.compact == Some(false) {",
            "if false {",
        )],
        test: "all::streams::compaction::a_paused_directory",
    },
    Mutation {
        what: "rounds: an erasure leaves a file that would hardly shrink",
        edits: &[(
            "streams/compaction/round.rs",
            "Purpose::Erasure(_) => true,",
            "Purpose::Erasure(_) => estimate.new_file_bytes <= estimate.file_bytes / 3 * 2,",
        )],
        test: "all::horizon::erasure",
    },
    Mutation {
        what: "rounds: an erasure leaves the text in the active segment",
        edits: &[
            ("streams/append/submit.rs", "shared.end_segment_before(plan.erase_lsn());", ""),
            (
                "streams/compaction/planning.rs",
                "segment.is_sealed().then(|| segment.extent().end_lsn),",
                "Some(if segment.is_sealed() { segment.extent().end_lsn } else { segment.header.base_lsn }),",
            ),
        ],
        test: "all::horizon::erasure::reused_files_are_cleared",
    },
    Mutation {
        what: "rounds: an erasure by age follows a clock that has jumped",
        edits: &[("config.rs", "|| self.guards_time", "")],
        test: "all::clock::no_age_is_known_after_a_jump_of_a_guarded_clock",
    },
    Mutation {
        what: "rounds: an erasure by age uses a time that is no longer stored",
        edits: &[(
            "log/retention/trusted_clock.rs",
            "stored_ms > 0 && log.retention.depends_on_record_age(&log.config)",
            "stored_ms > 0",
        )],
        test: "all::clock::a_time_that_is_no_longer_stored_does_not_count",
    },
    Mutation {
        what: "rounds: a backup leaves an undo window of 10 minutes",
        edits: &[(
            "streams/retention/reclaim.rs",
            "trusted_ms.saturating_sub(SHORT_UNDO_MS)",
            "trusted_ms.saturating_sub(SHORT_UNDO_MS / 3)",
        )],
        test: "all::horizon::rounds::a_deletion_stays_for_the_short_window",
    },
    Mutation {
        what: "rounds: a backup does not shorten the undo window",
        edits: &[(
            "streams/retention/reclaim.rs",
            "trusted_ms.saturating_sub(SHORT_UNDO_MS)",
            "trusted_ms.saturating_sub(SHORT_UNDO_MS * 48)",
        )],
        test: "all::horizon::rounds::a_backup_shortens_the_undo_window",
    },
    Mutation {
        what: "rounds: the log still relies on a backup that has failed",
        edits: &[(
            "log/compaction_control.rs",
            "*self.shared.compaction.restorable_lsns.lock() = restorable_lsns;",
            "if restorable_lsns.is_some() { *self.shared.compaction.restorable_lsns.lock() = restorable_lsns; }",
        )],
        test: "all::horizon::rounds::a_deletion_stays_for_the_short_window",
    },
    Mutation {
        what: "rounds: a round waits until half has died",
        edits: &[("streams/compaction/planning.rs", "(live.bytes / 8)", "(live.bytes / 2)")],
        test: "all::horizon::rounds::a_round_starts_when_an_eighth",
    },
];
