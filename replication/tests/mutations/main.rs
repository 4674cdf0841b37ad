//! Tests the tests: breaks a copy of the protocol in one way after the other. Each time a simulated
//! cluster or a unit test must fail. The bugs that only tests of the program notice are here too.
//!
//! Owns the list of mutations, one module for each subject. The engine's `mutation` module runs
//! them.
//!
//! The run is long, so it is a part of `.ci/deep`.

mod admission;
mod backup_compaction;
mod backup_index;
mod backup_pruning;
mod backup_tiering;
mod basins;
mod bundles_fetch;
mod bundling;
mod catching_up;
mod checkpoints;
mod consumer_groups;
mod digests;
mod durability;
mod election;
mod envelopes;
mod erase;
mod event_loop;
mod failover;
mod follower;
mod gaps;
mod kafka;
mod keys_backup;
mod keys_clusters;
mod keys_http;
mod keys_kafka;
mod keys_wire;
mod losses;
#[path = "../../../engine/tests/mutations/mutation/mod.rs"]
mod mutation;
mod peer_repair;
mod producers;
mod quorums;
mod recoveries;
mod retention;
mod rollback;
mod sessions;
mod short_snapshots;
mod space;
mod survival;
mod tiering;
mod tokens;
mod transactions_kafka;
mod undo_window;

use mutation::{Kind, Mutation, Subject};

static REPLICATION: Subject = Subject {
    package: "cairnlog-replication",
    kind: Kind::Library,
    folder: "replication",
    sources: "replication",
    crates: &["protocol", "client", "datadir", "backup", "server"],
    made_of: &["engine"],
    without: &[("replication/Cargo.toml", &["stateright"]), ("engine/Cargo.toml", &["proptest."])],
    env: &[("CAIRNLOG_SEEDS", "200"), ("CAIRNLOG_FAIL_FAST", "1"), ("CAIRNLOG_CALL_STRIDE", "1")],
    mutations: &[
        admission::ADMISSION,
        backup_compaction::BACKUP_COMPACTION,
        backup_index::BACKUP_INDEX,
        backup_pruning::BACKUP_PRUNING,
        backup_tiering::BACKUP_TIERING,
        basins::BASINS,
        bundling::FORWARDING,
        durability::DURABILITY,
        rollback::ROLLBACK,
        peer_repair::PEER_REPAIR,
        election::ELECTION,
        catching_up::CATCHING_UP,
        checkpoints::CHECKPOINTS,
        envelopes::ENVELOPES,
        event_loop::EVENT_LOOP,
        failover::FAILOVER,
        quorums::QUORUMS,
        follower::FOLLOWER,
        keys_wire::KEYS_WIRE,
        losses::LOSSES,
        producers::PRODUCERS,
        recoveries::RECOVERIES,
        retention::RETENTION,
        short_snapshots::SHORT_SNAPSHOTS,
        space::SPACE,
        survival::SURVIVAL,
        tiering::TIERING,
        undo_window::UNDO_WINDOW,
        keys_clusters::KEYS_CLUSTERS,
    ],
};

/// Its mutations name tests of `cli`. They can also change the libraries: see [`mutation::Edit`].
static PROGRAM: Subject = Subject {
    package: "cairnlog",
    kind: Kind::Program,
    folder: "cli",
    sources: "cli/src",
    crates: &[],
    made_of: &["engine", "replication"],
    without: &[],
    env: &[],
    mutations: &[
        bundles_fetch::BUNDLES_FETCH,
        bundling::BUNDLING_IN_KAFKA,
        digests::DIGESTS,
        erase::ERASE,
        gaps::GAPS,
        kafka::KAFKA,
        keys_http::KEYS_HTTP,
        keys_backup::KEYS_COMMANDS,
        keys_kafka::KEYS_KAFKA,
        sessions::SESSIONS,
        tokens::TOKENS,
        transactions_kafka::TRANSACTIONS_KAFKA,
    ],
};

static HTTP: Subject = Subject {
    package: "cairnlog-http",
    kind: Kind::FrontEnd,
    folder: "cli/http",
    sources: "cli/http/src",
    crates: &[],
    // A unit test includes a page of the manual, which is in `cli`.
    made_of: &["engine", "replication", "cli"],
    without: &[],
    env: &[],
    mutations: &[sessions::FRAMES],
};

static KAFKA: Subject = Subject {
    package: "cairnlog-kafka",
    kind: Kind::FrontEnd,
    folder: "cli/kafka",
    sources: "cli/kafka/src",
    crates: &[],
    made_of: &["engine", "replication", "cli"],
    without: &[],
    env: &[],
    mutations: &[consumer_groups::CONSUMER_GROUPS, transactions_kafka::ADOPTIONS],
};

/// The simulated clusters.
const CLUSTERS: &str = "cluster::no_promise_is_broken";

#[test]
fn every_mutation_has_its_texts() {
    REPLICATION.check_texts();
    PROGRAM.check_texts();
    HTTP.check_texts();
    KAFKA.check_texts();
}

#[test]
#[ignore = "needs the lists of tests that .ci/tests makes"]
fn every_mutation_has_its_test() {
    REPLICATION.check_tests();
    PROGRAM.check_tests();
    HTTP.check_tests();
    KAFKA.check_tests();
}

#[test]
#[ignore = "deep: takes hours"]
fn every_mutation_is_noticed() {
    mutation::check_all(&[&REPLICATION, &PROGRAM, &HTTP, &KAFKA]);
}
