//! Mutations of truncation and of the recovery of a torn tail.

use super::Mutation;

/// The tests with power cuts, and the other tests of truncation.
const TRUNCATE: &str = "all::truncate::";

pub(super) const TRUNCATING: &[Mutation] = &[
    Mutation {
        what: "a fork is renamed before it is synced",
        edits: &[(
            "segment/fork.rs",
            "file.write_at(&block, 0)?;\n    file.sync()",
            "file.write_at(&block, 0)",
        )],
        test: "all::truncate::a_power_cut",
    },
    Mutation {
        what: "the cut is recorded before the fork is written",
        edits: &[
            (
                "log/truncate.rs",
                "let truncated = self.write_fork(&maintenance, cut_point, lsn..end_lsn, lost_sectors)?;",
                "let fork = Some(crate::format::fork::file_name(lsn, cut_point.cut.epoch)); \
                 let truncated = Truncated { given_up: lsn..end_lsn, fork, unsaved: Vec::new() };",
            ),
            (
                "log/truncate.rs",
                "self.reads.tail_cache().truncate(cut_point.cut.lsn);",
                "self.write_fork(&maintenance, cut_point, lsn..self.reads.progress().durable_lsn(), \
                 LostSectors::Accept)?; \
                 self.reads.tail_cache().truncate(cut_point.cut.lsn);",
            ),
        ],
        test: "all::truncate::a_power_cut",
    },
    Mutation {
        what: "truncated records are not zeroed",
        edits: &[(
            "recovery/cut.rs",
            "return zero_after_cut(disk, examined, zeroing);",
            "return Ok(());",
        )],
        test: TRUNCATE,
    },
    Mutation {
        what: "segments after a cut are not removed",
        edits: &[("recovery/cut.rs", "Name::Segment(number) => number > last_segment,", "")],
        test: TRUNCATE,
    },
    Mutation {
        what: "the parity of truncated segments is not removed",
        edits: &[(
            "recovery/cut.rs",
            "Name::Parity(number) => {
                number > last_segment || (number == last_segment && !last_is_sealed)
            }",
            "",
        )],
        test: TRUNCATE,
    },
    Mutation {
        what: "checkpoints after a cut are not removed",
        edits: &[(
            "recovery/cut.rs",
            "lsn > kept_lsn || installs_snapshot",
            "lsn > kept_lsn.max(Lsn::MAX)",
        )],
        test: TRUNCATE,
    },
    Mutation {
        what: "the watermark is not lowered at a cut",
        edits: &[(
            "recovery/cut.rs",
            "store.write_durably(lowered).map_err(failed)?;",
            "let _ = (&mut store, lowered);",
        )],
        test: TRUNCATE,
    },
    Mutation {
        what: "the watermark is lowered before the tail is durable",
        edits: &[(
            "log/open/recover.rs",
            "        sync_tail(found)?;
        renew_tail(disk, found)?;
        if was_pending {
            lower_watermark(disk, self.superblock.current(), found.end.lsn, self.commit_lsn)?;
        }
",
            "        if was_pending {
            lower_watermark(disk, self.superblock.current(), found.end.lsn, self.commit_lsn)?;
        }
        sync_tail(found)?;
        renew_tail(disk, found)?;
",
        )],
        test: "all::power_cut::an_unfinished_cut",
    },
    Mutation {
        what: "a footer after a cut is accepted",
        edits: &[(
            "recovery/examine/ends.rs",
            "t.log_id == log_id && t.segment == number && !self.superblock.cut.voids_trailer(t)",
            "t.log_id == log_id && t.segment == number",
        )],
        test: TRUNCATE,
    },
    Mutation {
        what: "a cut is finished before its records are appended again",
        edits: &[(
            "log/open/recover.rs",
            "if superblock.restore.end_lsn <= end_lsn {",
            "if end_lsn >= superblock.first_lsn {",
        )],
        test: TRUNCATE,
    },
    Mutation {
        what: "a reader after a cut gets no error",
        edits: &[("read/records.rs", "if self.next > cut_lsn {", "if false {")],
        test: TRUNCATE,
    },
    Mutation {
        what: "a segment that was truncated meanwhile is repaired",
        edits: &[(
            "segment/list.rs",
            "self.get(segment.number()).is_some_and(|current| Arc::ptr_eq(&current, segment))",
            "self.get(segment.number()).is_some()",
        )],
        test: "all::truncate::beside::a_scrub_does_not_repair_a_truncated_segment",
    },
    Mutation {
        what: "appends continue while the log is truncated",
        edits: &[(
            "log/state.rs",
            "self.paused_by.is_some_and(|paused_by| paused_by",
            "false && self.paused_by.is_some_and(|paused_by| paused_by",
        )],
        test: "all::truncate::beside::appenders_wait",
    },
    Mutation {
        what: "a tail that was read through the cache is not rewritten",
        edits: &[(
            "log/open/recover.rs",
            "        renew_tail(disk, found)?;\n",
            "        let _ = renew_tail;\n",
        )],
        test: "all::power_cut::records_only_in_the_cache",
    },
];
