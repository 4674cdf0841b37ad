//! Mutations of the rules by which a node of a tiered log drops archived segments, and a snapshot
//! omits them.

use super::Mutation;

const ARCHIVER: &str = "backup/src/archiver.rs";
const START: &str = "../engine/src/replica/snapshot.rs";
const SENDER: &str = "server/src/driver/snapshot_sender.rs";
const OMITS: &str = "server::a_short_snapshot_omits_only_what_is_archived_and_in_its_checkpoint";
const RECEIVERS: &str = "server::a_short_snapshot_is_for_an_empty_or_distant_log";
const OLD_CHECKPOINTS: &str =
    "server::a_log_with_cold_records_offers_no_checkpoint_from_before_tiering";
const TIERED_CLUSTERS: &str = "cluster::tiering_keeps_every_live_record_readable";

pub(super) const SHORT_SNAPSHOTS: &[Mutation] = &[
    Mutation {
        what: "tiering: the archived end passes segments that the backup lacks",
        edits: &[
            (ARCHIVER, ".take_while(|end| end.lsn < span.end_place().lsn)", ""),
            (ARCHIVER, "let is_proven = if is_cut {", "let is_proven = if is_cut || true {"),
        ],
        test: TIERED_CLUSTERS,
    },
    Mutation {
        what: "tiering: segments after the archived end are dropped",
        edits: &[(
            "../engine/src/log/checkpoints/needed.rs",
            "_ => cold.drop_limit(),",
            "_ => Lsn::MAX,",
        )],
        test: TIERED_CLUSTERS,
    },
    Mutation {
        what: "short snapshots: the receiver takes the omitted records for deleted",
        edits: &[(
            "../engine/src/streams/checkpoint/copied.rs",
            "set_tiering(Some(tiering));",
            "set_tiering(Some(tiering).filter(|_| false));",
        )],
        test: TIERED_CLUSTERS,
    },
    Mutation {
        what: "short snapshots: segments are omitted that are not archived",
        edits: &[(START, "archived.end_lsn.min(state_lsn);", "state_lsn;")],
        test: TIERED_CLUSTERS,
    },
    Mutation {
        what: "short snapshots: segments are omitted that may be the last good copies",
        edits: &[(START, "!archived.may_drop || ", "")],
        test: TIERED_CLUSTERS,
    },
    Mutation {
        what: "short snapshots: segments are omitted after the checkpoint",
        edits: &[(START, "archived.end_lsn.min(state_lsn);", "archived.end_lsn;")],
        test: OMITS,
    },
    Mutation {
        what: "short snapshots: the checkpoint is from before the operation",
        edits: &[(START, "state_lsn <= tiering.lsn", "tiering.lsn == Lsn::MAX")],
        test: OMITS,
    },
    Mutation {
        what: "short snapshots: a log with cold records offers an old checkpoint",
        edits: &[(START, "if state_lsn < self.offered_lsn_min() {", "if false {")],
        test: OLD_CHECKPOINTS,
    },
    Mutation {
        what: "short snapshots: a peer with cold records is repaired with an old checkpoint",
        edits: &[(START, "&& wanted.lsn_min > tiering.oldest_lsn", "&& false")],
        test: OLD_CHECKPOINTS,
    },
    Mutation {
        what: "short snapshots: an empty replica copies archived segments",
        edits: &[(SENDER, "at == SegmentOffset::START || ", "")],
        test: RECEIVERS,
    },
    Mutation {
        what: "short snapshots: a distant replica copies all archived segments",
        edits: &[(SENDER, "> ARCHIVED_SEGMENTS_SENT_MAX", "> ARCHIVED_SEGMENTS_SENT_MAX + 99")],
        test: RECEIVERS,
    },
];
