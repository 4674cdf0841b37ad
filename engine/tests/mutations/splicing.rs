//! Mutations of the repair of sealed segments from other replicas.

use super::Mutation;

pub(super) const SPLICING: &[Mutation] = &[
    Mutation {
        what: "segment repair: received batches are accepted at any position",
        edits: &[(
            "replica/segment_repair.rs",
            "        self.rewriter.chain.accept(header).map_err(SegmentRepairError::Refused)?;\n",
            "",
        )],
        test: "all::segment_repair::sealed::batches_that_do_not_fit_are_refused",
    },
    Mutation {
        what: "segment repair: a segment with another last batch is accepted",
        edits: &[
            (
                "replica/segment_repair.rs",
                "if extent != self.segment.extent() {",
                "if extent.end_lsn > self.segment.extent().end_lsn {",
            ),
            (
                "replica/segment_repair.rs",
                "if sealed_trailer.as_ref() != Some(&trailer) {",
                "if sealed_trailer.is_none() {",
            ),
        ],
        test: "all::segment_repair::sealed::d12_segments_of_another_history_are_replaced",
    },
    Mutation {
        what: "segment repair: the digest is not checked",
        edits: &[(
            "replica/segment_repair.rs",
            "|sealed| sealed != digest",
            "|sealed| sealed != digest && false",
        )],
        test: "all::segment_repair::sealed::d12_another_digest",
    },
    Mutation {
        what: "segment repair: a segment with a wrong digest is accepted the next time",
        edits: &[(
            "replica/segment_repair.rs",
            "if shared.damage.fault_of(number) == Some(Fault::Digest) {",
            "if false && shared.damage.fault_of(number) == Some(Fault::Digest) {",
        )],
        test: "all::segment_repair::sealed::d12_damage_with_a_valid_checksum_is_repaired",
    },
    Mutation {
        what: "segment repair: a segment is repaired in place",
        edits: &[
            (
                "replica/segment_repair.rs",
                ".and_then(|()| shared.disk.create(&name, segment.header.segment_bytes));",
                ".and_then(|()| shared.disk.open(&file_name(number), Access::Write));",
            ),
            (
                "replica/segment_repair.rs",
                "shared.disk.rename(&temporary, &name).map_err(map_segment_error(\"replace\", number))?;",
                "let _ = (&temporary, &name);",
            ),
        ],
        test: "all::segment_repair::meanwhile::a_power_cut_while",
    },
    Mutation {
        what: "segment repair: the new file is renamed before it is synced",
        edits: &[(
            "segment/rewriter.rs",
            "        file.sync()?;\n        let mut read_extent",
            "        let mut read_extent",
        )],
        test: "all::segment_repair::meanwhile::a_power_cut_while",
    },
    Mutation {
        what: "segment repair: the new file is not read back",
        edits: &[(
            "segment/rewriter.rs",
            "if read_extent == self.extent && check_header_and_footer(&*file, header, &read_extent, index)?.is_none() {",
            "if (check_header_and_footer, index, read_extent).1.is_some() || true {",
        )],
        test: "all::segment_repair::meanwhile::d11_",
    },
    Mutation {
        what: "segment repair: the replaced file is not kept",
        edits: &[(
            "replica/segment_repair.rs",
            "        back_up_once(shared, &name).map_err(map_segment_error(\"keep a copy of\", number))?;\n",
            "        let _ = back_up_once;\n",
        )],
        test: "all::segment_repair::meanwhile::a_power_cut_while",
    },
    Mutation {
        what: "segment repair: a dropped segment comes back",
        edits: &[(
            "replica/segment_repair.rs",
            "if shared.state.lock().closed || !shared.reads.segments().has(&self.segment) {",
            "if shared.state.lock().closed {",
        )],
        test: "all::segment_repair::meanwhile::a_log_works_while_a_segment_is_repaired",
    },
    Mutation {
        what: "segment repair: two segments are repaired at once",
        edits: &[(
            "log/scrubber/mod.rs",
            "!self.is_splicing.swap(true, Ordering::SeqCst)",
            "!self.is_splicing.swap(false, Ordering::SeqCst)",
        )],
        test: "all::segment_repair::meanwhile::one_segment",
    },
    Mutation {
        what: "segment repair: a header that was rebuilt from the footer is sent to others",
        edits: &[(
            "replica/raw_reader.rs",
            "(is_same && !segment.header_is_derived).then(",
            "is_same.then(",
        )],
        test: "all::segment_repair::headers::a_damaged_header",
    },
    Mutation {
        what: "replica: a header of unknown epoch is sent to followers",
        edits: &[(
            "replica/raw_reader.rs",
            "        if segment.header_is_derived {\n",
            "        if segment.header_is_derived && false {\n",
        )],
        test: "all::segment_repair::headers::a_header_is_not_derived_from_an_epoch_start",
    },
    Mutation {
        what: "open: an epoch start determines the epoch of a segment header",
        edits: &[(
            "recovery/examine/ends.rs",
            "if first.kind == Kind::Records {",
            "if first.kind != Kind::LostRange {",
        )],
        test: "all::segment_repair::headers::a_header_is_not_derived_from_an_epoch_start",
    },
    Mutation {
        what: "scrub: digests of uncommitted segments are reported",
        edits: &[(
            "replica.rs",
            "|| end_lsn >= commit_lsn {",
            "|| (end_lsn >= commit_lsn && false) {",
        )],
        test: "all::segment_repair::meanwhile::only_committed_segments_have_digests",
    },
    Mutation {
        what: "scrub: changed records get a new digest",
        edits: &[(
            "log/scrubber/segment.rs",
            "if segment.digest().is_some_and(|known| known != digest) {",
            "if false {",
        )],
        test: "all::segment_repair::sealed::d12_damage_with_a_valid_checksum_is_repaired",
    },
    Mutation {
        what: "scrub: only the batches of a segment are checked",
        edits: &[(
            "log/scrubber/segment.rs",
            "if self.config.is_replica {",
            "if !self.config.is_replica {",
        )],
        test: "all::segment_repair::damage::d6_damage_without_parity_is_repaired_from_another_replica",
    },
    Mutation {
        what: "scrub: a missing file is not reported",
        edits: &[(
            "log/scrubber/mod.rs",
            "is_gone && self.reads.segments().has(segment)",
            "is_gone && !self.reads.segments().has(segment)",
        )],
        test: "all::segment_repair::damage::d15_a_missing_segment_is_fetched",
    },
    Mutation {
        what: "scrub: a file that is removed during a read is not reported",
        edits: &[(
            "log/scrubber/mod.rs",
            "                if self.is_missing(segment) {\n",
            "                if false && self.is_missing(segment) {\n",
        )],
        test: "all::segment_repair::damage::d15_a_segment_removed_during_a_read_is_missing",
    },
    Mutation {
        what: "segment repair: epochs that could not be read stay unknown",
        edits: &[(
            "replica/segment_repair.rs",
            "        epochs.has_gap() || epochs.may_have_older(first_lsn)\n",
            "        epochs.has_gap() && first_lsn > Lsn::FIRST\n",
        )],
        test: "all::segment_repair::headers::a_repaired_epoch_start_is_listed_again",
    },
];
