//! Mutations that take a failed read for damage, or for the end of the log.

use super::Mutation;

const NO_FAILURE_IS_NOTED: (&str, &str, &str) = (
    "directory/guarded_disk.rs",
    "result.inspect_err(|error| self.record.lock().add(&self.name, Some(offsets), error))",
    "result",
);

pub(super) const UNREADABLE: &[Mutation] = &[
    Mutation {
        what: "unreadable: one failed read shortens a stream",
        edits: &[("recovery/observe.rs", "if !state.verdict.is_loss() {", "if true {")],
        test: "all::each_call::reading::a_read_of_streams",
    },
    Mutation {
        what: "unreadable: a fork gets zeros for a read that fails twice",
        edits: &[NO_FAILURE_IS_NOTED],
        test: "all::each_call::truncating::a_former_leader_saves_its_records",
    },
    Mutation {
        what: "unreadable: a repair gives up records whose read fails twice",
        edits: &[NO_FAILURE_IS_NOTED],
        test: "all::each_call::repairing::an_intact_log_is_not_changed",
    },
    Mutation {
        what: "unreadable: a repair does not wait for the disk",
        edits: &[("offline/repair.rs", "Patience::Full", "Patience::Brief")],
        test: "all::each_call::repairing::a_short_outage_costs_nothing",
    },
];
