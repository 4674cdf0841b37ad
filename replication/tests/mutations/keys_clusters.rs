//! Mutations of the cleaner that the oracle of simulated clusters notices.

use super::Mutation;

const SIMULATOR: &str = "cluster::cleaning_keeps_the_last_value_of_each_key";
const PASS: &str = "../engine/src/streams/cleaning/pass.rs";

pub(super) const KEYS_CLUSTERS: &[Mutation] = &[
    Mutation {
        what: "keys, clusters: a young tombstone goes with the old ones",
        edits: &[(PASS, "expired_end = Some(dated.sequence);", "expired_end = Some(u64::MAX);")],
        test: SIMULATOR,
    },
    Mutation {
        what: "keys, clusters: a delayed remove is appended without its checks",
        edits: &[(
            "../engine/src/streams/retention/expiry/proposal.rs",
            "self.receipt().is_none() && self.expected.holds(live, state)",
            "self.receipt().is_none() || self.expected.holds(live, state)",
        )],
        test: SIMULATOR,
    },
    Mutation {
        what: "keys: each log of a node runs a pass of its own",
        edits: &[(
            "server/src/node/context.rs",
            "match self.sibling(1)",
            "match self.sibling(1).filter(|_| false)",
        )],
        test: "server::the_logs_of_a_node_take_turns",
    },
    Mutation {
        what: "keys, clusters: an erasure leaves records of its key",
        edits: &[(
            "../engine/src/streams/key_erasure.rs",
            "if !needs_marker {",
            "if !needs_marker && record.sequence % 2 == 0 {",
        )],
        test: SIMULATOR,
    },
];
