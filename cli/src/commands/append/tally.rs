//! Counts the outcomes of the appends, and derives the result of the command from them.

use std::sync::Arc;

use cairnlog_engine::LsnRange;
use cairnlog_replication::Ack;

use super::commits::Missing;
use super::lsn_printer::Publisher;
use crate::exit::Failure;
use crate::output::print_message;

/// In a directory, a durable record satisfies every acknowledgement level.
pub(super) const DURABLE_ACK: Ack = Ack::All;
const UNKNOWN_NOTE: &str = "it is unknown whether more lines were stored";

/// The outcome of one append.
pub(super) type Response = Result<Stored, Failed>;

/// An append that succeeded.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) records: u64,
    /// The LSNs of the records. `None` for an append to a stream.
    pub(super) lsns: Option<LsnRange>,
    /// The acknowledgement level that the records have reached.
    pub(super) ack: Ack,
}

impl Stored {
    pub(super) fn in_log(lsns: LsnRange, ack: Ack) -> Stored {
        Stored { records: lsns.end.since(lsns.start), lsns: Some(lsns), ack }
    }
}

/// An append that has failed.
pub(super) struct Failed {
    pub(super) failure: Failure,
    /// Whether the outcome is unknown, in which case the records may have been stored after all.
    pub(super) may_be_stored: bool,
}

/// Running totals of the append outcomes.
#[derive(Default)]
pub(super) struct Tally {
    requested_ack: Ack,
    publisher: Option<Arc<Publisher>>,
    /// Records that reached the requested level, before any failure.
    acknowledged: u64,
    /// Records that were stored, but only at a lower level, because the servers are degraded.
    degraded: u64,
    /// Records that were stored after an append that failed.
    stored_after_failure: u64,
    first_failure: Option<Failure>,
    has_unknown_outcome: bool,
}

impl Tally {
    pub(super) fn new(requested_ack: Ack, publisher: Option<Arc<Publisher>>) -> Tally {
        Tally { requested_ack, publisher, ..Tally::default() }
    }

    /// Counts the records. If they count as acknowledged, also queues their LSNs for `--print-lsn`.
    pub(super) fn add_stored(&mut self, stored: &Stored) {
        let Stored { records, lsns, ack } = stored;
        if self.has_failed() {
            self.stored_after_failure += records;
        } else if *ack < self.requested_ack {
            if self.degraded == 0 {
                print_message(format_args!(
                    "the cluster is degraded: it acknowledges records only at the level `{ack}`, \
                     which is lower than requested"
                ));
            }
            self.degraded += records;
        } else {
            self.acknowledged += records;
            if let (Some(publisher), Some(lsns)) = (&self.publisher, lsns) {
                publisher.publish(lsns);
            }
        }
    }

    pub(super) fn add_failed(&mut self, failed: Failed) {
        self.has_unknown_outcome |= failed.may_be_stored;
        self.first_failure.get_or_insert(failed.failure);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.first_failure.is_some()
    }

    /// The failure of the command if the acknowledged lines in `missing` are lost, or may still be
    /// lost. They do not count as stored. `other` is as in [`Tally::result`].
    pub(super) fn result_without(self, missing: Missing, other: Result<(), Failure>) -> Failure {
        let acknowledged = self.acknowledged + self.degraded + self.stored_after_failure;
        let stored = acknowledged.saturating_sub(missing.records());
        let mut failure = Failure::no(missing.to_string());
        match missing {
            // Appends fail because of the loss, and none is stored after it.
            Missing::Lost { loss, .. } if loss.is_exact => {
                return failure.with_note(&format!("lines stored: {stored}"));
            }
            Missing::Lost { .. } => {}
            Missing::Unconfirmed { .. } => match self.first_failure.or(other.err()) {
                Some(first) => failure = first.with_note(&missing.to_string()),
                None => failure.is_temporary = true,
            },
        }
        failure.with_note(&format!("lines stored: {stored}")).with_note(UNKNOWN_NOTE)
    }

    /// Returns the result of the command. `other_result` is the result of reading the input and
    /// closing the log; a failed append takes precedence over it.
    pub(super) fn result(self, other_result: Result<(), Failure>) -> Result<(), Failure> {
        let Tally { requested_ack, acknowledged, degraded, stored_after_failure, .. } = self;
        let Some(mut failure) = self.first_failure.or(other_result.err()) else {
            if degraded == 0 {
                return Ok(());
            }
            return Err(Failure::no(format!(
                "{degraded} lines were stored, but did not reach the acknowledgement level \
                 `{requested_ack}`: check the nodes with `cairnlog status`"
            )));
        };

        failure = failure.with_note(&format!("lines stored: {acknowledged}"));
        if degraded > 0 {
            failure = failure
                .with_note(&format!("lines stored at a lower acknowledgement level: {degraded}"));
        }
        if stored_after_failure > 0 {
            failure = failure.with_note(&format!(
                "{stored_after_failure} later lines were already in flight, and were stored \
                 despite the error"
            ));
        }
        if self.has_unknown_outcome {
            failure = failure.with_note(UNKNOWN_NOTE);
        }
        Err(failure)
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;

    use super::*;
    use crate::exit::Exit;

    fn stored(start: u64, end: u64, ack: Ack) -> Stored {
        Stored::in_log(Lsn::new(start)..Lsn::new(end), ack)
    }

    #[test]
    fn a_failure_says_what_is_known() {
        let mut tally = Tally::new(Ack::Quorum, None);
        tally.add_stored(&stored(1, 4, Ack::Quorum));
        tally.add_failed(Failed {
            failure: Failure::new(Exit::No, "not the leader"),
            may_be_stored: false,
        });
        tally.add_stored(&stored(4, 6, Ack::Quorum));
        let failure = tally.result(Ok(())).unwrap_err();
        let text = failure.message.unwrap();
        assert_eq!(failure.exit, Exit::No);
        assert!(text.contains("not the leader; lines stored: 3"), "{text}");
        assert!(text.contains("2 later lines were already in flight"), "{text}");
        assert!(!text.contains("unknown"), "{text}");

        let mut tally = Tally::new(Ack::Quorum, None);
        tally.add_failed(Failed {
            failure: Failure::new(Exit::Failed, "the answer did not come"),
            may_be_stored: false,
        });
        tally
            .add_failed(Failed { failure: Failure::new(Exit::No, "another"), may_be_stored: true });
        let text = tally.result(Ok(())).unwrap_err().message.unwrap();
        assert!(text.contains("did not come") && text.contains("unknown"), "{text}");
    }

    #[test]
    fn a_lower_level_is_no_success() {
        let mut tally = Tally::new(Ack::Quorum, None);
        tally.add_stored(&stored(1, 4, Ack::Local));
        tally.add_stored(&stored(4, 6, Ack::All));
        assert_eq!((tally.acknowledged, tally.degraded), (2, 3));
        assert_eq!(tally.result(Ok(())).unwrap_err().exit, Exit::No);
    }
}
