//! Mutations of a replica that catches up through compacted segments.

use super::Mutation;

const ROLLBACK_LIMIT: &str = "all::replica::gaps::a_replica_keeps_its_rollback_limit";
const POWER_CUT: &str = "all::replica::gaps::a_power_cut_at_every_operation_of_a_catch_up";
const DAMAGE: &str = "all::replica::gaps::damage_before_the_horizon_keeps_the_checkpoint";

pub(super) const CATCHING_UP: &[Mutation] = &[
    Mutation {
        what: "catching up: a compacted batch needs no checkpoint",
        edits: &[(
            "replica/appending.rs",
            "if horizon_lsn > shared.horizon.accepted_lsn() {",
            "if false && horizon_lsn > shared.horizon.accepted_lsn() {",
        )],
        test: "all::replica::gaps::a_compacted_batch_needs_its_checkpoint",
    },
    Mutation {
        what: "catching up: a replica leads before it has reached its checkpoint",
        edits: &[("replica/appending.rs", "if end_lsn < horizon_lsn {", "if false {")],
        test: ROLLBACK_LIMIT,
    },
    Mutation {
        what: "catching up: the rollback limit is not stored",
        edits: &[("log/catching_up.rs", "state.way_back_lsn = end_lsn;", "")],
        test: ROLLBACK_LIMIT,
    },
    Mutation {
        what: "catching up: the replica prunes its own checkpoints",
        edits: &[(
            "log/checkpoints/mod.rs",
            "if placement == Placement::Earlier || self.horizon.has_rollback_limit() {",
            "if placement == Placement::Earlier {",
        )],
        test: ROLLBACK_LIMIT,
    },
    Mutation {
        what: "catching up: the next open does not finish an installation",
        edits: &[("log/open/recover.rs", "|| has_transfer {", "|| (false && has_transfer) {")],
        test: POWER_CUT,
    },
    Mutation {
        what: "catching up: discarded damage takes the checkpoint at the horizon with it",
        edits: &[("log/damage.rs", "superblock.beginning.state_lsn = horizon_lsn;", "")],
        test: DAMAGE,
    },
    Mutation {
        what: "catching up: records that are fetched again count as erased",
        edits: &[("log/damage.rs", "state.erased_lsn = Lsn::NONE;", "")],
        test: DAMAGE,
    },
    Mutation {
        what: "catching up: a gap is not in flight",
        edits: &[(
            "wal/writer.rs",
            "span_bytes <= to_u64(self.config.inflight_bytes_max)",
            "span_bytes > 0",
        )],
        test: "all::replica::gaps::the_batch_after_a_long_gap_waits",
    },
    Mutation {
        what: "catching up: received segments stay plain",
        edits: &[(
            "replica/appending.rs",
            "let _ = shared.seal_now().and_then(|()| shared.compressor.pack_compacted_segments());",
            "let _ = shared.seal_now();",
        )],
        test: "all::replica::gaps::received_segments_are_packed_at_once",
    },
    Mutation {
        what: "catching up: a forced promotion does not go back",
        edits: &[(
            "replica/lineage.rs",
            "if let Some(lsn) = self.way_back()? {",
            "if let Some(lsn) = self.way_back()?.filter(|_| false) {",
        )],
        test: ROLLBACK_LIMIT,
    },
    Mutation {
        what: "catching up: retention drops the segments up to the rollback limit",
        edits: &[
            ("log/checkpoints/needed.rs", "if self.horizon.has_rollback_limit() {", "if false {"),
            ("log/retention.rs", "assert_droppable(log, maintenance, segment);", ""),
        ],
        test: ROLLBACK_LIMIT,
    },
    Mutation {
        what: "catching up: erased records are sent from memory",
        edits: &[(
            "log/compressor/compacting.rs",
            "self.replication_buffer.evict_through(segment.number());",
            "",
        )],
        test: "all::replica::gaps::erased_records_are_not_sent_from_memory",
    },
    Mutation {
        what: "full follower: the last segment is never sealed",
        edits: &[(
            "log/maintenance/seal.rs",
            "|| end_if_stuck(self, maintenance, &segment)",
            "|| (false && end_if_stuck(self, maintenance, &segment))",
        )],
        test: "all::replica::full::a_full_follower_frees_its_last_segment",
    },
    Mutation {
        what: "full follower: a segment is sealed that a leader may continue",
        edits: &[(
            "log/maintenance/seal.rs",
            "|| !is_continued_elsewhere()",
            "|| (false && !is_continued_elsewhere())",
        )],
        test: "all::replica::full::a_follower_seals_nothing_that_a_leader",
    },
    Mutation {
        what: "full follower: a sealed last segment is never reopened",
        edits: &[(
            "replica/appending.rs",
            "if !continues_segment ||",
            "if true || !continues_segment ||",
        )],
        test: "all::replica::full::a_segment_without_a_successor_can_be_continued",
    },
    Mutation {
        what: "full follower: a dead last segment is dropped",
        edits: &[(
            "log/checkpoints/needed.rs",
            ".min(committed_lsn).min(kept_lsn)",
            ".min(committed_lsn).min(kept_lsn.max(Lsn::MAX))",
        )],
        test: "all::replica::full::a_follower_keeps_its_last_segment",
    },
];
