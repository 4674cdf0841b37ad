//! A single append: its limits and retries. Pipelined appends are in `appender`.
//!
//! A producer is an id under which appends get sequence numbers, so that the leader recognizes a
//! retry. An append is in doubt if an earlier attempt may have been stored.
//!
//! Invariants
//!  CLIENT-APPEND-1. An append with an unknown outcome is retried only with a sequence number.
//!      Tests: `an_unknown_append_is_not_repeated`, `a_sequence_makes_a_repeat_safe`.
//!  CLIENT-APPEND-2. A producer that the client owns has one append in flight at a time, and is
//!      discarded after an append in doubt. Test: `single_appends_share_few_producers`.
//!  CLIENT-APPEND-3. Sequence numbers advance only with appends that add records. Tests:
//!      `numbers_count_on`, `an_append_without_effect_keeps_its_producer`.
//!  CLIENT-APPEND-4. The first append of a producer is retried only if the servers have not
//!      forgotten the producer. Test: `a_first_append_in_doubt_is_not_stored_twice`.
//!  CLIENT-APPEND-5. If the client moves an append to a new leader before the old node responds,
//!      and both refuse it, the caller gets the refusal and not an unknown outcome. Test:
//!      `a_refusal_stays_final_if_the_leader_is_announced_first`.
//!  CLIENT-APPEND-6. If an uncommitted append of the client's own producer is lost, the next append
//!      of that producer fails. Test: `a_gap_is_not_taken_for_a_forgotten_producer`.
//!
//! Bounds: an append must fit into one frame, and ends by the call's deadline.

use std::ops::Range;
use std::sync::Arc;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::members::commit_quorum;
use cairnlog_protocol::node_id::NodeId;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::error::ClientError;
use super::net::Lane;
use super::options::{Ack, Numbering};
use super::producers::{OwnProducer, UncommittedEnd};
use super::retry::Idempotence;
use crate::wire::frame::{FRAME_BYTES_MAX, LENGTH_BYTES};
use crate::wire::messages::Response;
use crate::wire::request::{Outcome, RECORDS_MAX, Reason, Sequence};
use crate::wire::request_codec::{COUNT_BYTES, append_frame_bytes, encode_append};

/// The result of an append.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Appended {
    /// The LSNs of the records.
    pub lsns: LsnRange,
    /// The sequence numbers of the records in their stream, for an append through
    /// [`Client::stream_appender`](crate::Client::stream_appender). `None` for other appends.
    pub sequences: Option<Range<u64>>,
    /// The epoch of the leader that stored them.
    pub epoch: Epoch,
    /// The level that was reached. Lower than [`AppendOptions::ack`](crate::AppendOptions::ack) if
    /// the servers run degraded, which they only do if they are configured to.
    pub ack: Ack,
    /// The replicas that have the records, as far as the leader knows. Empty for [`Ack::Buffered`].
    /// [`Ack::in_cluster`] tells whether they are fewer than the whole cluster would give.
    pub replicas: Vec<NodeId>,
    /// `None` if the append is not idempotent.
    pub origin: Option<Origin>,
}

/// Identifies an append in its log, whichever leader is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub(super) log: u32,
    pub(super) sequence: Sequence,
}

impl Origin {
    pub(super) fn of(cluster: &Cluster, sequence: Option<Sequence>) -> Option<Origin> {
        sequence.map(|sequence| Origin { log: cluster.config.log, sequence })
    }
}

/// What the results of appends to the log and to streams have in common.
pub(super) trait Acknowledgement {
    /// The last record, if the append was acknowledged below `quorum` and so can still be lost.
    fn uncommitted_end(&self) -> Option<UncommittedEnd>;
    fn set_origin(&mut self, origin: Option<Origin>);
}

impl Acknowledgement for Appended {
    fn uncommitted_end(&self) -> Option<UncommittedEnd> {
        UncommittedEnd::of(self.ack, self.epoch, &self.lsns)
    }

    fn set_origin(&mut self, origin: Option<Origin>) {
        self.origin = origin;
    }
}

impl Ack {
    /// The level that an acknowledgement at this level, with these `replicas`, amounts to in a
    /// whole cluster of `voters` nodes. In a status, these nodes are `members` and `awaited`.
    ///
    /// The result is lower than this level if a leader commits alone, as after a restore, or if
    /// [`Ack::All`] has left out a node.
    ///
    /// ```
    /// # use cairnlog_client::{Ack, NodeId};
    /// assert_eq!(Ack::Quorum.in_cluster(&[NodeId::FIRST], 3), Ack::Local);
    /// assert_eq!(Ack::Quorum.in_cluster(&[NodeId::FIRST], 1), Ack::Quorum);
    /// ```
    #[must_use]
    pub fn in_cluster(self, replicas: &[NodeId], voters: usize) -> Ack {
        if replicas.len() >= voters {
            self
        } else if replicas.len() >= commit_quorum(voters) {
            self.min(Ack::Quorum)
        } else {
            self.min(Ack::Local)
        }
    }
}

/// The result of an append, and the epoch of the leader that acknowledged it.
pub(super) struct Acknowledged<T> {
    pub(super) appended: T,
    pub(super) epoch: Epoch,
    /// False for an append to streams that has changed nothing.
    pub(super) has_records: bool,
}

/// The result of a successful append, and what it means for the producer.
pub struct Completed<T> {
    /// The response.
    pub appended: T,
    /// What has become of its sequence numbers.
    pub sequence_use: SequenceUse,
}

/// Whether a successful append has used its sequence numbers up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceUse {
    /// The next append gets the numbers after them.
    Used,
    /// The append has added no record, so the leader expects the same numbers again.
    Unused,
    /// The append has added no record, but an earlier attempt is still in doubt. If that one
    /// arrives late and is stored, a new append with the same numbers would count as its duplicate.
    InDoubt,
}

/// Converts the response to an append into the result for the caller.
pub(super) type DecodeAppended<T> = fn(Response) -> Result<Acknowledged<T>, ClientError>;

pub(super) fn decode_appended(response: Response) -> Result<Acknowledged<Appended>, ClientError> {
    let Response::Appended { lsns, epoch, ack, replicas } = response else {
        return Err(ClientError::unknown("the server sent an unexpected response to an append"));
    };
    let appended =
        Appended { lsns, sequences: None, epoch, ack: ack.into(), replicas, origin: None };
    Ok(Acknowledged { appended, epoch, has_records: true })
}

/// The fields of an append request, other than its records.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppendHeader {
    pub(super) ack: Ack,
    pub(super) expected_lsn: Option<Lsn>,
    pub(super) sequence: Option<Sequence>,
}

impl AppendHeader {
    /// The header of the append that follows an append of `records` records.
    pub(super) fn after(self, records: usize) -> AppendHeader {
        AppendHeader {
            ack: self.ack,
            expected_lsn: self.expected_lsn.map(|lsn| lsn.plus(records as u64)),
            sequence: self.sequence.map(|sequence| advance(sequence, records)),
        }
    }

    /// Encodes an append as a frame.
    ///
    /// # Errors
    /// The append is over a limit or has no records.
    pub(super) fn encode<R: AsRef<[u8]>>(self, records: &[R]) -> Result<Vec<u8>, ClientError> {
        check_limits(records.len(), append_frame_bytes(records))?;
        Ok(encode_append(self.ack.into(), self.expected_lsn, self.sequence, records))
    }

    /// The offset of the sequence in the frame. It is found by encoding an append without a
    /// sequence and without records, which ends with the record count at that offset.
    pub(super) fn sequence_offset(self) -> usize {
        let no_records: [&[u8]; 0] = [];
        encode_append(self.ack.into(), self.expected_lsn, None, &no_records).len() - COUNT_BYTES
    }
}

/// Checks that an append has records, and fits into a frame. `frame_bytes` includes the length
/// prefix.
pub(super) fn check_limits(record_count: usize, frame_bytes: usize) -> Result<(), ClientError> {
    if record_count == 0 {
        return Err(ClientError::invalid("the append contains no records"));
    }
    if record_count > RECORDS_MAX {
        let text = format!(
            "an append of {record_count} records exceeds the limit of {RECORDS_MAX} records"
        );
        return Err(ClientError::invalid(text));
    }
    let bytes = frame_bytes - LENGTH_BYTES;
    if bytes > FRAME_BYTES_MAX {
        let text =
            format!("an append of {bytes} bytes exceeds the limit of {FRAME_BYTES_MAX} bytes");
        return Err(ClientError::invalid(text));
    }
    Ok(())
}

fn advance(sequence: Sequence, count: usize) -> Sequence {
    Sequence { first: sequence.first.saturating_add(count as u64), ..sequence }
}

/// The state that determines whether an append can be retried, and whether a failure has an unknown
/// outcome.
#[derive(Clone, Copy, Debug)]
pub struct AppendAttempt {
    /// `None` if the append is not idempotent.
    pub sequence: Option<Sequence>,
    /// Whether an earlier attempt may have been stored.
    pub is_in_doubt: bool,
}

/// Appends at the leader. `encode` creates the frame, which uses `sequence_count` sequence numbers
/// of a producer.
pub(super) async fn append_at_leader<T: Acknowledgement>(
    cluster: &Arc<Cluster>,
    numbering: Numbering,
    sequence_count: usize,
    encode: impl Fn(Option<Sequence>) -> Result<Vec<u8>, ClientError>,
    decode: DecodeAppended<T>,
) -> Result<T, ClientError> {
    let encode = &encode;
    let send = |sequence| async move {
        let attempt = AppendAttempt { sequence, is_in_doubt: false };
        let mut completed = send_to_leader(cluster, attempt, encode, decode).await?;
        completed.appended.set_origin(Origin::of(cluster, sequence));
        Ok::<Completed<T>, ClientError>(completed)
    };
    match numbering {
        Numbering::Client => {
            let send = |sequence| send(Some(sequence));
            with_own_producer(cluster, sequence_count, send, T::uncommitted_end).await
        }
        Numbering::From(sequence) => Ok(send(Some(sequence)).await?.appended),
        Numbering::Nobody => Ok(send(None).await?.appended),
    }
}

/// Calls `send` with a producer that no other call uses. The append uses `sequence_count` of the
/// producer's sequence numbers. If `uncommitted_end` returns a record, the producer's next append
/// fails if that record is lost (CLIENT-APPEND-6).
pub(super) async fn with_own_producer<T, F: Future<Output = Result<Completed<T>, ClientError>>>(
    cluster: &Arc<Cluster>,
    sequence_count: usize,
    send: impl Fn(Sequence) -> F,
    uncommitted_end: impl Fn(&T) -> Option<UncommittedEnd>,
) -> Result<T, ClientError> {
    let producers = &cluster.producers;
    let mut producer = producers.take()?;
    loop {
        let result = send(producer.sequence).await;
        match &result {
            Ok(completed) => match completed.sequence_use {
                SequenceUse::Used => producers.put_back(OwnProducer {
                    sequence: advance(producer.sequence, sequence_count),
                    uncommitted: uncommitted_end(&completed.appended),
                }),
                SequenceUse::Unused => producers.put_back(producer),
                // The producer is dropped.
                SequenceUse::InDoubt => {}
            },
            // The servers have forgotten the producer, or have lost its earlier records. This
            // append was refused and never stored, so it can be sent under a new producer. A
            // producer at sequence number 0 is already new, so replacing it would not help.
            Err(ClientError::Final(why))
                if matches!(why.reason, Some(Reason::UnknownProducer | Reason::Gap(_)))
                    && producer.sequence.first > 0 =>
            {
                let may_continue = match producer.uncommitted {
                    None => true,
                    // The future is boxed, because it is large and rarely used.
                    Some(end) if why.reason == Some(Reason::UnknownProducer) => {
                        Box::pin(is_only_forgotten(cluster, end)).await
                    }
                    Some(_) => false,
                };
                if may_continue {
                    producer = OwnProducer::create()?;
                    continue;
                }
            }
            Err(error) if error.outcome() != Outcome::Unknown => producers.put_back(producer),
            // The sequence numbers may have been used, so this producer is dropped.
            Err(_) => {}
        }
        return result.map(|completed| completed.appended);
    }
}

/// After the leader has refused a producer as unknown: whether the log still has its last record.
/// If so, the leader has only evicted the producer, and no failover has lost its append.
async fn is_only_forgotten(cluster: &Arc<Cluster>, end: UncommittedEnd) -> bool {
    cluster.epochs_of_leader().await.is_ok_and(|epochs| epochs.covers(end.lsn, end.epoch))
}

/// Sends an append to the leader, and retries it until the deadline where that is safe.
pub(super) async fn send_to_leader<T>(
    cluster: &Arc<Cluster>,
    attempt: AppendAttempt,
    encode: impl Fn(Option<Sequence>) -> Result<Vec<u8>, ClientError>,
    decode: DecodeAppended<T>,
) -> Result<Completed<T>, ClientError> {
    let AppendAttempt { sequence, mut is_in_doubt } = attempt;
    let idempotence = Idempotence::of_append(sequence);

    cluster.watch_leaders();
    let mut deadline = cluster.deadline();
    let (mut route, mut known_epoch) = cluster.route_to_leader();
    // The lane that was left for a new leader before its response came. It is kept if it has the
    // only attempt in doubt, because a late refusal on it proves that nothing was stored.
    let mut left_lane = None;
    loop {
        let target = route.target().to_owned();
        let mut sent_on = None;
        let request = async {
            // CLIENT-APPEND-4.
            if let Some(Sequence { producer_id, first: 0 }) = sequence
                && is_in_doubt
            {
                cluster.check_producer_not_forgotten(&target, producer_id, deadline).await?;
            }
            let frame = encode(sequence)?;
            let lane = sent_on.insert(cluster.open_lane(&target, deadline).await?);
            cluster.request_on_lane(lane, &target, frame, deadline).await
        };
        let response = tokio::select! {
            response = request => {
                sent_on = None;
                response
            }
            change = cluster.wait_for_other_leader(&target, known_epoch), if sequence.is_some() => {
                known_epoch = change.epoch;
                let error = change.into_error();
                Err(if sent_on.is_some() { error } else { error.into_not_done() })
            }
        };

        let error = match response.and_then(decode) {
            Ok(Acknowledged { appended, epoch, has_records }) => {
                cluster.record_leader(&target, epoch);
                let sequence_use = if has_records {
                    SequenceUse::Used
                } else if is_in_doubt {
                    SequenceUse::InDoubt
                } else {
                    SequenceUse::Unused
                };
                return Ok(Completed { appended, sequence_use });
            }
            Err(error) => error,
        };
        if !idempotence.allows_retry(&error) {
            if is_in_doubt {
                return Err(refusal_after_doubt(cluster, error, left_lane, deadline).await);
            }
            return Err(route.last_error(error));
        }

        if error.outcome() == Outcome::Unknown {
            left_lane = sent_on.filter(|_| !is_in_doubt);
            is_in_doubt = true;
        }
        let backoff_result = cluster.back_off(&mut route, error, &mut deadline).await;
        cluster.handle_leader_failure(&target, &route);
        if let Err(error) = backoff_result {
            return Err(if is_in_doubt { error.with_outcome(Outcome::Unknown) } else { error });
        }
    }
}

/// The error of an append that was refused while an earlier attempt is in doubt. The outcome is
/// unknown, unless something proves that no attempt was stored in this log: a redirect to a newer
/// log, or a refusal on `left_lane` (CLIENT-APPEND-5).
async fn refusal_after_doubt(
    cluster: &Cluster,
    refusal: ClientError,
    left_lane: Option<Lane>,
    deadline: Instant,
) -> ClientError {
    if is_redirect_to_newer_log(&refusal, cluster.config.log) {
        return refusal;
    }
    if let Some(lane) = left_lane
        && cluster.is_refused_on(lane, deadline).await
    {
        return refusal;
    }
    refusal.with_outcome(Outcome::Unknown)
}

fn is_redirect_to_newer_log(error: &ClientError, own_log: u32) -> bool {
    matches!(error, ClientError::Stream(StreamError::InLog { log, .. }) if *log > own_log)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_count_on() {
        let sequence = Some(Sequence { producer_id: 7, first: 10 });
        let front = AppendHeader { ack: Ack::All, expected_lsn: Some(Lsn::new(4)), sequence };
        let next = front.after(3);
        assert_eq!(next.ack, Ack::All);
        assert_eq!(next.expected_lsn, Some(Lsn::new(7)));
        assert_eq!(next.sequence, Some(Sequence { producer_id: 7, first: 13 }));
        let bare = AppendHeader { ack: Ack::All, expected_lsn: None, sequence: None };
        let next = bare.after(3);
        assert_eq!((next.expected_lsn, next.sequence), (None, None));
    }

    #[test]
    fn limits_are_held_before_anything_is_sent() {
        let bare = AppendHeader { ack: Ack::All, expected_lsn: None, sequence: None };
        let refused = |records: &[Vec<u8>]| {
            let error = bare.encode(records).expect_err("over a limit");
            assert_eq!((error.outcome(), error.reason()), (Outcome::Final, Some(&Reason::Invalid)));
        };
        refused(&[]);
        refused(&vec![Vec::new(); RECORDS_MAX + 1]);
        refused(&[vec![0; FRAME_BYTES_MAX]]);
        assert!(bare.encode(&vec![Vec::new(); RECORDS_MAX]).is_ok());
    }
}
