//! Mutations of what readers of the whole log and digest files do at the gaps of a compacted log.

use super::Mutation;

const CLIENT_CURSOR: &str = "../../replication/client/src/client/cursor.rs";
const CLIENT_READER: &str = "../../replication/client/src/client/reader.rs";
const PREFIX: &str = "../../replication/server/src/frontend/prefix/remote.rs";
const READING: &str = "../../replication/server/src/server/reading.rs";
const COMPARE: &str = "commands/digest/compare.rs";
const SUBJECT: &str = "commands/digest/subject.rs";

pub(super) const GAPS: &[Mutation] = &[
    Mutation {
        what: "gaps: a client skips a gap without being asked to",
        edits: &[(CLIENT_CURSOR, "if !self.remaining.skips_removed {", "if false {")],
        test: "all::a_client_fails_at_a_gap_unless_it_skips",
    },
    Mutation {
        what: "gaps: a gap at the end of a read is not reported",
        edits: &[(READING, "step.state.mark_gap_before(end_number);", "")],
        test: "all::a_client_fails_at_a_gap_unless_it_skips",
    },
    Mutation {
        what: "gaps: a client asks no other node for removed records",
        edits: &[(CLIENT_READER, "if self.try_another_node() {", "if false {")],
        test: "all::a_client_gets_removed_records_from_a_node_that_still_has_them",
    },
    Mutation {
        what: "gaps: a forwarded read of a prefix stops at a gap",
        edits: &[(PREFIX, "options.with_skip_removed(true)", "options")],
        test: "all::a_witness_reads_a_prefix_across_gaps",
    },
    Mutation {
        what: "gaps: a new digest file covers operations",
        edits: &[(
            SUBJECT,
            "RecordOrigin::Operation => covers_operations,",
            "RecordOrigin::Operation => true,",
        )],
        test: "all::a_new_file_leaves_out_operations",
    },
    Mutation {
        what: "gaps: a compacted line of an older digest file counts as changed",
        edits: &[(COMPARE, "..end_index].fill(true);", "..end_index].fill(false);")],
        test: "all::a_line_of_an_older_file_is_partly_kept",
    },
    Mutation {
        what: "gaps: a search by time is told to retry at a gap",
        edits: &[(
            "../../replication/server/src/node/read/cursor.rs",
            "out_of_range(range.start, range.end..self.committed_lsn().max(range.end), &cause)",
            "failure(Outcome::Retryable, Reason::Storage, cause)",
        )],
        test: "all::a_search_by_time_does_not_skip_a_gap",
    },
];
