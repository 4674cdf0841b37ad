//! Appends: records of the log and of streams get their place here, whichever way they came.
//!
//! `producers` tells new records from duplicates (`numbering`), and has the first answers
//! (`table`). `numbered` keeps both. `answers` waits for the ack level.
//!
//! Invariants
//!  N1. One lock covers the check of an append, its LSNs, and its entry in the table, so two
//!      callers cannot both append it (test `a_retry_gets_the_original_lsn` in tests/producers.rs).
//!  N2. After the log has refused records, no numbered append gets LSNs before the result of all
//!      pending ones is known. All of them use clones of one ordered handle of the log, which is
//!      replaced when all are settled (test `a_full_disk_stores_no_refused_records` of the server).
//!  N3. An accepted append stays in the table also if the epoch has ended meanwhile. A retry finds
//!      it until the next epoch has its own table.
//!  N4. One number of a producer stands for a whole append to streams. It is looked up before any
//!      condition, so a retry gets the first answer (test `a_retry_gets_the_first_answer` in
//!      tests/streams.rs).
//!  N5. A refusal, or the answer to a repeated append to streams, is given when what it rests on is
//!      committed. If the log has refused records meanwhile, the client has to ask again (test
//!      `a_retry_is_not_answered_for_refused_records`).
//!
//! Bounds: `Log::room` for bytes that are not durable.

pub(crate) mod answers;
mod duplicates;
pub(super) mod latencies;
pub(super) mod numbered;

use std::sync::Arc;
use std::time::Instant;

use cairnlog_engine::streams::{StreamAppend, StreamError, StreamPlace, StreamSubmission};
use cairnlog_engine::{AppendError, Epoch, Lsn, LsnRange, OrderedAppender, Ticket};
use tokio::sync::oneshot;

use super::{Log, failure};
use crate::producers::{Run, Verdict};
use crate::wire::request::{Ack, Failure, Outcome, Reason, Response, Sequence};
use answers::{Answers, Placed, Written, unanswered};
use numbered::{Admitting, refused};

/// What is appended, all or nothing.
#[derive(Clone, Copy)]
pub(crate) enum Content<'a> {
    /// Records of the log itself, perhaps only if the next one has this LSN.
    Records(&'a [Vec<u8>], Option<Lsn>),
    /// One number of a producer stands for all of them.
    Streams(&'a [StreamAppend<'a>]),
}

/// An append as it was received.
#[derive(Clone, Copy)]
pub(crate) struct Append<'a> {
    pub(crate) ack: Ack,
    pub(crate) sequence: Option<Sequence>,
    pub(crate) content: Content<'a>,
    /// The memory that the log needs for it.
    pub(crate) bytes: usize,
}

/// The LSNs of an append, and for streams the places of its parts, or why one refuses. Without a
/// ticket, the log has it, or a stream refuses it, which is final when these records are committed.
/// `None` if the log has no room at the moment.
type Submitted = Option<(LsnRange, Option<Ticket>, Option<Result<Vec<StreamPlace>, StreamError>>)>;

impl Log {
    /// Appends, and waits for the ack level. `answers`: of the caller's runtime.
    pub(crate) async fn append(
        self: &Arc<Self>,
        answers: &Answers,
        append: Append<'_>,
    ) -> Response {
        let lane = self.storage.replica().log().in_order();
        match self.submit(answers, &lane, append).await {
            Ok((answer, _)) => answer.await.unwrap_or_else(|_| Response::Failed(unanswered())),
            Err(failure) => Response::Failed(failure),
        }
    }

    /// Gives an append its place in the log. `lane` refuses it if an earlier append of the same
    /// lane was refused. Returns its answer, and whether a stream refuses it.
    pub(crate) async fn submit(
        self: &Arc<Self>,
        answers: &Answers,
        lane: &OrderedAppender,
        append: Append<'_>,
    ) -> Result<(oneshot::Receiver<Response>, bool), Failure> {
        let came = Instant::now();
        // Without room, because an older log may not answer for a long time.
        let elsewhere = self.begin_streams(append.content).await?;
        let bytes = append.bytes.min(self.site.config.engine.inflight_bytes_max / 2);
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let room = self.room.acquire_many(permits).await.map_err(|_| self.not_leading())?;
        let epoch = self.led().ok_or_else(|| self.not_leading())?;
        let placed = match elsewhere {
            None => self.place(lane, epoch, append).await,
            Some(error) => {
                let end_lsn = self.committed_lsn();
                let written = Written { ack: Ack::Quorum, epoch, lsns: end_lsn..end_lsn };
                Ok(Placed::new(written, None, None, Some(Err(error))))
            }
        };
        let placed = match placed {
            Ok(placed) => placed,
            Err(failure) => {
                drop(room);
                return Err(self.confirm_refusal(epoch, append.ack, failure).await);
            }
        };
        let (sender, answer) = oneshot::channel();
        let is_new = placed.write.is_some();
        let is_refused = matches!(placed.streams, Some(Err(_)));
        if is_new {
            room.forget();
        }
        answers.add(self, Placed { came, permits, answer: Some(sender), ..placed });
        if is_new && self.storage.replica().epoch() != epoch {
            let text = "the epoch ended while the records were appended: they may be stored or not";
            return Err(failure(Outcome::Unknown, Reason::NotLeading(None), text));
        }
        Ok((answer, is_refused))
    }

    /// Appends records unless they are duplicates. Waits for room, and until the table of a new
    /// leader is complete.
    pub(crate) async fn place(
        self: &Arc<Self>,
        lane: &OrderedAppender,
        epoch: Epoch,
        mut append: Append<'_>,
    ) -> Result<Placed, Failure> {
        let prepared;
        if let Content::Streams(appends) = append.content
            && self.has_streams()
            && appends.iter().any(StreamAppend::needs_preparation)
        {
            prepared = self.prepare(appends).await?;
            append.content = Content::Streams(&prepared);
        }
        let mut placed = loop {
            if let Some(placed) = self.wait_until(|| self.try_place(lane, epoch, append)).await? {
                break placed;
            }
            self.storage.wait_for_room().await.map_err(|error| self.refusal(&error))?;
        };
        if let Some(Err(error)) = &mut placed.streams {
            *error = self.refusal_of(error.clone()).await?;
            if matches!(error, StreamError::InLog { .. }) {
                // The caller sends the append there, so it must never be stored here.
                placed.written.ack = placed.written.ack.max(Ack::Quorum);
            }
        }
        if let (Content::Streams(appends), None) = (append.content, &placed.write) {
            if placed.streams.is_none() {
                // A duplicate, of which the first record is known.
                let first_lsn = placed.written.lsns.start;
                let (lsns, places) = Box::pin(self.first_answer(appends, first_lsn)).await?;
                placed.written.lsns = lsns;
                placed.streams = Some(Ok(places));
            } else if append.ack >= Ack::Quorum && !self.handle.ack_progress().borrow().degraded {
                // Another node may lead, with other streams.
                self.confirm().await?;
            }
        }
        Ok(placed)
    }

    /// `None` if the append must wait for a change, and `Some(None)` if it must wait for room.
    fn try_place(
        &self,
        lane: &OrderedAppender,
        epoch: Epoch,
        append: Append<'_>,
    ) -> Result<Option<Option<Placed>>, Failure> {
        let Append { ack, sequence, content, .. } = append;
        let log = self.storage.replica().log();
        let refuse = |error| self.refusal(&error);
        let placed = |lsns, since, write, streams| {
            Ok(Some(Some(Placed::new(Written { ack, epoch, lsns }, since, write, streams))))
        };
        let mut end = self.end.lock();
        if self.led() != Some(epoch) {
            return Err(self.not_leading());
        }
        let (is_to_streams, numbers) = match content {
            Content::Records(records, _) => (false, records.len() as u64),
            Content::Streams(_) => (true, 1),
        };
        if numbers == 0 {
            return Err(refuse(AppendError::Empty));
        }
        // Records without numbers need no table.
        let mut admitting = None;
        if sequence.is_some() || is_to_streams {
            let Some(ready) = end.admitting(epoch) else { return Ok(None) };
            if let Some(Sequence { producer_id, first }) = sequence {
                if first.checked_add(numbers).is_none() {
                    let text = "the numbers of these records exceed the maximum";
                    return Err(failure(Outcome::Final, Reason::Invalid, text));
                }
                match ready.numbering.check(producer_id, first, numbers) {
                    None => return Ok(None),
                    Some(Verdict::New) => {}
                    Some(Verdict::Duplicate(lsns)) => return placed(lsns, None, None, None),
                    Some(other) => return Err(refused(&other)),
                }
            }
            lane.check().map_err(refuse)?;
            if ready.in_order.check().is_err() {
                if ready.numbering.is_settled() {
                    ready.in_order = log.in_order();
                } else if is_to_streams {
                    return Ok(None);
                }
            }
            admitting = Some(ready);
        }
        let number = sequence.map(|Sequence { producer_id, first }| (producer_id, first));
        let in_order = admitting.as_ref().map(|ready| ready.in_order.clone());
        let submitted = match content {
            Content::Records(records, expected_lsn) => self.submit_records(
                in_order.as_ref().unwrap_or(lane),
                number,
                records,
                expected_lsn,
            ),
            Content::Streams(appends) => match self.submit_to_streams(epoch, number, appends)? {
                None => return Ok(None),
                Some(submitted) => Ok(submitted),
            },
        };
        let Some((lsns, ticket, streams)) = submitted? else { return Ok(Some(None)) };
        let admit = |((producer_id, first_sequence), ready): (_, &mut Admitting)| {
            let end = if is_to_streams { lsns.start.next() } else { lsns.end };
            ready.numbering.admit(Run { producer_id, first_sequence, lsns: lsns.start..end })
        };
        let write = ticket.map(|ticket| (ticket, number.zip(admitting).map(admit)));
        placed(lsns, in_order.filter(|_| write.is_none()), write, streams)
    }

    fn submit_records(
        &self,
        lane: &OrderedAppender,
        number: Option<(u128, u64)>,
        records: &[Vec<u8>],
        expected_lsn: Option<Lsn>,
    ) -> Result<Submitted, Failure> {
        let end_lsn = self.storage.replica().log().end_lsn();
        if expected_lsn.is_some_and(|expected| expected != end_lsn) {
            let text = format!("the next record has LSN {end_lsn}");
            return Err(failure(Outcome::Final, Reason::Unexpected(end_lsn), text));
        }
        let submitted = match number {
            Some((producer_id, first)) => lane.try_submit_batch_as(producer_id, first, records),
            None => lane.try_submit_batch(records),
        };
        let ticket = submitted.map_err(|error| self.refusal(&error))?;
        Ok(ticket.map(|ticket| (ticket.lsns_if_durable(), Some(ticket), None)))
    }

    /// `None` if the append must wait until the table of streams is complete.
    fn submit_to_streams(
        &self,
        epoch: Epoch,
        number: Option<(u128, u64)>,
        appends: &[StreamAppend<'_>],
    ) -> Result<Option<Submitted>, Failure> {
        if !self.has_streams() {
            let name = appends.iter().find_map(StreamAppend::stream_name).unwrap_or_default();
            let end_lsn = self.storage.replica().log().end_lsn();
            let unknown = StreamError::Unknown(name.to_owned());
            return Ok(Some(Some((end_lsn..end_lsn, None, Some(Err(unknown))))));
        }
        let streams = self.streams.get().filter(|streams| streams.led() == epoch);
        let Some(streams) = streams else { return Ok(None) };
        Ok(Some(match streams.submit(epoch, appends, number) {
            Ok(StreamSubmission::New(ticket, places)) => {
                Some((ticket.lsns_if_durable(), Some(ticket), Some(Ok(places))))
            }
            Ok(StreamSubmission::Repeated(places, lsn)) => Some((lsn..lsn, None, Some(Ok(places)))),
            Ok(StreamSubmission::Refused(error, lsn)) => {
                // The stream may have expired just now, which is a record of its own.
                self.handle.tell_appended();
                Some((lsn..lsn, None, Some(Err(error))))
            }
            Ok(StreamSubmission::NoRoom) => None,
            Err(error) => return Err(self.not_done(&error)),
        }))
    }

    /// Checks a refusal that depends on the content of the log: another node may lead with a
    /// different log. Without a quorum, or below `quorum`, the content of this log decides.
    async fn confirm_refusal(&self, epoch: Epoch, ack: Ack, failure: Failure) -> Failure {
        let is_of_the_log = matches!(
            failure.reason,
            Reason::Unexpected(_) | Reason::UnknownProducer | Reason::Gap(_)
        );
        if !is_of_the_log || ack < Ack::Quorum {
            return failure;
        }
        if self.handle.ack_progress().borrow().degraded {
            // Other nodes may have the missing records, so this one cannot say which number comes
            // next.
            let is_gap = matches!(failure.reason, Reason::Gap(_));
            let reason = if is_gap { Reason::UnknownProducer } else { failure.reason };
            return Failure { reason, ..failure };
        }
        match self.confirm().await {
            Err(unconfirmed) => unconfirmed,
            Ok(()) if self.led() != Some(epoch) => self.not_leading(),
            Ok(()) => failure,
        }
    }

    /// The failure for records that the log refused.
    pub(super) fn refusal(&self, error: &AppendError) -> Failure {
        self.storage.note_refused(error);
        let (outcome, reason) = match error {
            AppendError::NotLeading => return self.not_leading(),
            AppendError::Empty
            | AppendError::ReservedProducer { .. }
            | AppendError::RecordTooLarge { .. }
            | AppendError::BatchTooLarge { .. } => (Outcome::Final, Reason::Invalid),
            AppendError::Closed => (Outcome::Unknown, Reason::ShuttingDown),
            // A full disk has stored nothing. After a failed write that is unknown.
            AppendError::Poisoned(_) | AppendError::InDoubt(_) => {
                (Outcome::Unknown, Reason::Storage)
            }
            _ => (Outcome::Retryable, Reason::Storage),
        };
        failure(outcome, reason, error.to_string())
    }
}
