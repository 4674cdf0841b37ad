//! Admits appends to the log of a leader: detects duplicates, checks conditions, and assigns LSNs.
//!
//! The records go into the open batch of the log, which is in memory. The table of producers is in
//! `producers`, and the table of streams is in the engine.
//!
//! Invariants
//!  ADMITTER-1. The check for a duplicate, the LSNs and the entry in the table of producers are one
//!      step, so two attempts cannot both append. [`Admitter::admit`] takes `&mut self` for that.
//!      Asserted in `appended`.
//!  ADMITTER-2. An epoch admits idempotent appends only with a table of all earlier records.
//!      Asserted in [`Admitter::handle_producer_table`].
//!  ADMITTER-3. After the log has refused records, no idempotent append gets LSNs until the results
//!      of all pending ones are known. Otherwise a producer could leave a gap. Asserted in
//!      `Deduplicator::admit`. Test: `a_full_disk_stores_no_refused_records`.
//!  ADMITTER-4. A duplicate is detected before any condition is checked, so a retry gets the
//!      response of the first attempt. Test: `a_retry_gets_the_first_response`.
//!
//! Threads: the server keeps the admitter under one lock.

use cairnlog_client::wire::request::{Ack, Sequence};
use cairnlog_datadir::producers::{Admitted, Deduplicator, ProducerTable, Run, Verdict};
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::errors::AppendError;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::{Prerequisite, ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{StreamAppend, StreamError};
use cairnlog_engine::{Log, Lsn, LsnRange, OrderedAppender, Ticket};
use cairnlog_protocol::drain::Intake;

use super::acknowledger::FinishedWrite;
use super::append::{Append, Basis, Content, Effect, PendingAppend, Write};
use super::level::AckTarget;
use super::rejection::Rejection;
use crate::driver::weak_acks::WeakAcks;

/// The log to which an append is admitted.
pub(crate) struct LeaderLog<'a> {
    /// The epoch that this node leads.
    pub(crate) epoch: Epoch,
    /// Whether the leader acknowledges appends without a quorum.
    pub(crate) is_degraded: bool,
    pub(crate) replica: &'a Replica,
    /// `None` while the log has no streams, or their table is being read.
    pub(crate) streams: Option<&'a ReplicaStreams>,
    /// The handle through which one client appends. It fails once the log has refused records, so
    /// that later appends of the client cannot overtake the refused ones.
    pub(crate) lane: &'a OrderedAppender,
    /// Records how far appends below `quorum` may have been acknowledged.
    pub(crate) weak_acks: &'a WeakAcks,
    /// Which appends the leader admits; a handover restricts them. The caller keeps the value from
    /// changing until the admission has ended.
    pub(crate) intake: Intake,
}

/// The result of [`Admitter::admit`], and what the driver does with it.
#[derive(Debug)]
pub(crate) enum Admission {
    /// The records have LSNs. Start their write, and pass the append to the acknowledger.
    Appended(PendingAppend),
    /// The log has the records from an earlier attempt. Pass the append to the acknowledger.
    Duplicate(PendingAppend),
    /// The log has this append to streams from an earlier attempt. Read its positions from the log,
    /// and pass [`PendingAppend::duplicate_in_streams`] to the acknowledger.
    DuplicateInStreams { first_lsn: Lsn },
    /// A stream refuses the append, or the append changes nothing. After the confirmation, pass the
    /// append to the acknowledger.
    Unchanged(PendingAppend, Confirmation),
    /// Nothing was added. After the confirmation, report the rejection.
    Rejected(Rejection, Confirmation),
    /// The tables of this new leader do not reach the end of the log yet. Retry when they do.
    WaitForTables,
    /// The decision depends on writes in flight. Retry after [`Admitter::handle_finished_write`].
    WaitForWrites,
    /// The log has no capacity for more bytes in flight. Retry when capacity is free.
    WaitForCapacity,
    /// The leader holds back appends while it hands over to a successor. Retry when
    /// `LeaderLog::intake` has changed.
    WaitForHandover,
    /// The table of streams needs something from the disk. Retry after [`ReplicaStreams::fulfill`].
    Unprepared(Prerequisite),
}

impl Admission {
    /// The LSN after the records that a successful response would acknowledge. For a duplicate in
    /// streams only the first LSN is known. That is enough, because the records of an append share
    /// one batch, and so commit together.
    fn acknowledged_end_lsn(&self) -> Option<Lsn> {
        match self {
            Admission::Appended(pending)
            | Admission::Duplicate(pending)
            | Admission::Unchanged(pending, _) => Some(pending.target.lsns.end),
            Admission::DuplicateInStreams { first_lsn } => Some(first_lsn.plus(1)),
            _ => None,
        }
    }
}

/// Whether a quorum must confirm that this node still leads, before it responds.
///
/// Confirmation is needed for a response that depends on the content of the log, but adds no record
/// to it. A newer leader may have more records, so a condition that fails on this node could hold
/// on that leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmation {
    Required,
    NotRequired,
}

impl Confirmation {
    /// For a response that depends on the log. Below `quorum`, and in degraded mode, the log of
    /// this node decides.
    fn for_level(ack: Ack, log: &LeaderLog<'_>) -> Confirmation {
        if ack >= Ack::Quorum && !log.is_degraded {
            Confirmation::Required
        } else {
            Confirmation::NotRequired
        }
    }
}

/// Which records of one producer the log contains.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ProducerState {
    /// The producer has no record in the log.
    New,
    /// The records before `next_sequence`. They are durable.
    Known { next_sequence: u64, last_lsns: LsnRange },
    /// The log may contain records of the producer that are too old to be in the table of
    /// producers.
    MaybeForgotten,
}

/// The state that a leader needs to admit appends at the end of its log.
#[derive(Debug, Default)]
pub(crate) struct Admitter {
    /// The epoch that this node leads, as last passed to [`Admitter::handle_epoch`].
    epoch: Option<Epoch>,
    /// `None` until the table of producers has reached the end of the log in that epoch.
    producers: Option<Producers>,
}

/// The idempotent appends of one epoch.
#[derive(Debug)]
struct Producers {
    /// Tracks the producers' sequence numbers, including those of writes in flight.
    numbering: Deduplicator,
    /// Fails once the log has refused records. All idempotent appends are submitted through clones
    /// of this handle, which ensures ADMITTER-3.
    appender: OrderedAppender,
}

/// Whether an append is new or a retry, according to its sequence numbers.
enum SequenceCheck {
    New,
    Duplicate(LsnRange),
    /// The numbers may belong to a write in flight, which the log can still refuse.
    Undecided,
}

impl Admitter {
    /// Call this when the node begins to lead a new epoch, or stops leading (`None`). Idempotent
    /// appends then wait for the next table of producers.
    pub(crate) fn handle_epoch(&mut self, epoch: Option<Epoch>) {
        self.epoch = epoch;
        self.producers = None;
    }

    /// Accepts idempotent appends from now on. `table` covers all records of earlier epochs.
    pub(crate) fn handle_producer_table(&mut self, table: ProducerTable, log: &Log) {
        assert!(self.epoch.is_some(), "ADMITTER-2: only a leader has a table");
        assert!(self.producers.is_none(), "ADMITTER-2: an epoch has one table");
        let numbering = Deduplicator::new(table);
        self.producers = Some(Producers { numbering, appender: log.in_order() });
    }

    /// Records whether the write of an idempotent append became durable or was refused.
    pub(crate) fn handle_finished_write(&mut self, write: &FinishedWrite) {
        // A write of an earlier epoch is ignored. The current table was read from the log after
        // that write had finished, so the table already reflects its result.
        if let Some(admitted) = write.admitted
            && let Some(producers) = self.producers_of(write.epoch)
        {
            producers.numbering.settle(admitted, write.is_durable);
        }
    }

    /// Which records of a producer the log contains. `None` until the table is complete, and while
    /// the producer has writes in flight.
    pub(crate) fn producer_state(
        &mut self,
        epoch: Epoch,
        producer_id: u128,
    ) -> Option<ProducerState> {
        let numbering = &self.producers_of(epoch)?.numbering;
        if !numbering.is_settled_for(producer_id) {
            return None;
        }
        let table = numbering.table();
        Some(match table.last(producer_id) {
            Some((next_sequence, last_lsns)) => ProducerState::Known { next_sequence, last_lsns },
            None if table.may_have_forgotten(producer_id) => ProducerState::MaybeForgotten,
            None => ProducerState::New,
        })
    }

    /// Adds the records of an append to the log, unless they are duplicates or a condition fails.
    pub(crate) fn admit(&mut self, log: &LeaderLog<'_>, append: &Append<'_>) -> Admission {
        let is_admitted = match log.intake {
            Intake::Open => true,
            Intake::QuorumOnly => append.ack >= Ack::Quorum && !log.is_degraded,
            Intake::Paused | Intake::Closed => false,
        };
        if !is_admitted {
            return Admission::WaitForHandover;
        }
        let mut rejection = match self.try_admit(log, append) {
            Ok(admission) => {
                if append.ack < Ack::Quorum
                    && let Some(end_lsn) = admission.acknowledged_end_lsn()
                {
                    log.weak_acks.extend_to(end_lsn);
                }
                return admission;
            }
            Err(rejection) => rejection,
        };
        if !rejection.depends_on_log() {
            return Admission::Rejected(rejection, Confirmation::NotRequired);
        }
        if log.is_degraded && append.ack >= Ack::Quorum {
            rejection = rejection.gap_as_unknown_producer();
        }
        Admission::Rejected(rejection, Confirmation::for_level(append.ack, log))
    }

    fn try_admit(
        &mut self,
        log: &LeaderLog<'_>,
        append: &Append<'_>,
    ) -> Result<Admission, Rejection> {
        match append.content {
            Content::Records { records: [], .. } => Err(AppendError::Empty.into()),
            Content::Records { records, expected_lsn } => match append.sequence {
                None => admit_records(log, append, records, expected_lsn),
                Some(sequence) => {
                    self.admit_idempotent_records(log, append, sequence, records, expected_lsn)
                }
            },
            Content::Streams(parts) => self.admit_to_streams(log, append, parts),
        }
    }

    fn admit_idempotent_records(
        &mut self,
        log: &LeaderLog<'_>,
        append: &Append<'_>,
        sequence: Sequence,
        records: &[Vec<u8>],
        expected_lsn: Option<Lsn>,
    ) -> Result<Admission, Rejection> {
        let Some(producers) = self.producers_of(log.epoch) else {
            return Ok(Admission::WaitForTables);
        };
        match producers.check(sequence, records.len() as u64)? {
            SequenceCheck::New => {}
            SequenceCheck::Undecided => return Ok(Admission::WaitForWrites),
            SequenceCheck::Duplicate(lsns) => {
                return Ok(Admission::Duplicate(PendingAppend {
                    target: AckTarget { ack: append.ack, epoch: log.epoch, lsns },
                    effect: Effect::Records,
                    basis: Basis::DurableRecords,
                }));
            }
        }

        log.lane.check()?;
        // The result is ignored: if the appender cannot be renewed yet, the submission below fails,
        // and reports why the log refused records.
        producers.renew_appender(log.replica.log());
        check_expected_lsn(log, expected_lsn)?;

        // Submit through a clone, because any error, such as a record that is too long, permanently
        // fails the handle that was used.
        let appender = producers.appender.clone();
        let ticket = appender.try_submit_batch_as(sequence.producer_id, sequence.first, records)?;
        let Some(ticket) = ticket else { return Ok(Admission::WaitForCapacity) };
        let admitted = producers.add(sequence, ticket.lsns_if_durable());
        Ok(appended(log, append, ticket, Some(admitted), Effect::Records))
    }

    /// Admits an append to named streams: checks for a duplicate, and then lets the table of
    /// streams check the conditions and submit the records.
    fn admit_to_streams(
        &mut self,
        log: &LeaderLog<'_>,
        append: &Append<'_>,
        parts: &[StreamAppend<'_>],
    ) -> Result<Admission, Rejection> {
        let Some(producers) = self.producers_of(log.epoch) else {
            return Ok(Admission::WaitForTables);
        };
        if let Some(sequence) = append.sequence {
            // An append to streams consumes one sequence number, however many records it has.
            match producers.check(sequence, 1)? {
                SequenceCheck::New => {}
                SequenceCheck::Undecided => return Ok(Admission::WaitForWrites),
                SequenceCheck::Duplicate(lsns) => {
                    return Ok(Admission::DuplicateInStreams { first_lsn: lsns.start });
                }
            }
        }

        log.lane.check()?;
        if !producers.renew_appender(log.replica.log()) {
            return Ok(Admission::WaitForWrites);
        }

        let submission = match submit_to_streams(log, append, parts) {
            Ok(Some(submission)) => submission,
            Ok(None) => return Ok(Admission::WaitForTables),
            Err(Rejection::StreamTable(StreamError::Unprepared(prerequisite))) => {
                return Ok(Admission::Unprepared(prerequisite));
            }
            Err(rejection) => return Err(rejection),
        };
        let (effect, end_lsn) = match submission {
            StreamSubmission::New(ticket, positions) => {
                // The sequence number belongs to the first record alone.
                let first_lsn = ticket.lsns_if_durable().start;
                let admitted = append
                    .sequence
                    .map(|sequence| producers.add(sequence, first_lsn..first_lsn.next()));
                return Ok(appended(log, append, ticket, admitted, Effect::Streams(positions)));
            }
            StreamSubmission::NoRoom => return Ok(Admission::WaitForCapacity),
            StreamSubmission::Repeated(positions, end_lsn) => (Effect::Streams(positions), end_lsn),
            StreamSubmission::Refused(error, end_lsn) => (Effect::Refusal(error), end_lsn),
        };
        let pending = PendingAppend {
            target: AckTarget::records_before(end_lsn, append.ack, log.epoch),
            effect,
            basis: Basis::RecordsInFlight(producers.appender.clone()),
        };
        Ok(Admission::Unchanged(pending, Confirmation::for_level(append.ack, log)))
    }

    /// `None` unless this node leads `epoch`, and has received the table of producers for it.
    fn producers_of(&mut self, epoch: Epoch) -> Option<&mut Producers> {
        if self.epoch == Some(epoch) { self.producers.as_mut() } else { None }
    }
}

impl Producers {
    /// Checks an append that consumes `count` sequence numbers.
    fn check(&self, sequence: Sequence, count: u64) -> Result<SequenceCheck, Rejection> {
        if sequence.first.checked_add(count).is_none() {
            return Err(Rejection::Invalid(
                "the producer's sequence numbers for these records exceed the 64-bit maximum",
            ));
        }
        let Some(verdict) = self.numbering.check(sequence.producer_id, sequence.first, count)
        else {
            return Ok(SequenceCheck::Undecided);
        };
        match verdict {
            Verdict::New => Ok(SequenceCheck::New),
            Verdict::Duplicate(lsns) => Ok(SequenceCheck::Duplicate(lsns)),
            Verdict::Gap(next) => Err(Rejection::SequenceGap(next)),
            Verdict::Unknown => Err(Rejection::UnknownProducer(
                "cannot check the append for duplicates: its first sequence number is not 0, but \
                 the log has no state for this producer (it may have expired). Continue with a \
                 new producer ID"
                    .to_owned(),
            )),
            Verdict::Forgotten => Err(Rejection::UnknownProducer(
                "duplicate append: records with these sequence numbers are already in the log, so \
                 they were not appended again. The original append is too old for its LSNs to be \
                 returned"
                    .to_owned(),
            )),
            Verdict::Partial(next) => Err(Rejection::OverlapsEarlierAppend(format!(
                "nothing was appended, because the append overlaps an earlier one: its records \
                 before sequence number {next} are already in the log. Send only the records from \
                 {next} on"
            ))),
            Verdict::Scattered => Err(Rejection::OverlapsEarlierAppend(
                "these records were not appended again: they are already in the log. No LSN range \
                 can be returned, because other records were stored between them"
                    .to_owned(),
            )),
        }
    }

    /// Replaces an appender that has failed, once no write is in flight. Returns whether the
    /// appender accepts records.
    fn renew_appender(&mut self, log: &Log) -> bool {
        if self.appender.check().is_ok() {
            return true;
        }
        if !self.numbering.is_settled() {
            return false;
        }
        self.appender = log.in_order();
        true
    }

    /// Registers a new append, whose write is now in flight, with the deduplicator.
    fn add(&mut self, sequence: Sequence, lsns: LsnRange) -> Admitted {
        let run = Run { producer_id: sequence.producer_id, first_sequence: sequence.first, lsns };
        self.numbering.admit(run)
    }
}

/// Admits records that are not idempotent. They need no table.
fn admit_records(
    log: &LeaderLog<'_>,
    append: &Append<'_>,
    records: &[Vec<u8>],
    expected_lsn: Option<Lsn>,
) -> Result<Admission, Rejection> {
    check_expected_lsn(log, expected_lsn)?;
    match log.lane.try_submit_batch(records)? {
        Some(ticket) => Ok(appended(log, append, ticket, None, Effect::Records)),
        None => Ok(Admission::WaitForCapacity),
    }
}

fn check_expected_lsn(log: &LeaderLog<'_>, expected_lsn: Option<Lsn>) -> Result<(), Rejection> {
    let Some(expected_lsn) = expected_lsn else { return Ok(()) };
    let next_lsn = log.replica.log().end_lsn();
    if next_lsn == expected_lsn { Ok(()) } else { Err(Rejection::UnexpectedLsn(next_lsn)) }
}

/// Lets the table of streams check the conditions and submit the records. `None` until that table
/// has reached the end of the log in this epoch.
fn submit_to_streams(
    log: &LeaderLog<'_>,
    append: &Append<'_>,
    parts: &[StreamAppend<'_>],
) -> Result<Option<StreamSubmission>, Rejection> {
    if !ReplicaStreams::are_on(log.replica) {
        let name = parts.iter().find_map(StreamAppend::stream_name).unwrap_or_default();
        let error = StreamError::Unknown(name.to_owned());
        return Ok(Some(StreamSubmission::Refused(error, log.replica.log().end_lsn())));
    }
    let Some(streams) = log.streams.filter(|streams| streams.led() == log.epoch) else {
        return Ok(None);
    };
    let sequence = append.sequence.map(|sequence| (sequence.producer_id, sequence.first));
    let submission = streams.submit(log.epoch, parts, sequence);
    Ok(Some(submission.map_err(Rejection::from_stream_table_error)?))
}

/// The admission for an append whose records were just submitted to the log.
fn appended(
    log: &LeaderLog<'_>,
    append: &Append<'_>,
    ticket: Ticket,
    admitted: Option<Admitted>,
    effect: Effect,
) -> Admission {
    assert_eq!(admitted.is_some(), append.sequence.is_some(), "ADMITTER-1");
    Admission::Appended(PendingAppend {
        target: AckTarget { ack: append.ack, epoch: log.epoch, lsns: ticket.lsns_if_durable() },
        effect,
        basis: Basis::Write(Write { ticket, admitted, bytes: append.bytes }),
    })
}

#[cfg(test)]
mod tests;
