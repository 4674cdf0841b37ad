//! Mutations of the rules by which clients, workers and front ends cross the holes of a stream.

use super::Mutation;

pub(super) const KEYS_WIRE: &[Mutation] = &[
    Mutation {
        what: "keys: a read passes its end in a hole",
        edits: &[(
            "server/src/node/read/cursor.rs",
            "records.end_before(end);",
            "records.end_before(end.saturating_add(1 << 20));",
        )],
        test: "all::a_client_reads_across_holes",
    },
    Mutation {
        what: "keys: a merged read passes the high watermark",
        edits: &[(
            "server/src/frontend/many.rs",
            "reader.end_before(sequences.end);",
            "reader.end_before(u64::MAX);",
        )],
        test: "all::a_front_end_stops_at_an_end_in_a_hole",
    },
    Mutation {
        what: "keys: a remote read turns its end into a count",
        edits: &[(
            "server/src/frontend/read.rs",
            ".with_to(sequences.end)",
            ".with_count(sequences.end - sequences.start)",
        )],
        test: "all::a_front_end_stops_at_an_end_in_a_hole",
    },
    Mutation {
        what: "keys: a remote read stops at an end that a pass has outdated",
        edits: &[("server/src/frontend/read.rs", ".with_to(sequences.end)", ".with_to(end)")],
        test: "server::a_pass_moves_the_present_end",
    },
    Mutation {
        what: "keys: a worker turns the end of its claim into a count",
        edits: &[(
            "client/src/client/claims.rs",
            ".with_to(claim.to)",
            ".with_count(claim.to - claim.first)",
        )],
        test: "server::a_claim_that_gains_a_hole_is_released",
    },
    Mutation {
        what: "keys: a claim with a new hole stays with its worker",
        edits: &[(
            "client/src/client/claims.rs",
            "self.keep_claim_in_this_log(claim, 0)",
            "self.keep_claim_in_this_log(claim, 3600)",
        )],
        test: "server::a_claim_that_gains_a_hole_is_released",
    },
    Mutation {
        what: "keys: a claim contains a hole",
        edits: &[(
            "server/src/node/work/mod.rs",
            "next.sequence > claim.to {",
            "false && next.sequence > claim.to {",
        )],
        test: "all::claims_lie_between_holes",
    },
    Mutation {
        what: "keys: a claim begins in a hole",
        edits: &[("server/src/node/work/mod.rs", "claim.first = next.sequence;", "")],
        test: "all::claims_lie_between_holes",
    },
    Mutation {
        what: "keys: a worker calls a hole missing",
        edits: &[(
            "server/src/node/work/mod.rs",
            "claim.skipped = next.sequence - claim.first;",
            "",
        )],
        test: "all::claims_lie_between_holes",
    },
    Mutation {
        what: "keys: another record continues a split one",
        edits: &[(
            "server/src/frontend/chunks/builder.rs",
            "if self.plan.delivered_bytes > 0 &&",
            "if false &&",
        )],
        test: "server::no_other_record_continues_a_split_one",
    },
];
