//! Mutations of the table of producers.

use super::Mutation;

pub(super) const PRODUCERS: &[Mutation] = &[
    Mutation {
        what: "records behind a gap are accepted",
        edits: &[(
            "datadir/src/producers/history.rs",
            "if first_sequence == self.next_sequence {",
            "if first_sequence >= self.next_sequence {",
        )],
        test: "datadir::it_equals_a_search_of_the_log",
    },
    Mutation {
        what: "a duplicate gets a response with the LSNs of other records",
        edits: &[(
            "datadir/src/producers/table.rs",
            "if history.stretches.is_empty() || history.end_lsn != lsns.start {",
            "if history.stretches.is_empty() {",
        )],
        test: "datadir::it_equals_a_search_of_the_log",
    },
    Mutation {
        what: "records that were stored twice are found at their first place",
        edits: &[(
            "datadir/src/producers/table.rs",
            "            self.stretches -= history.stretches.len();\n            history.stretches.clear();\n",
            "",
        )],
        test: "datadir::it_equals_a_search_of_the_log",
    },
    Mutation {
        what: "an unknown producer may start at any number",
        edits: &[(
            "datadir/src/producers/table.rs",
            "            None => Verdict::Unknown,\n",
            "            None => Verdict::New,\n",
        )],
        test: "datadir::it_equals_a_search_of_the_log",
    },
    Mutation {
        what: "the producer that appended last is forgotten",
        edits: &[(
            "datadir/src/producers/table.rs",
            "self.by_age.pop_first()",
            "self.by_age.pop_last()",
        )],
        test: "datadir::the_least_recently_used_producer",
    },
    Mutation {
        what: "the table remembers one append less than may be in flight",
        edits: &[(
            "datadir/src/producers/table.rs",
            "if history.stretches.len() > self.limits.stretches_each {",
            "if history.stretches.len() >= self.limits.stretches_each {",
        )],
        test: "datadir::a_full_window_is_remembered",
    },
    Mutation {
        what: "runs in a checkpoint may overlap",
        edits: &[(
            "datadir/src/producers/codec.rs",
            "distance.records < distance.lsns",
            "distance.records > 0",
        )],
        test: "datadir::any_bytes",
    },
    Mutation {
        what: "refused records stay in the table",
        edits: &[(
            "datadir/src/producers/numbering.rs",
            "            if is_durable {\n",
            "            {\n",
        )],
        test: "datadir::each_record_once",
    },
    Mutation {
        what: "an append behind a pending one is taken for a gap",
        edits: &[(
            "datadir/src/producers/numbering.rs",
            "        in_flight.next_sequence = run.first_sequence.saturating_add(count);\n",
            "        let _ = count;\n",
        )],
        test: "datadir::pending_appends_are_no_duplicates",
    },
    Mutation {
        what: "records that are not durable yet are reported as missing",
        edits: &[(
            "datadir/src/producers/numbering.rs",
            "            _ => None,\n",
            "            other => Some(other),\n",
        )],
        test: "datadir::pending_appends_are_no_duplicates",
    },
];
