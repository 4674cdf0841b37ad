//! Mutations of repairs and digests between replicas that compact.

use super::Mutation;

pub(super) const COMPACTED_REPAIR: &[Mutation] = &[
    Mutation {
        what: "compacted repair: the result must have the old digest",
        edits: &[(
            "replica/segment_repair.rs",
            "if extent.is_compacted() || self.shared.may_have_compacted(&self.segment) {",
            "if extent.is_compacted() && extent.batch_count == 0 {",
        )],
        test: "all::segment_repair::compacted::the_horizon_rises",
    },
    Mutation {
        what: "compacted repair: the horizon stays behind that of the batches",
        edits: &[(
            "replica/segment_repair/compacted.rs",
            "if (lsn..=self.shared.reads.progress().durable_lsn()).contains(&horizon_lsn) {",
            "if horizon_lsn <= self.shared.reads.progress().durable_lsn() {",
        )],
        test: "all::segment_repair::compacted::the_horizon_rises",
    },
    Mutation {
        what: "compacted repair: an unchecked checkpoint of a peer becomes the horizon",
        edits: &[(
            "replica/checkpoint_repair.rs",
            "(*lsn == horizon_lsn || !wanted.must_be_horizon)",
            "*lsn >= horizon_lsn",
        )],
        test: "all::segment_repair::compacted::only_a_checked_checkpoint",
    },
    Mutation {
        what: "compacted repair: a checkpoint of uncommitted records becomes the horizon",
        edits: &[(
            "replica/checkpoint_repair.rs",
            "shared.reads.commit_lsn().min(shared.reads.progress().durable_lsn())",
            "shared.reads.progress().durable_lsn()",
        )],
        test: "all::segment_repair::compacted::a_checkpoint_ahead_of_the_committed",
    },
    Mutation {
        what: "compacted repair: a replica without a checkpoint asks for none",
        edits: &[(
            "log/checkpoints/damaged.rs",
            "maintenance.checkpoints.intact().all(|lsn| lsn < start_lsn)",
            "false",
        )],
        test: "all::segment_repair::compacted::a_replica_that_has_lost_all_checkpoints",
    },
    Mutation {
        what: "compacted repair: erased records come back",
        edits: &[(
            "replica/segment_repair/compacted.rs",
            "if is_erased || self.segment.extent().is_compacted() {",
            "if self.segment.extent().is_compacted() {",
        )],
        test: "all::segment_repair::compacted::erased_records_do_not_come_back",
    },
    Mutation {
        what: "compacted repair: replicas compare the digests of compacted segments",
        edits: &[("replica.rs", "                && !segment.extent().is_compacted()\n", "")],
        test: "all::segment_repair::compacted::compacted_segments_have_no_digest",
    },
    Mutation {
        what: "compacted repair: a segment is compacted although its digest is disputed",
        edits: &[(
            "streams/compaction/planning.rs",
            "holds.disputed_segments.contains(&number)",
            "holds.disputed_segments.contains(&0)",
        )],
        test: "all::segment_repair::compacted::an_erasure_waits_only",
    },
    Mutation {
        what: "compacted repair: records come back during an erasure",
        edits: &[(
            "replica/segment_repair/compacted.rs",
            "if is_erased || self.segment.extent().is_compacted() {",
            "if is_erased {",
        )],
        test: "all::segment_repair::compacted::a_repair_brings_nothing_back",
    },
    Mutation {
        what: "compacted repair: hidden epochs wait for the horizon",
        edits: &[("replica/segment_repair.rs", "if !self.shared.may_lack_epochs() {", "{")],
        test: "all::segment_repair::compacted::a_repair_that_waits_for_the_horizon",
    },
];
