//! Mutations that keep a deletion from freeing full disks. Each was a fault of a release.

use super::Mutation;

const SIMULATOR: &str = "cluster::a_deletion_always_leads_to_free_space";

pub(super) const SPACE: &[Mutation] = &[
    Mutation {
        what: "fixed disks: each node chooses its own length for the next segment",
        edits: &[
            (
                "protocol/src/room.rs",
                "self.allocated_bytes.is_some_and(|held_bytes| held_bytes != bytes)",
                "false",
            ),
            (
                "server/src/driver/node_loop/capacity.rs",
                "bytes: announced.and_then(|announced| announced.bytes),",
                "bytes: None,",
            ),
            (
                "server/src/driver/node_loop/capacity.rs",
                "needs_this_replica: is_needed,",
                "needs_this_replica: false,",
            ),
            (
                "../engine/src/log/segment_pool/following.rs",
                "unused.number == wanted.number && unused.bytes != wanted.bytes",
                "false",
            ),
            ("protocol/src/resignation.rs", "if !is_stuck {", "if true {"),
        ],
        test: SIMULATOR,
    },
    Mutation {
        what: "fixed disks: a leader ignores the capacity of its followers",
        edits: &[(
            "server/src/driver/node_loop/capacity.rs",
            "if self.capacity.may_degrade || may_continue_alone {",
            "if true {",
        )],
        test: SIMULATOR,
    },
    Mutation {
        what: "fixed disks: retention uses up the reserved end",
        edits: &[
            (
                "../engine/src/streams/retention/expiry/batching.rs",
                "if batching.segment != segment {",
                "if segment > 0 { return bundle(operations, SpaceUse::Compacts); }
                if batching.segment != segment {",
            ),
            (
                "../engine/src/wal/writer/election.rs",
                "let may_roll = space_use >= SpaceUse::Frees",
                "let may_roll = false",
            ),
        ],
        test: SIMULATOR,
    },
];
