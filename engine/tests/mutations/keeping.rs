//! Mutations of checkpoints, parity, the scrub, repair, and the deadline of a stalled disk.

use super::Mutation;

pub(super) const KEEPING: &[Mutation] = &[
    Mutation {
        what: "parity: the checksum of a rebuilt unit is not checked",
        edits: &[(
            "segment/parity.rs",
            "if !self.checksums.data_is_intact(slab, unit, rebuilt) {",
            "if false && !self.checksums.data_is_intact(slab, unit, rebuilt) {",
        )],
        test: "all::parity::d6_a_wrongly_rebuilt",
    },
    Mutation {
        what: "parity: the checksum of a parity unit is not checked",
        edits: &[(
            "segment/parity.rs",
            "&& self.checksums.parity_is_intact(slab, unit, &unit_bytes);",
            "; let _ = UnitChecksums::parity_is_intact;",
        )],
        test: "all::parity::d6_damage_of_the_parity",
    },
    Mutation {
        what: "parity: the file is renamed before it is synced",
        edits: &[("segment/parity/writer.rs", "        self.file.sync()\n", "        Ok(())\n")],
        test: "all::parity::a_power_cut_while_parity_is_written",
    },
    Mutation {
        what: "parity: the file is renamed before it is complete",
        edits: &[(
            "log/scrubber/segment.rs",
            "NewFile::create(&*self.disk, &name, parity_bytes)",
            "NewFile::create_with_suffix(&*self.disk, &name, \"\", parity_bytes)",
        )],
        test: "all::parity::a_power_cut_while_parity_is_written",
    },
    Mutation {
        what: "parity: the units of a slab are written at the offset of another one",
        edits: &[(
            "segment/parity/writer.rs",
            "self.file.write_at(&units, self.start + layout.parity_offset(slab, 0))?;",
            "self.file.write_at(&units, self.start + layout.parity_offset(0, 0))?;",
        )],
        test: "all::parity::a_real_log",
    },
    Mutation {
        what: "parity: a slab is read at the offset of another one",
        edits: &[(
            "segment/parity.rs",
            "let start = to_u64(slab * SLAB_BYTES);\n        let mut bytes",
            "let start = to_u64(slab.saturating_sub(1) * SLAB_BYTES);\n        let mut bytes",
        )],
        test: "all::parity::a_real_log",
    },
    Mutation {
        what: "parity: the parity of another log is accepted",
        edits: &[(
            "segment/parity.rs",
            "if parity.header.log_id != log_id {",
            "if parity.header.log_id != log_id && false {",
        )],
        test: "all::parity::d16_",
    },
    Mutation {
        what: "parity: the parity of another segment is accepted",
        edits: &[
            (
                "segment/parity.rs",
                "if parity.header.segment != segment {",
                "if parity.header.segment != segment && false {",
            ),
            ("segment/parity.rs", "return Err(Fault::Chain.into());", ""),
        ],
        test: "all::parity::d16_",
    },
    Mutation {
        what: "parity: an open keeps the parity of a dropped segment",
        edits: &[("log/open/clean_up.rs", "None => disk.remove(name)?,", "None => {}")],
        test: "all::parity::parity_is_removed_with",
    },
    Mutation {
        what: "scrub: a repaired segment is not read back",
        edits: &[(
            "segment/parity.rs",
            "if self.matches(file, progress) { Ok(()) } else { Err(new_damage_error()) }",
            "Ok(())",
        )],
        test: "all::parity::d11_",
    },
    Mutation {
        what: "scrub: a repaired segment is renamed before it is synced",
        edits: &[("segment/parity.rs", "        file.sync()?;\n", "")],
        test: "all::parity::a_power_cut_while_a_segment_is_repaired",
    },
    Mutation {
        what: "scrub: a segment is repaired in place",
        edits: &[(
            "log/scrubber/segment.rs",
            "NewFile::create_with_suffix(&*self.disk, &name, SCRUB_SUFFIX, bytes)?;",
            "NewFile::create_with_suffix(&*self.disk, &name, {_ = SCRUB_SUFFIX; \"\"}, bytes)?;",
        )],
        test: "all::parity::a_power_cut_while_a_segment_is_repaired",
    },
    Mutation {
        what: "scrub: readers do not switch to the repaired file",
        edits: &[("log/scrubber/segment.rs", "        segment.handle_replaced();\n", "")],
        test: "all::parity::readers_switch",
    },
    Mutation {
        what: "scrub: parity is computed from batches that were not verified",
        edits: &[("segment/batches/assembler.rs", "if header.body_is_whole(batch) {", "if true {")],
        test: "all::parity::a_damaged_segment_gets_no_parity",
    },
    Mutation {
        what: "verify: the digest is not compared",
        edits: &[(
            "offline/verify.rs",
            ".any(|stored| *stored != digest)",
            ".any(|stored| *stored != digest && false)",
        )],
        test: "all::parity::d12_",
    },
    Mutation {
        what: "scrub: damage that cannot be repaired is not reported",
        edits: &[(
            "log/scrubber/mod.rs",
            "Ok(Outcome::Damaged(corruption)) => self.record_segment_damage(segment, corruption),",
            "Ok(Outcome::Damaged(corruption)) => drop(corruption),",
        )],
        test: "all::parity::d6_as_many",
    },
    Mutation {
        what: "scrub: damaged parity is not repaired",
        edits: &[(
            "log/scrubber/segment.rs",
            "if !parity.is_intact() {",
            "if !parity.is_intact() && false {",
        )],
        test: "all::parity::d6_damage_of_the_parity",
    },
    Mutation {
        what: "scrub: the digest is not compared",
        edits: &[(
            "log/scrubber/segment.rs",
            "Scan::Intact(digest) if digest == parity.header.digest => None,",
            "Scan::Intact(digest) if digest == parity.header.digest || true => None,",
        )],
        test: "all::parity::d12_",
    },
    Mutation {
        what: "scrub: two threads scrub at once",
        edits: &[(
            "log/scrubber/mod.rs",
            "let _lock = self.scrub_lock.lock_after_others().map_err(io::Error::other)?;",
            "",
        )],
        test: "all::parity::a_power_cut_while_two_scrub",
    },
    Mutation {
        what: "repair: it changes files without confirmation",
        edits: &[(
            "offline/repair.rs",
            "if !matches!(mode, Mode::CarryOutIf(is_approved) if is_approved(&report)) {",
            "if false {",
        )],
        test: "all::repair::what_is_replaced_is_kept",
    },
    Mutation {
        what: "repair: replaced files are not kept",
        edits: &[
            (
                "offline/repair/rebuild.rs",
                "kept.extend(keep(disk, &name)?); return rename_durably(disk, file);",
                "return rename_durably(disk, file);",
            ),
            (
                "offline/repair/rebuild.rs",
                "kept.extend(keep(disk, &name)?); return install_changed_segment(",
                "return install_changed_segment(",
            ),
        ],
        test: "all::repair::what_is_replaced_is_kept",
    },
    Mutation {
        what: "repair: parity is removed before the repaired segment is durable",
        edits: &[("offline/repair/rebuild.rs", "interim_file.publish()?;", "drop(interim_file);")],
        test: "all::repair::a_power_cut_during_a_partial_repair_from_parity",
    },
    Mutation {
        what: "repair: segments after a torn tail count as a loss",
        edits: &[(
            "offline/repair/plan.rs",
            "files.retain(|number, _| number <= segment);",
            "_ = segment;",
        )],
        test: "all::repair::a_torn_tail_is_no_loss",
    },
    Mutation {
        what: "repair: a first segment without a header counts as trimmed",
        edits: &[("offline/repair/new_superblock.rs", ".range(..first.segment)", ".range(..0)")],
        test: "all::repair::d9_the_superblock_and_the_first_header_are_damaged",
    },
    Mutation {
        what: "repair: the original is removed before its second name is durable",
        edits: &[(
            "directory/originals.rs",
            "Ok(()) => disk.sync_directory(),",
            "Ok(()) => Ok(()),",
        )],
        test: "all::repair::a_power_cut_during_a_repair_from_parity",
    },
    Mutation {
        what: "repair: a new segment is renamed before it is synced",
        edits: &[(
            "segment/rewriter.rs",
            "        file.sync()?;\n        let mut read_extent",
            "        let mut read_extent",
        )],
        test: "all::repair::a_power_cut_during_a_repair",
    },
    Mutation {
        what: "repair: a new segment is not read back",
        edits: &[(
            "segment/rewriter.rs",
            "if read_extent == self.extent && check_header_and_footer(&*file, header, &read_extent, index)?.is_none() {",
            "if (check_header_and_footer, index, read_extent).1.is_some() || true {",
        )],
        test: "all::repair::d11_",
    },
    Mutation {
        what: "repair: it returns before its names are durable",
        edits: &[
            (
                "offline/repair/rebuild.rs",
                "file.rename()?; disk.sync_directory()",
                "_ = disk; file.rename().map(drop)",
            ),
            (
                "offline/repair/rebuild.rs",
                "    disk.sync_directory().map_err(|error| IoFailure::new(\"sync\", &disk.describe(), \
                 error))?;\n",
                "",
            ),
        ],
        test: "all::repair::a_power_cut_during_a_repair",
    },
    Mutation {
        what: "repair: the LSNs of lost records are assigned again",
        edits: &[
            (
                "offline/repair/survey.rs",
                "if self.evidence_lsn > end_lsn {",
                "if self.evidence_lsn > end_lsn && false {",
            ),
            (
                "offline/repair/survey.rs",
                "if lost_lsn > walk.chain().lsn {",
                "if lost_lsn > walk.chain().lsn && false {",
            ),
        ],
        test: "all::repair::d13_",
    },
    Mutation {
        what: "repair: the parity of a replaced segment is kept",
        edits: &[(
            "offline/repair/rebuild.rs",
            "remove_if_exists(disk, &parity::file_name(number))?;",
            "let _ = parity::file_name;",
        )],
        test: "all::repair::a_partial_repair_drops_parity_and_digest",
    },
    Mutation {
        what: "repair: the table with a replaced segment is kept",
        edits: &[(
            "offline/repair/rebuild.rs",
            "remove_if_exists(disk, &checkpoint_name(Kind::Segments, lsn))?;",
            "let _ = lsn;",
        )],
        test: "all::repair::a_partial_repair_drops_parity_and_digest",
    },
    Mutation {
        what: "repair: damaged checkpoints are kept",
        edits: &[(
            "offline/repair/rebuild.rs",
            "plan.damaged_files.iter().chain(",
            "plan.damaged_files.iter().take(0).chain(",
        )],
        test: "all::repair::d8_",
    },
    Mutation {
        what: "repair: the epochs of checkpoints are ignored",
        edits: &[(
            "offline/repair/new_superblock.rs",
            "epoch = epoch.max(reader.header.epoch);",
            "let _ = reader;",
        )],
        test: "all::repair::d9_an_epoch",
    },
    Mutation {
        what: "checkpoints: the newest ones are removed",
        edits: &[(
            "checkpoint/mod.rs",
            "let lsns = list(disk, kind)?;",
            "let mut lsns = list(disk, kind)?; lsns.reverse();",
        )],
        test: "all::checkpoints::trim_stops",
    },
    Mutation {
        what: "checkpoints: no table without uncommitted segments is kept",
        edits: &[(
            "checkpoint/mod.rs",
            "|| committed_index == Some(index)",
            "|| (committed_index == Some(index) && false)",
        )],
        test: "unit::one_stays_that_no_cut",
    },
    Mutation {
        what: "checkpoints: one is taken of records that are not durable",
        edits: &[(
            "log/checkpoints/mod.rs",
            "if lsn > durable_lsn || lsn < Lsn::FIRST {",
            "if lsn < Lsn::FIRST {",
        )],
        test: "all::checkpoints::a_refused_checkpoint_changes_nothing",
    },
    Mutation {
        what: "checkpoints: an older one replaces a newer one",
        edits: &[(
            "log/checkpoints/mod.rs",
            "if lsn < newest_lsn && newest_lsn <= durable_lsn {",
            "if lsn < newest_lsn && false {",
        )],
        test: "all::checkpoints::a_refused_checkpoint_changes_nothing",
    },
    Mutation {
        what: "checkpoints: records without a checkpoint are trimmed",
        edits: &[(
            "log/checkpoints/needed.rs",
            "if self.config.trim_needs_checkpoint && maintenance.checkpoints.intact().count() < checkpoints_needed {",
            "if false && maintenance.checkpoints.intact().count() < checkpoints_needed {",
        )],
        test: "all::checkpoints::nothing_is_trimmed",
    },
    Mutation {
        what: "checkpoints: a trim passes the one that is being taken",
        edits: &[
            (
                "log/checkpoints/needed.rs",
                "first_lsn_for_restore(maintenance).min(self.pending_lsn())",
                "first_lsn_for_restore(maintenance)",
            ),
            ("log/retention.rs", "assert_droppable(log, maintenance, segment);", ""),
        ],
        test: "all::checkpoints::the_records_after_an_unfinished_checkpoint_stay",
    },
    Mutation {
        what: "checkpoints: a trim passes the oldest one",
        edits: &[
            (
                "log/retention.rs",
                "let lsn = lsn.min(log.checkpoints.trim_limit(&maintenance)).min(needed_lsn);",
                "let lsn = lsn.min(needed_lsn);",
            ),
            ("log/retention.rs", "assert_droppable(log, maintenance, segment);", ""),
        ],
        test: "all::checkpoints::trim_stops",
    },
    Mutation {
        what: "checkpoints: a trim goes up to the newest one",
        edits: &[
            (
                "log/checkpoints/list.rs",
                "chain(before_active_segment).min()",
                "chain(before_active_segment).max()",
            ),
            ("log/retention.rs", "assert_droppable(log, maintenance, segment);", ""),
        ],
        test: "all::checkpoints::trim_stops",
    },
    Mutation {
        what: "checkpoints: retention passes the oldest one",
        edits: &[
            (
                "log/retention.rs",
                "let is_needed = segment.extent().end_lsn > log.checkpoints.trim_limit(maintenance);",
                "let is_needed = false;",
            ),
            ("log/retention.rs", "assert_droppable(log, maintenance, segment);", ""),
        ],
        test: "all::checkpoints::retention_stops",
    },
    Mutation {
        what: "consumers: a trim does not wait for them",
        edits: &[(
            "log/retention.rs",
            "let lsn = lsn.min(log.checkpoints.trim_limit(&maintenance)).min(needed_lsn);",
            "let lsn = lsn.min(log.checkpoints.trim_limit(&maintenance));",
        )],
        test: "all::consumers::a_trim_waits_for_consumers",
    },
    Mutation {
        what: "consumers: a truncation does not move them back",
        edits: &[(
            "directory/consumer_files.rs",
            "1 => position.next_lsn.min(truncations.last_lsn),",
            "1 => position.next_lsn,",
        )],
        test: "all::consumers::a_truncation_moves_consumers_back",
    },
    Mutation {
        what: "state: it is built from a trimmed log without a checkpoint",
        edits: &[(
            "state_log/applied.rs",
            "} else if next > Lsn::FIRST {",
            "} else if next > Lsn::MAX {",
        )],
        test: "all::checkpoints::state::a_state_does_not_open_without_its_first_records",
    },
    Mutation {
        what: "state: a panic during `apply` is ignored",
        edits: &[(
            "state_log/applied.rs",
            "self.stop(\"the state machine panicked\".to_owned());",
            "",
        )],
        test: "all::checkpoints::state::a_panic_in_apply_stops_the_state",
    },
    Mutation {
        what: "checkpoints: damaged ones are counted",
        edits: &[(
            "log/checkpoints/mod.rs",
            "let kept = self.config.checkpoints_kept + maintenance.checkpoints.damaged.len();",
            "let kept = self.config.checkpoints_kept;",
        )],
        test: "all::checkpoints::a_damaged_checkpoint_is_not_counted",
    },
    Mutation {
        what: "checkpoints: a damaged one is returned",
        edits: &[("checkpoint/reader.rs", "reader.check(progress)?; Ok(reader)", "Ok(reader)")],
        test: "all::checkpoints::state::a_damaged_newest",
    },
    Mutation {
        what: "checkpoints: they do not count as evidence",
        edits: &[(
            "checkpoint/mod.rs",
            "table.evidence_lsn = table.evidence_lsn.max(lsn);",
            "let _ = lsn;",
        )],
        test: "all::checkpoints::a_checkpoint_is_evidence",
    },
    Mutation {
        what: "checkpoints: a missing listed segment is not detected",
        edits: &[(
            "recovery/examine/sealed.rs",
            "let is_present = file_bytes == header.segment_bytes",
            "let is_present = true",
        )],
        test: "all::checkpoints::a_missing_or_truncated_listed_segment_is_detected",
    },
    Mutation {
        what: "watermark: it is never made durable",
        edits: &[(
            "log/maintenance/watermark.rs",
            "maintenance.watermark.write_durably(watermark)",
            "maintenance.watermark.write_lazily(watermark)",
        )],
        test: "all::lies::a_lost_write_is_detected",
    },
    Mutation {
        what: "superblock: the older copy is used",
        edits: &[(
            "directory/superblock.rs",
            "if first.sequence > second.sequence {",
            "if first.sequence <= second.sequence {",
        )],
        test: "all::lies::a_lost_write_of_a_superblock_copy",
    },
    Mutation {
        what: "superblock: a damaged copy is not repaired before the other one is written",
        edits: &[(
            "log/open/recover.rs",
            "        self.superblock.repair_copies(disk)?;\n",
            "        let _ = crate::directory::superblock::SuperblockStore::repair_copies;\n",
        )],
        test: "all::damage::roots::a_power_cut_while_a_superblock",
    },
    Mutation {
        what: "deadline: the responses of the disk are not recorded",
        edits: &[(
            "log/health/stall.rs",
            "self.timers.append_response_ms.store(self.disk.running_ms(), Ordering::Relaxed);",
            "let _ = self.disk.elapsed_ms();",
        )],
        test: "all::regression::an_idle_disk_is_not_stalled",
    },
    Mutation {
        what: "deadline: it never expires",
        edits: &[(
            "log/health/stall.rs",
            "        if is_waiting {",
            "        if is_waiting && false {",
        )],
        test: "all::io_faults::hangs::d19_each_operation_hangs",
    },
    Mutation {
        what: "deadline: it does not apply to awaited tickets",
        edits: &[(
            "log/background.rs",
            "|log, _| log.health.check_stall()",
            "|_, _| _ = super::health::Health::check_stall",
        )],
        test: "all::io_faults::hangs::the_deadline_applies_to_awaited",
    },
    Mutation {
        what: "recovery: a sector that cannot store a footer prevents an open",
        edits: &[(
            "log/maintenance/seal.rs",
            "Err(error) if is_of_the_medium(&error) => {",
            "Err(error) if false => {",
        )],
        test: "all::damage::sectors::a_log_opens_with_a_permanently_bad_sector",
    },
    Mutation {
        what: "recovery: a sector that cannot be zeroed prevents an open",
        edits: &[(
            "recovery/cut.rs",
            "if last.is_some_and(|last| examined.has_unreadable_blocks(last)) {",
            "if false {",
        )],
        test: "all::damage::sectors::a_log_opens_with_a_permanently_bad_sector",
    },
    Mutation {
        what: "deadline: it does not apply to threads that wait for the background work",
        edits: &[(
            "log/health/stall.rs",
            "self.check_stall_deadline(started_ms.max(response_ms))?;",
            "let _ = (started_ms, response_ms);",
        )],
        test: "all::io_faults::hangs::d19_each_operation_hangs",
    },
    Mutation {
        what: "deadline: it does not apply to a close",
        edits: &[(
            "log/owner.rs",
            "self.health.check_stall_deadline(requested_ms.max(maintenance_response_ms))?;",
            "let _ = (requested_ms, maintenance_response_ms);",
        )],
        test: "all::io_faults::hangs::d19_a_log_whose_background",
    },
    Mutation {
        what: "a durable batch is acknowledged only after the next segment is ready",
        edits: &[(
            "log/committer.rs",
            "finished.notify_waiters(); self.health.reset_append_stall_timer(); let prepared",
            "self.health.reset_append_stall_timer(); let prepared",
        )],
        test: "all::io_faults::hangs::a_durable_record",
    },
];
