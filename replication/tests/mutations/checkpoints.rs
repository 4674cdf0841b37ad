//! Mutations that let a leader save records that are not committed (SAVED-TABLES-1).

use super::Mutation;

const SIMULATOR: &str = "cluster::compaction_loses_no_live_record";
const SOURCE: &str = "server/src/tables/checkpoints.rs";

pub(super) const CHECKPOINTS: &[Mutation] = &[
    Mutation {
        what: "checkpoints: a leader does not wait for the commit of what it saves",
        edits: &[(SOURCE, "if node.committed_lsn() < snapshot.lsn() {", "if false {")],
        test: SIMULATOR,
    },
    Mutation {
        what: "checkpoints: a deposed leader saves the records that its successor has replaced",
        edits: &[(SOURCE, "|streams| streams.may_save(snapshot)", "|_| true")],
        test: SIMULATOR,
    },
];
