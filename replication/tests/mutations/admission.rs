//! Mutations of admission, acknowledgement and duplicate detection. The simulated clusters must
//! find all but one, whose situation they reach too rarely.
//!
//! A mutation of an ack level also removes the assertions that would stop the node. So the checks
//! of the simulator have to notice the wrong response.

use super::mutation::Edit;
use super::{CLUSTERS, Mutation};

const WITHOUT_ASSERTIONS: Edit =
    ("server/src/admission/level.rs", "self.assert_invariants(ack, progress);", "");

pub(super) const ADMISSION: &[Mutation] = &[
    Mutation {
        what: "admission: an append is acknowledged before the quorum has it",
        edits: &[
            (
                "server/src/admission/level.rs",
                "Ack::Quorum => progress.is_on_quorum(end_lsn),",
                "Ack::Quorum => is_durable,",
            ),
            WITHOUT_ASSERTIONS,
        ],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: the level all is satisfied by a quorum",
        edits: &[("server/src/admission/level.rs", "&& progress.all_lsn >= end_lsn,", ",")],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: degraded mode reports the requested level",
        edits: &[
            ("server/src/admission/level.rs", "Some(Ack::Local)", "Some(self.ack)"),
            WITHOUT_ASSERTIONS,
        ],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a leader degrades although its configuration forbids it",
        edits: &[
            ("server/src/admission/level.rs", "progress.degraded && is_durable {", "is_durable {"),
            WITHOUT_ASSERTIONS,
        ],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: the progress of a later epoch acknowledges an append",
        edits: &[
            (
                "server/src/admission/level.rs",
                "if progress.led != Some(self.epoch) {",
                "if false {",
            ),
            WITHOUT_ASSERTIONS,
        ],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: the end of an epoch promises that nothing was stored",
        edits: &[(
            "server/src/admission/level.rs",
            "return Err(Rejection::EpochEnded);",
            "return Err(Rejection::NotLeading);",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a deposed leader refuses without confirming its leadership",
        edits: &[(
            "server/src/admission/admitter.rs",
            "if ack >= Ack::Quorum && !log.is_degraded {",
            "if ack >= Ack::Quorum && !log.is_degraded && false {",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a leader in degraded mode reports a gap",
        edits: &[(
            "server/src/admission/rejection.rs",
            "Rejection::UnknownProducer(gap_text(next))",
            "Rejection::SequenceGap(next)",
        )],
        test: "server::a_degraded_leader_reports_no_gap",
    },
    Mutation {
        what: "admission: an append is acknowledged although its write has failed",
        edits: &[(
            "server/src/admission/acknowledger.rs",
            "let result = Err(Rejection::from(error));
             self.failed.push_back(Reply { caller: waiter.caller, result });",
            "let _ = error; waiter.awaits_write = false; self.wait_for_level(waiter);",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a new leader forgets the producers of its uncommitted records",
        edits: &[(
            "datadir/src/producers/follow.rs",
            "follow(&mut table, replica, replica.log().durable_lsn())?;",
            "table.advance(replica.log().durable_lsn());",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a node forgets the producers of a snapshot",
        edits: &[(
            "datadir/src/producers/follow.rs",
            "Some(stored) if stored.end_lsn() >= first_lsn => stored,",
            "",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a leader uses the table of its previous epoch",
        edits: &[
            (
                "server/src/admission/admitter.rs",
                "if self.epoch == Some(epoch) { self.producers.as_mut() } else { None }",
                "let _ = epoch; self.producers.as_mut()",
            ),
            ("server/src/admission/admitter.rs", "self.producers = None;", ""),
            (
                "server/src/admission/admitter.rs",
                "assert!(self.producers.is_none(), \"ADMITTER-2: an epoch has one table\");",
                "if self.producers.is_some() { return; }",
            ),
        ],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a refused append is reported as a duplicate",
        edits: &[
            (
                "server/src/admission/admitter.rs",
                "producers.numbering.settle(admitted, write.is_durable);",
                "producers.numbering.settle(admitted, true);",
            ),
            // The LSNs of the refused append are assigned again, which the table must tolerate.
            (
                "datadir/src/producers/numbering.rs",
                "assert!(end_lsn <= run.lsns.start &&",
                "assert!(end_lsn > Default::default() &&",
            ),
            ("datadir/src/producers/table.rs", "assert!(self.end_lsn <= lsns.start &&", "assert!("),
        ],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a retry is appended while its first attempt is in flight",
        edits: &[
            (
                "server/src/admission/admitter.rs",
                "return Ok(SequenceCheck::Undecided);",
                "return Ok(SequenceCheck::New);",
            ),
            (
                "datadir/src/producers/numbering.rs",
                "assert_eq!(in_flight.next_sequence, run.first_sequence, \"only new records are admitted\");",
                "",
            ),
        ],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a retry to streams is checked against the conditions again",
        edits: &[(
            "server/src/admission/admitter.rs",
            "return Ok(Admission::DuplicateInStreams { first_lsn: lsns.start });",
            "let _ = lsns;",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: the sequence number of an append to streams is not stored in the log",
        edits: &[(
            "server/src/admission/admitter.rs",
            "streams.submit(log.epoch, parts, sequence)",
            "streams.submit(log.epoch, parts, sequence.filter(|_| false))",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a duplicate is acknowledged with the LSNs at the end of the log",
        edits: &[(
            "server/src/admission/admitter.rs",
            "target: AckTarget { ack: append.ack, epoch: log.epoch, lsns },",
            "target: AckTarget { ack: append.ack, epoch: log.epoch, lsns: {
                 let end = log.replica.log().durable_lsn();
                 Lsn::new(end.get() - lsns.end.since(lsns.start))..end
             } },",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: a refusal does not wait for the commit of the records that cause it",
        edits: &[(
            "server/src/admission/admitter.rs",
            "AckTarget::records_before(end_lsn, append.ack, log.epoch)",
            "AckTarget::records_before(end_lsn.min(Lsn::FIRST), append.ack, log.epoch)",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "admission: an expected LSN is ignored if the log has passed it",
        edits: &[(
            "server/src/admission/admitter.rs",
            "if next_lsn == expected_lsn {",
            "if next_lsn >= expected_lsn {",
        )],
        test: CLUSTERS,
    },
];
