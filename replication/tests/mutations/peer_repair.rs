//! Mutations of the comparison and the repair of segments.

use super::{CLUSTERS, Mutation};

pub(super) const PEER_REPAIR: &[Mutation] = &[
    Mutation {
        what: "repair: a part of a range is taken for all of it",
        edits: &[(
            "protocol/src/anti_entropy/repair.rs",
            "        if received_bytes < total {\n",
            "        if received_bytes < total && false {\n",
        )],
        test: "protocol::parts_of_one_range",
    },
    Mutation {
        what: "repair: only one peer is asked",
        edits: &[(
            "protocol/src/anti_entropy/repair.rs",
            "if untried.is_empty() {",
            "if untried.is_empty() || !current.tried.is_empty() {",
        )],
        test: "protocol::peers_are_asked_in_turn",
    },
    Mutation {
        what: "repair: no peer is asked for the damaged range",
        edits: &[(
            "protocol/src/anti_entropy/repair.rs",
            "self.tasks.push_back(RepairTask::FindDamage);",
            "",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "digests: a node is named without a majority",
        edits: &[(
            "protocol/src/anti_entropy.rs",
            "*votes > voters.set_size / 2)?;",
            "*votes > 0)?;",
        )],
        test: "protocol::a_majority_identifies",
    },
    Mutation {
        what: "digests: uncommitted segments are compared",
        edits: &[(
            "protocol/src/anti_entropy.rs",
            "OwnDigest::NotYet => {",
            "OwnDigest::NotYet if peer_digest.segment != 0 => {} OwnDigest::NotYet => {",
        )],
        test: "protocol::digests_are_compared_in_order",
    },
    Mutation {
        what: "repair: data of a peer with another log is accepted",
        edits: &[(
            "protocol/src/anti_entropy.rs",
            "if !self.peers.contains_key(&from) {",
            "if false {",
        )],
        test: "protocol::only_peers_with",
    },
];
