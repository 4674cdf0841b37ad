//! Mutations that make retention remove records that are not due.

use super::Mutation;

const SIMULATOR: &str = "cluster::retention_removes_only_what_is_due";
const DUE: &str = "../engine/src/streams/retention/expiry/due.rs";

pub(super) const RETENTION: &[Mutation] = &[
    Mutation {
        what: "retention: a record in flight is trimmed with the old ones",
        edits: &[(
            "../engine/src/streams/shared/mod.rs",
            "live.table.streams_before(ids, committed_lsn)",
            "live.table.streams_before(ids, committed_lsn.max(Lsn::MAX))",
        )],
        test: SIMULATOR,
    },
    Mutation {
        what: "retention: a trim reaches the successor of its stream",
        edits: &[(
            "../engine/src/streams/table/mod.rs",
            "self.slot_of(id).map(|slot| self.at(slot))",
            "self.find(&self.streams.iter().find(|stream| stream.id == id)?.name).ok()",
        )],
        test: SIMULATOR,
    },
    Mutation {
        what: "retention: a trim ignores a new age limit",
        edits: &[(DUE, "Limit::of_age(stream) == Some(self)", "true")],
        test: SIMULATOR,
    },
    Mutation {
        what: "retention: a trim ignores a new size limit",
        edits: &[(DUE, "Limit::of_size(stream) == Some(self)", "true")],
        test: SIMULATOR,
    },
];
