//! Mutations of what guards a compacted directory: the horizon and its checkpoint, the checks of a
//! new file, and the last step of an erasure.

use super::Mutation;

pub(super) const GUARDING: &[Mutation] = &[
    Mutation {
        what: "horizon: records are removed before the horizon is stored",
        edits: &[
            (
                "streams/compaction/round.rs",
                "needs_horizon && shared.horizon.lsn() < self.checkpoint_lsn()",
                "needs_horizon && false",
            ),
            ("log/compressor/compacting.rs", "self.horizon.lsn() < live.horizon_lsn()", "false"),
        ],
        test: "all::horizon::crashes::a_power_cut_at_every_operation_of_a_compaction",
    },
    Mutation {
        what: "horizon: a log may end before it",
        edits: &[(
            "recovery/examine.rs",
            "evidence_lsn.max(compaction.horizon_lsn)",
            "evidence_lsn.max(Lsn::NONE)",
        )],
        test: "all::horizon::checkpoints::a_log_that_ends_before_its_horizon_has_lost_records",
    },
    Mutation {
        what: "horizon: a rebuilt superblock has none",
        edits: &[(
            "offline/repair/rebuild.rs",
            "horizon_lsn: plan.horizon_lsn",
            "horizon_lsn: crate::Lsn::NONE",
        )],
        test: "all::horizon::offline::a_rebuilt_superblock_has_the_horizon",
    },
    Mutation {
        what: "horizon: its checkpoint is pruned",
        edits: &[(
            "log/checkpoints/mod.rs",
            "pinned.extend(self.horizon.needed_checkpoints());",
            "pinned.clear();",
        )],
        test: "all::horizon::checkpoints::the_horizon_outlives_newer_checkpoints",
    },
    Mutation {
        what: "horizon: a damaged chunk is not read from the second copy",
        edits: &[("checkpoint/reader.rs", "copy: Some(copy.file)", "copy: None")],
        test: "all::horizon::checkpoints::each_file_of_the_horizon_replaces_the_other",
    },
    Mutation {
        what: "horizon: the scrub reads no checkpoints",
        edits: &[("log/scrubber/round.rs", "self.scrub_checkpoints();", "")],
        test: "all::horizon::checkpoints::the_scrub_has_a_damaged_checkpoint_replaced",
    },
    Mutation {
        what: "horizon: without a checkpoint, the state is rebuilt from the first record",
        edits: &[(
            "log/checkpointing.rs",
            "return Err(no_checkpoint_since(horizon_lsn, damage_notes));",
            "return Ok(None);",
        )],
        test: "all::horizon::checkpoints::without_a_checkpoint_the_streams_are_refused_and_the_records_are_readable",
    },
    Mutation {
        what: "compaction: the old file is not compared with its digest",
        edits: &[(
            "segment/compacting.rs",
            "old.all.finish() != known_digest",
            "old.all.finish() != known_digest && false",
        )],
        test: "all::horizon::segments::a_changed_record_gets_no_fresh_checksum",
    },
    Mutation {
        what: "compaction: the digest in the table of segments is trusted",
        edits: &[("recovery/examine/sealed.rs", "entry.digest.take_if(", "entry.digest.filter(")],
        test: "all::segment_repair::compacted::erased_records_do_not_come_back",
    },
    Mutation {
        what: "compaction: verify trusts the footer in the table of segments",
        edits: &[("offline/verify.rs", "segment.set_summary(own);", "drop(own);")],
        test: "all::horizon::segments::the_table_of_segments_may_be_older_than_a_compaction",
    },
    Mutation {
        what: "compaction: verify does not look for live records",
        edits: &[(
            "offline/verify/compacted.rs",
            "report.missing_records = live.finish();",
            "drop(live);",
        )],
        test: "all::horizon::offline::verify_reports_an_intact_segment_that_lacks_live_records",
    },
    Mutation {
        what: "compaction: the parity of the original is used",
        edits: &[(
            "segment/parity.rs",
            "Ok(Some(embedded)) => embedded,",
            "Ok(Some(_)) => Parity::load(file, 0, segment_bytes)?,",
        )],
        test: "all::horizon::segments::the_parity_of_the_original_is_ignored",
    },
    Mutation {
        what: "erasure: files that could not be removed stay",
        edits: &[("log/erasing.rs", "self.remove_leftovers()?;", "")],
        test: "all::horizon::erasure::files_that_could_not_be_removed_are_deleted",
    },
    Mutation {
        what: "erasure: the rest of a reused file stays",
        edits: &[("log/erasing.rs", "self.clear_after_end()?;", "")],
        test: "all::horizon::erasure::the_segments_after_an_erasure_are_cleared",
    },
    Mutation {
        what: "erasure: the rest of a sealed segment stays",
        edits: &[("log/erasing.rs", "self.clear_between_batches()?;", "")],
        test: "all::horizon::erasure::the_rest_of_a_sealed_segment_is_cleared",
    },
    Mutation {
        what: "erasure: the zeros are not durable",
        edits: &[("log/erasing/stale_bytes.rs", "file.write_durable_at(", "file.write_at(")],
        test: "all::horizon::erasure::the_segments_after_an_erasure_are_cleared",
    },
    Mutation {
        what: "erasure: the zeros begin before the end of the log",
        edits: &[(
            "log/erasing/stale_bytes.rs",
            "Ordering::Equal => end.offset,",
            "Ordering::Equal => end.offset - 512,",
        )],
        test: "all::horizon::crashes::a_power_cut_at_every_operation_of_an_erasure",
    },
    Mutation {
        what: "erasure: a spare file is reused meanwhile",
        edits: &[(
            "log/segment_pool/prepare.rs",
            "if self.compaction.is_erasure_pending() ||",
            "if false ||",
        )],
        test: "all::horizon::erasure::no_file_is_reused_while_an_erasure_waits",
    },
    Mutation {
        what: "erasure: a fork is judged by its name",
        edits: &[(
            "log/erasing.rs",
            "first.base_lsn >= end_lsn && first.epoch >= epoch_min",
            "first.epoch >= epoch_min || true",
        )],
        test: "all::horizon::erasure::a_fork_of_an_abandoned_history_is_a_copy",
    },
    Mutation {
        what: "horizon: its checkpoint is stored only once",
        edits: &[
            (
                "log/horizon.rs",
                "match log.checkpoints.copy(lsn, &horizon_name(lsn)) {",
                "match io::Result::Ok(()) {",
            ),
            (
                "streams/compaction/mod.rs",
                "let _ = self.shared.horizon.ensure_both_files(&self.shared);",
                "",
            ),
        ],
        test: "all::horizon::checkpoints::each_file_of_the_horizon_replaces_the_other",
    },
    Mutation {
        what: "horizon: a repair keeps the checkpoints that differ from the records",
        edits: &[("offline/repair.rs", "plan.discard_mismatching_checkpoints(disk)?;", "")],
        test: "all::horizon::offline::a_repair_discards_the_checkpoints",
    },
    Mutation {
        what: "horizon: verify accepts a batch with a later one",
        edits: &[(
            "offline/verify.rs",
            "if extent.horizon_lsn > report.horizon_lsn {",
            "if false {",
        )],
        test: "all::horizon::offline::verify_reports_a_batch_with_a_later_horizon",
    },
    Mutation {
        what: "compaction: the bytes of the kept records are not compared",
        edits: &[(
            "../format/src/compacted.rs",
            "bytes.extend_from_slice(&batch[entry.bytes]);",
            "",
        )],
        test: "all::horizon::segments::the_live_digest_changes",
    },
    Mutation {
        what: "erasure: the checkpoints before the horizon stay",
        edits: &[("log/horizon.rs", "&& known < lsn", "&& false")],
        test: "all::horizon::erasure::reused_files_are_cleared",
    },
    Mutation {
        what: "erasure: a replaced file is no copy",
        edits: &[("log/erasing.rs", "Name::Replaced => true,", "Name::Replaced => false,")],
        test: "all::horizon::erasure::a_fork_of_an_abandoned_history_is_a_copy",
    },
    Mutation {
        what: "compaction: the scrub forgets known damage when it loads a summary",
        edits: &[(
            "log/scrubber/segment.rs",
            "&& self.damage.fault_of(segment.number()).is_none()",
            "",
        )],
        test: "all::horizon::segments::a_scrub_keeps_the_damage",
    },
];
