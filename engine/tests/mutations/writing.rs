//! Mutations of appends, segments, the superblock and recovery.

use super::Mutation;

pub(super) const WRITING: &[Mutation] = &[
    Mutation {
        what: "a segment is used before the directory is synced",
        edits: &[(
            "log/health/mod.rs",
            "self.disk.sync_directory().inspect_err(",
            "Ok::<(), io::Error>(()).inspect_err(",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "a new segment is renamed before it is synced",
        edits: &[("log/segment_pool/prepare.rs", "file.sync()?;", "")],
        test: "all::explorer::",
    },
    Mutation {
        what: "a batch is written while zeros are written to its blocks",
        edits: &[("wal/writer.rs", "if self.awaits_zeros() {", "if false {")],
        test: "unit::a_batch_waits_for_the_zeros_in_its_range",
    },
    Mutation {
        what: "zeros are written to blocks that hold batches",
        edits: &[(
            "wal/writer/prewrite.rs",
            "self.prewriting.written_end.max(active.offset + margin_bytes)",
            "self.prewriting.written_end.max(margin_bytes)",
        )],
        test: "all::growth::zeros_are_written_only_under_light_load",
    },
    Mutation {
        what: "a recycled file keeps its old header",
        edits: &[(
            "log/segment_pool/prepare.rs",
            "file.write_durable_at(&Aligned::zeroed(cleared_bytes), 0)?;",
            "let _ = cleared_bytes;",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "a file is dropped before the trim point is durable",
        edits: &[
            ("log/retention.rs", "superblock.first_lsn = first_lsn;", "let _ = &superblock;"),
            ("log/retention.rs", "superblock.first_segment = first_segment;", ""),
            ("log/retention.rs", "segment.number() < stored.first_segment", "true"),
            (
                "log/retention.rs",
                "match remove_files(log, maintenance, segment, &name) {",
                "let removed = remove_files(log, maintenance, segment, &name); \
                 if !matches!(&removed, Err(error) if error.kind() != io::ErrorKind::NotFound) { \
                 maintenance.superblock.change(|superblock| { superblock.first_lsn = first_lsn; \
                 superblock.first_segment = first_segment; })?; } \
                 match removed {",
            ),
        ],
        test: "all::explorer::",
    },
    Mutation {
        what: "a segment is sealed while it is written",
        edits: &[(
            "log/maintenance/seal.rs",
            "if (number < unfinished && has_successor) ||",
            "if (number <= unfinished || has_successor) ||",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "the superblock is not synced",
        edits: &[(
            "directory/superblock.rs",
            "self.file.write_durable_at(&copy,",
            "self.file.write_at(&copy,",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "only one copy of the superblock is written",
        edits: &[(
            "directory/superblock.rs",
            "match self.write_copy(1).map_err(failed) {",
            "match Ok::<(), IoFailure>(()) {",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "a new file is renamed before it is synced",
        edits: &[("directory/files.rs", "self.file.sync()?;", "")],
        test: "all::explorer::",
    },
    Mutation {
        what: "a batch is written but not made durable",
        edits: &[(
            "log/committer.rs",
            "write.file.write_durable_at(&write",
            "write.file.write_at(&write",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "a ticket is acknowledged before its write completed",
        edits: &[
            (
                "log/commit_thread.rs",
                "if let Err(error) = submitted {",
                "self.complete(&mut state, Completion { id, result: Ok(()) }, finished);\
                 if let Err(error) = submitted {",
            ),
            (
                "wal/writer.rs",
                "assert!(self.poison.is_some(), \"a completion is for a write that was handed out\");",
                "",
            ),
        ],
        test: "all::explorer::",
    },
    Mutation {
        what: "a write is acknowledged before earlier ones",
        edits: &[(
            "wal/writer.rs",
            "assigned.status = WriteStatus::Completed;",
            "assigned.status = WriteStatus::Completed; \
             if result.is_ok() && let Some(commit) = assigned.commit.take() \
             { commit.finish(Ok(())); }",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "two batches get the same blocks",
        edits: &[(
            "wal/writer/assign.rs",
            "segment.offset += to_u64(length);",
            "segment.offset += to_u64(length).max(1024) - 512;",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "a batch counts itself as durable",
        edits: &[(
            "wal/writer/open_batch.rs",
            "durable_lsn: self.durable.lsn,\n            commit_lsn",
            "durable_lsn: self.end.lsn,\n            commit_lsn",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "the checksum of a body is not checked",
        edits: &[(
            "../format/src/batch.rs",
            "checksum(&batch[HEADER_BYTES..]) == self.body_checksum",
            "self.length > 0",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "the checksum of a header is not checked",
        edits: &[(
            "../format/src/batch.rs",
            "if stored_checksum != checksum(",
            "if false && stored_checksum != checksum(",
        )],
        test: "all::lies::",
    },
    Mutation {
        what: "the chain of checksums is not checked",
        edits: &[(
            "wal/scan.rs",
            "self.checksum.is_some_and(|checksum| header.prev_checksum != checksum)",
            "false",
        )],
        test: "all::lies::",
    },
    Mutation {
        what: "the identity of the log is not checked",
        edits: &[("wal/scan.rs", "if header.log_id != self.log_id {", "if false {")],
        test: "all::lies::",
    },
    Mutation {
        what: "old data of a recycled file is accepted",
        edits: &[("wal/scan.rs", "&& header.segment == self.segment", "")],
        test: "all::explorer::",
    },
    Mutation {
        what: "an open does not sync the directory",
        edits: &[(
            "log/open/recover.rs",
            "disk.sync_directory().map_err(",
            "Ok::<(), std::io::Error>(()).map_err(",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "the tail of an earlier process is not synced",
        edits: &[(
            "recovery/cut.rs",
            "if let Some(file) = segment.writer() {",
            "if let Some(file) = segment.writer().filter(|_| false) {",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "a failed sync of the tail is retried",
        edits: &[(
            "recovery/cut.rs",
            "file.sync().map_err(|error| IoFailure::new(\"sync\", &name, error))?;",
            "file.sync().or_else(|_| file.sync())\
             .map_err(|error| IoFailure::new(\"sync\", &name, error))?;",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "a failed sync of the directory is retried",
        edits: &[(
            "log/health/mod.rs",
            "self.disk.sync_directory().inspect_err(",
            "self.disk.sync_directory().or_else(|_| self.disk.sync_directory()).inspect_err(",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "the blocks after a cut are not zeroed",
        edits: &[(
            "recovery/cut.rs",
            "file.write_at(&zeros, *offset).map_err(failed)?;",
            "let _ = (&zeros, offset, &failed as &dyn Fn(io::Error) -> IoFailure);",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "a cut is not recorded",
        edits: &[(
            "recovery/cut.rs",
            "superblock.change(|s| s.cut = cut)?;",
            "superblock.change(|_| _ = cut)?;",
        )],
        test: "all::truncate::the_cut_of_a_torn_tail",
    },
    Mutation {
        what: "a torn tail at the start of the log counts as a snapshot installation",
        edits: &[(
            "recovery/cut.rs",
            "let installs_snapshot = superblock.cut.installs_snapshot();",
            "let installs_snapshot = superblock.cut.is_pending() && superblock.cut.offset == 0;",
        )],
        test: "all::checkpoints::a_torn_tail_at_the_start",
    },
    Mutation {
        what: "a checkpoint is renamed before it is synced",
        edits: &[("checkpoint/writer.rs", "        self.file.sync()\n", "        Ok(())\n")],
        test: "all::explorer::",
    },
    Mutation {
        what: "a checkpoint is acknowledged before its name is durable",
        edits: &[(
            "checkpoint/writer.rs",
            "target.disk.sync_directory().map_err(",
            "Ok::<(), std::io::Error>(()).map_err(",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "an open does not raise the epoch",
        edits: &[(
            "log/open/recover.rs",
            "epoch.max(found.end.epoch).next()",
            "epoch.max(found.end.epoch).max(crate::Epoch::new(1))",
        )],
        test: "all::explorer::",
    },
    Mutation {
        what: "all damage is reported as a torn tail",
        edits: &[(
            "recovery.rs",
            "(false, true, false) | (true, true, _) => Verdict::Damaged(facts.damage()),",
            "(false, true, false) | (true, true, _) => Verdict::TornTail { segment, offset, lsn, batches: 1 },",
        )],
        test: "all::lies::",
    },
    Mutation {
        what: "missing durable records are not detected",
        edits: &[(
            "recovery.rs",
            "Verdict::LostDurable { range: lsn..facts.evidence_lsn, segment, offset }",
            "Verdict::Clean",
        )],
        test: "all::lies::",
    },
    Mutation {
        what: "the error of a write is ignored",
        edits: &[(
            "wal/writer.rs",
            "if let Err(error) = result {",
            "if let Err(error) = result.or(Ok::<(), io::Error>(())) {",
        )],
        test: "all::io_faults::",
    },
];
