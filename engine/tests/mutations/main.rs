//! Mutation tests: do the crash and fault tests fail if the engine is broken? Each mutation changes
//! a copy of the engine, and the named test must detect it.
//!
//! The lists: `writing` (appends and recovery), `keeping` (checkpoints, parity, repair, deadlines),
//! `truncating`, `replicating`, `splicing` (segment repair), `packing`, `raft`, `streaming`,
//! `enveloping` (keys, headers, timestamps and options), and `handing` (group commit between
//! threads). `mutation` runs them.
//!
//! The run is long, so it is a part of `.ci/deep`.

mod bundles_removal;
mod bundling;
mod catching_up;
mod compacted_repair;
mod compacting;
mod encoding;
mod enveloping;
mod gaps;
mod guarding;
mod handing;
mod keeping;
mod keys_cleaning;
mod keys_copying;
mod keys_erasure;
mod keys_oracle;
mod keys_reading;
mod keys_table;
mod mutation;
mod packing;
mod raft;
mod replicating;
mod rounds;
mod splicing;
mod streaming;
mod transactions;
mod truncating;
mod unreadable;
mod writing;

use mutation::{INTERLEAVINGS, Kind, Mutation, Subject};

static ENGINE: Subject = Subject {
    package: "cairnlog-engine",
    kind: Kind::Library,
    folder: "engine",
    sources: "engine/src",
    crates: &["format"],
    made_of: &[],
    without: &[],
    env: &[("CAIRNLOG_STATES", "300"), ("CAIRNLOG_STRIDE", "4"), ("CAIRNLOG_CALL_STRIDE", "1")],
    mutations: &[
        writing::WRITING,
        keeping::KEEPING,
        truncating::TRUNCATING,
        replicating::REPLICATING,
        splicing::SPLICING,
        compacted_repair::COMPACTED_REPAIR,
        packing::PACKING,
        bundling::BUNDLING,
        raft::RAFT,
        handing::HANDING,
        guarding::GUARDING,
        streaming::STREAMING,
        enveloping::ENVELOPING,
        catching_up::CATCHING_UP,
        gaps::GAPS,
        compacting::COMPACTING,
        rounds::ROUNDS,
        bundles_removal::BUNDLES_REMOVAL,
        keys_cleaning::KEYS_CLEANING,
        keys_erasure::KEYS_ERASURE,
        keys_oracle::KEYS_ORACLE,
        keys_reading::KEYS_READING,
        keys_table::KEYS_TABLE,
        keys_copying::KEYS_COPYING,
        transactions::TRANSACTIONS,
        unreadable::UNREADABLE,
        encoding::ENCODING,
    ],
};

#[test]
fn every_mutation_has_its_texts() {
    ENGINE.check_texts();
}

#[test]
#[ignore = "needs the lists of tests that .ci/tests makes"]
fn every_mutation_has_its_test() {
    ENGINE.check_tests();
}

#[test]
#[ignore = "deep: takes hours"]
fn every_mutation_is_noticed() {
    mutation::check_all(&[&ENGINE]);
}
