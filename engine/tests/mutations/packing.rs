//! Mutations of packed segments.

use super::Mutation;

pub(super) const PACKING: &[Mutation] = &[
    Mutation {
        what: "packing: the new file is not read back",
        edits: &[(
            "segment/rewriter.rs",
            "if read_extent == self.extent && check_header_and_footer(&*file, header, &read_extent, index)?.is_none() {",
            "if (check_header_and_footer, index, read_extent).1.is_some() || true {",
        )],
        test: "all::packing::a_packed_file_is_read_back",
    },
    Mutation {
        what: "packing: the superblock tells of it after the new file has its name",
        edits: &[
            (
                "log/scrubber/replacing.rs",
                "        let flag_result = maintenance.superblock.allow_packing();\n",
                "",
            ),
            (
                "log/scrubber/replacing.rs",
                "        flag_result.map_err(|failure| io::Error::other(self.health.handle_superblock_failure(failure)))?;\n",
                "",
            ),
            (
                "log/scrubber/replacing.rs",
                "        segment.handle_replaced();\n",
                "        segment.handle_replaced();\n        let _ = maintenance.superblock.allow_packing();\n",
            ),
        ],
        test: "all::packing::a_power_cut_at_every_operation_of_packing",
    },
    Mutation {
        what: "packing: retention counts packed lengths",
        edits: &[(
            "log/retention.rs",
            "let total_bytes = measure.log_bytes(log);",
            "let total_bytes: u64 = log.reads.segments().iter_from(0).map(|one| one.file_bytes()).sum();",
        )],
        test: "all::packing::retention_keeps_the_same_records",
    },
    Mutation {
        what: "packing: a new segment takes the space of the reserve",
        edits: &[("log/space/mod.rs", "self.make_reserve_before_segment(purpose, bytes)?;", "")],
        test: "all::packing::packing_goes_on_beside_appends",
    },
];
