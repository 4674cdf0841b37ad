//! Mutations of a replicated log.

use super::Mutation;

pub(super) const REPLICATING: &[Mutation] = &[
    Mutation {
        what: "replica: a late commit is forgotten at the close",
        edits: &[(
            "log/maintenance/watermark.rs",
            "stored.is_durable = false;",
            "stored.is_durable &= true;",
        )],
        test: "all::replica::a_late_commit_survives_a_close",
    },
    Mutation {
        what: "replica: a promise gets a response before it is durable",
        edits: &[(
            "replica.rs",
            "result.map_err(|failure| shared.health.handle_superblock_failure(failure))?;",
            "let _ = result;",
        )],
        test: "all::replica::a_promise_survives_a_power_cut",
    },
    Mutation {
        what: "replica: the durable LSN of another replica counts as evidence",
        edits: &[(
            "recovery/examine/search.rs",
            "if was_leader { batch.proven_lsn() } else { Lsn::NONE }",
            "let _ = was_leader; batch.proven_lsn()",
        )],
        test: "all::replica::a_follower_continues_after_a_power_cut",
    },
    Mutation {
        what: "replica: a sealed segment after damage does not count as evidence",
        edits: &[(
            "recovery/examine/search.rs",
            "                self.record_recognized_header(durable_lsn, distance);\n",
            "                let _ = durable_lsn;\n",
        )],
        test: "unit::sealed_segments_behind_damage",
    },
    Mutation {
        what: "replica: old data of a recycled file stays after the last batch",
        edits: &[(
            "log/maintenance/seal.rs",
            "in chunks(extent.end_offset..header.data_end(), CLEARED_CHUNK_BYTES) {",
            "in chunks(extent.end_offset..extent.end_offset, CLEARED_CHUNK_BYTES) {",
        )],
        test: "all::replica::replicas_are_identical",
    },
    Mutation {
        what: "replica: a segment that is truncated at its end stays sealed",
        edits: &[(
            "../format/src/superblock.rs",
            "(trailer.segment, trailer.end_offset) >= (self.segment, self.offset)",
            "(trailer.segment, trailer.end_offset) > (self.segment, self.offset)",
        )],
        test: "all::replica::divergence::a_diverged_end",
    },
    Mutation {
        what: "replica: batches of an epoch that was not promised are appended",
        edits: &[(
            "replica/appending.rs",
            "if newest_epoch > shared.superblock.epoch() {",
            "if false {",
        )],
        test: "all::replica::a_follower_accepts_only_the_promised_epoch",
    },
    Mutation {
        what: "replica: committed records are truncated",
        edits: &[(
            "log/truncate.rs",
            "if lsn < commit_lsn.min(end.lsn) {",
            "if false && lsn < commit_lsn {",
        )],
        test: "all::replica::keeping::committed_records",
    },
    Mutation {
        what: "replica: uncommitted records are trimmed",
        edits: &[
            (
                "log/checkpoints/needed.rs",
                "let committed_lsn = if self.config.is_replica {",
                "let committed_lsn = if false {",
            ),
            ("log/retention.rs", "assert_droppable(log, maintenance, segment);", ""),
        ],
        test: "all::replica::keeping::a_replica_trims_only",
    },
    Mutation {
        what: "replica: the last committed record is trimmed",
        edits: &[
            (
                "log/checkpoints/needed.rs",
                "Lsn::new(self.reads.commit_lsn().get().saturating_sub(1))",
                "self.reads.commit_lsn()",
            ),
            ("log/retention.rs", "assert_droppable(log, maintenance, segment);", ""),
        ],
        test: "all::replica::keeping::a_replica_trims_only",
    },
    Mutation {
        what: "replica: more than the limit is retained for other replicas",
        edits: &[(
            "log/retention/followers.rs",
            "            && due_bytes <= self.bytes_max.load(Ordering::Acquire)\n",
            "            && due_bytes < u64::MAX\n",
        )],
        test: "all::replica::keeping::segments_are_kept_for_other_replicas",
    },
    Mutation {
        what: "replica: nothing is retained for other replicas",
        edits: &[(
            "log/retention/followers.rs",
            "segment >= self.segment.load(Ordering::Acquire)",
            "false",
        )],
        test: "all::replica::keeping::segments_are_kept_for_other_replicas",
    },
    Mutation {
        what: "snapshot: it replaces a log that contains its start",
        edits: &[(
            "replica/snapshot.rs",
            "if shared.holds(start).map_err(ChangeError::Unreadable)? {",
            "if false {",
        )],
        test: "all::snapshot_install::a_refused_snapshot",
    },
    Mutation {
        what: "snapshot: it replaces a log with more committed records",
        edits: &[(
            "replica/snapshot.rs",
            "if start.lsn < commit_lsn.min(durable_lsn) {",
            "if false {",
        )],
        test: "all::snapshot_install::a_refused_snapshot",
    },
    Mutation {
        what: "snapshot: it is installed without its checkpoint",
        edits: &[(
            "log/open/recover.rs",
            "if self.superblock.current().cut.installs_snapshot() || has_transfer {",
            "if has_transfer && false {",
        )],
        test: "all::snapshot_install::a_snapshot_replaces_a_log",
    },
    Mutation {
        what: "snapshot: its checkpoint counts as evidence",
        edits: &[(
            "checkpoint/mod.rs",
            "if opened.is_some() && was_written_locally {",
            "if opened.is_some() && (was_written_locally || true) {",
        )],
        test: "all::snapshot_install::a_snapshot_replaces_a_log",
    },
    Mutation {
        what: "replica: data loss is not recorded",
        edits: &[("log/damage.rs", "superblock.missing = Missing {", "let _ = Missing {")],
        test: "all::replica::damaged",
    },
    Mutation {
        what: "replica: damaged records are discarded without a copy",
        edits: &[(
            "recovery/cut.rs",
            "if superblock.current().cut.kind == CutKind::Damage {",
            "if superblock.current().cut.kind == CutKind::BeginsAnew {",
        )],
        test: "all::replica::damaged",
    },
    Mutation {
        what: "a log that is not replicated discards damage",
        edits: &[(
            "log/damage.rs",
            "if !(self.config.is_replica && self.config.gives_up_damage) {",
            "if !self.config.gives_up_damage {",
        )],
        test: "all::replica::damaged",
    },
    Mutation {
        what: "replica: a block that is unreadable for a moment is discarded",
        edits: &[(
            "log/damage.rs",
            "if now_ms.saturating_sub(unchanged_since_ms) >= OUTAGE_MS_MAX {",
            "if now_ms >= unchanged_since_ms {",
        )],
        test: "all::replica::damaged",
    },
    Mutation {
        what: "replica: records that were unreadable for a moment are reported as torn",
        edits: &[(
            "recovery/examine/unreadable.rs",
            "            && self.found.corruption.is_none()\n        {\n",
            "            && false\n        {\n",
        )],
        test: "all::replica::damaged",
    },
    Mutation {
        what: "replica: discarded records must be readable",
        edits: &[(
            "../format/src/superblock.rs",
            "            && restore.end_lsn == Lsn::NONE\n",
            "            && restore.end_lsn > Lsn::NONE\n",
        )],
        test: "all::replica::damaged",
    },
    Mutation {
        what: "replica: a new lineage keeps the state of lost records",
        edits: &[(
            "log/truncate.rs",
            "            superblock.beginning.state_lsn = Lsn::NONE;\n",
            "",
        )],
        test: "all::snapshot_install::a_new_lineage_has_no_state_of_lost_records",
    },
    Mutation {
        what: "replica: a trimmed log continues without a state",
        edits: &[(
            "log/damage.rs",
            "if !has_state && later_state_lsn",
            "if false && later_state_lsn",
        )],
        test: "all::replica::damaged",
    },
    Mutation {
        what: "replica: batches are appended at any position",
        edits: &[("wal/writer/replicated.rs", "            chain.accept(header)?;\n", "")],
        test: "all::replica::batches_that_do_not_continue",
    },
    Mutation {
        what: "replica: a position is identified only by its LSN",
        edits: &[(
            "replica/raw_reader.rs",
            "local.lsn == position.lsn && local.link == position.link",
            "local.lsn == position.lsn",
        )],
        test: "all::replica::divergence::a_position_of_another_log_is_refused",
    },
    Mutation {
        what: "replica: a damaged epoch start is skipped",
        edits: &[(
            "epoch_history.rs",
            "        self.forget_through(extent.last_epoch);\n        false\n",
            "        false\n",
        )],
        test: "all::replica::divergence::a_damaged_epoch_start_hides_earlier_epochs",
    },
    Mutation {
        what: "replica: an epoch start with a damaged body is skipped",
        edits: &[(
            "epoch_history.rs",
            "if batch.record_count == 0 && !batch.body_is_whole(bytes) {",
            "if false && !batch.body_is_whole(bytes) {",
        )],
        test: "all::replica::divergence::a_damaged_epoch_start_hides_earlier_epochs",
    },
    Mutation {
        what: "replica: an epoch starts without a promise",
        edits: &[(
            "replica/appending.rs",
            "if !is_promised_to_self || promise.epoch",
            "if (!is_promised_to_self && false) || promise.epoch",
        )],
        test: "all::replica::promised_epochs_only_increase",
    },
    Mutation {
        what: "replica: a follower uses its own segment length",
        edits: &[(
            "wal/writer/replicated.rs",
            "let Some(next) = self.take_next_segment(header.segment_bytes) else {",
            "let Some(next) = self.next_segment.take() else {",
        )],
        test: "all::replica::followers_use_the_segment_lengths_of_the_leader",
    },
];
