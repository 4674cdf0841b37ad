//! Mutations of the rules by which writers and readers learn what a failover has lost.

use super::Mutation;

const CLUSTERS_WITH_LOSSES: &str = "cluster::writers_and_readers_learn_what_is_lost";

pub(super) const LOSSES: &[Mutation] = &[
    Mutation {
        what: "losses: a writer takes its first lost append for kept",
        edits: &[(
            "server/src/admission/admitter.rs",
            "=> ProducerState::Known { next_sequence, last_lsns },",
            "=> ProducerState::Known { next_sequence: next_sequence + 1, last_lsns },",
        )],
        test: CLUSTERS_WITH_LOSSES,
    },
    Mutation {
        what: "losses: a writer takes its last kept append for lost",
        edits: &[(
            "server/src/admission/admitter.rs",
            "=> ProducerState::Known { next_sequence, last_lsns },",
            "=> ProducerState::Known { next_sequence: next_sequence - 1, last_lsns },",
        )],
        test: CLUSTERS_WITH_LOSSES,
    },
    Mutation {
        what: "losses: a reader accepts records of an unexpected epoch",
        edits: &[(
            "client/src/client/seen_epochs.rs",
            "if self.list.covers(record.lsn, record.epoch) {",
            "if true {",
        )],
        test: CLUSTERS_WITH_LOSSES,
    },
    Mutation {
        what: "losses: a reader resumes after records that are not committed",
        edits: &[(
            "client/src/client/seen_epochs.rs",
            "!list.has_uncommitted_before(*lsn)",
            "true",
        )],
        test: CLUSTERS_WITH_LOSSES,
    },
    Mutation {
        what: "losses: a reader of committed records gets durable ones",
        edits: &[(
            "server/src/node/read/visibility.rs",
            "replica.commit_lsn().min(durable_lsn)",
            "durable_lsn",
        )],
        test: CLUSTERS_WITH_LOSSES,
    },
];
