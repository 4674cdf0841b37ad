//! A single append: its limits and retries. `appender` has pipelines of appends.
//!
//! Invariants
//!  S1. An append with an unknown outcome is retried only with a sequence number. tests
//!      `an_unknown_append_is_not_repeated`, `a_sequence_makes_a_repeat_safe`
//!  S2. A producer that the client numbers for has one append at a time, and no further one after
//!      an append in doubt.
//!                                                             test
//!                                                             `single_appends_share_few_producers`
//!  S3. Numbers advance only with accepted appends.
//!      test `numbers_count_on`
//!  S4. The first append of a producer is repeated only if the servers have not forgotten the
//!      producer.
//!                                              test `a_first_append_in_doubt_is_not_stored_twice`
//!
//! Bounds: those of a frame, and the deadline.

use std::sync::Arc;

use cairnlog_engine::streams::StreamError;

use super::cluster::Cluster;
use super::error::ClientError;
use super::options::{Ack, Numbering};
use super::producers::Producers;
use super::retry::may_repeat;
use super::window::settle;
use crate::protocol::node_id::NodeId;
use crate::wire::frame::{FRAME_BYTES_MAX, LENGTH_BYTES};
use crate::wire::request::{Outcome, RECORDS_MAX, Reason, Response, Sequence};
use crate::wire::request_codec::{append_frame_bytes, encode_append};
use crate::{Epoch, Lsn, LsnRange};

/// Length of the record count in a frame.
const COUNT_BYTES: usize = 4;

/// The result of an append.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Appended {
    /// The LSNs of the records.
    pub lsns: LsnRange,
    /// The epoch of the leader that stored them.
    pub epoch: Epoch,
    /// The level that was reached. Lower than [`AppendOptions::ack`](crate::AppendOptions::ack) if
    /// the servers run degraded, which they only do if they are configured to.
    pub ack: Ack,
    /// The replicas that have the records, as far as the leader knows. Empty for [`Ack::Buffered`].
    pub replicas: Vec<NodeId>,
}

/// The result of an append, and the epoch of the leader.
pub(super) type Converted<T> = Result<(T, Epoch), ClientError>;

pub(super) fn appended(response: Response) -> Converted<Appended> {
    let Response::Appended { lsns, epoch, ack, replicas } = response else {
        return Err(ClientError::unknown("the answer is none to an append"));
    };
    Ok((Appended { lsns, epoch, ack: ack.into(), replicas }, epoch))
}

/// The fields of an append besides its records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Front {
    pub(super) ack: Ack,
    pub(super) expected_lsn: Option<Lsn>,
    pub(super) sequence: Option<Sequence>,
}

impl Front {
    /// The fields of the append that follows `records` records.
    pub(super) fn after(self, records: usize) -> Front {
        let expected_lsn = self.expected_lsn.map(|lsn| lsn.plus(records as u64));
        Front { expected_lsn, sequence: self.sequence.map(|first| after(first, records)), ..self }
    }

    /// Encodes an append as a frame.
    ///
    /// # Errors
    /// The append is over a limit or has no records.
    pub(super) fn encode<R: AsRef<[u8]>>(self, records: &[R]) -> Result<Vec<u8>, ClientError> {
        let count = records.len();
        if count == 0 {
            return Err(ClientError::invalid("an append has at least one record"));
        }
        if count > RECORDS_MAX {
            let text = format!("{count} records are more than {RECORDS_MAX}");
            return Err(ClientError::invalid(text));
        }
        let bytes = append_frame_bytes(records) - LENGTH_BYTES;
        if bytes > FRAME_BYTES_MAX {
            let text = format!("an append of {bytes} bytes is over {FRAME_BYTES_MAX}");
            return Err(ClientError::invalid(text));
        }
        Ok(encode_append(self.ack.into(), self.expected_lsn, self.sequence, records))
    }

    /// Offset of the sequence in the frame. Frames without one have the record count there.
    pub(super) fn sequence_at(self) -> usize {
        encode_append(self.ack.into(), self.expected_lsn, None, &[""; 0]).len() - COUNT_BYTES
    }
}

fn after(sequence: Sequence, numbers: usize) -> Sequence {
    Sequence { first: sequence.first.saturating_add(numbers as u64), ..sequence }
}

/// Appends at the leader. `encode`: makes the frame, which takes so many `numbers` of a producer.
pub(super) async fn append<T>(
    cluster: &Arc<Cluster>,
    (numbering, numbers): (Numbering, usize),
    encode: impl Fn(Option<Sequence>) -> Result<Vec<u8>, ClientError>,
    convert: fn(Response) -> Converted<T>,
) -> Result<T, ClientError> {
    let send = |sequence| send(cluster, &encode, sequence, convert, false);
    match numbering {
        Numbering::Client => {
            send_as_client(&cluster.producers, numbers, |sequence| send(Some(sequence))).await
        }
        Numbering::From(sequence) => send(Some(sequence)).await,
        Numbering::Nobody => send(None).await,
    }
}

/// Sends an append that takes so many numbers of a producer which no other call uses.
pub(super) async fn send_as_client<T, F: Future<Output = Result<T, ClientError>>>(
    producers: &Producers,
    numbers: usize,
    send: impl Fn(Sequence) -> F,
) -> Result<T, ClientError> {
    let mut sequence = producers.take()?;
    loop {
        let sent = send(sequence).await;
        match &sent {
            Ok(_) => producers.put_back(after(sequence, numbers)),
            // The servers have forgotten the producer, or have lost its earlier records. This
            // append was refused and never stored, so it can be sent under a new producer.
            Err(ClientError::Final(why))
                if matches!(why.reason, Some(Reason::UnknownProducer | Reason::Gap(_)))
                    && sequence.first > 0 =>
            {
                sequence = Producers::new_one()?;
                continue;
            }
            Err(error) if error.outcome() != Outcome::Unknown => producers.put_back(sequence),
            // The numbers may be used, so this producer is dropped.
            Err(_) => {}
        }
        return sent;
    }
}

/// Sends an append to the leader until it has an answer. `sequence`: its number, if it can be
/// repeated. `is_in_doubt`: it may have been stored already.
pub(super) async fn send<T>(
    cluster: &Arc<Cluster>,
    encode: impl Fn(Option<Sequence>) -> Result<Vec<u8>, ClientError>,
    sequence: Option<Sequence>,
    convert: fn(Response) -> Converted<T>,
    mut is_in_doubt: bool,
) -> Result<T, ClientError> {
    cluster.watch_leaders();
    let mut deadline = cluster.deadline();
    let (mut route, mut followed) = cluster.route_to_leader();
    loop {
        let target = route.target().to_owned();
        let mut is_sent = false;
        let asked = async {
            if let Some(Sequence { producer_id, first: 0 }) = sequence
                && is_in_doubt
            {
                cluster.check_first(&target, producer_id, deadline).await?;
            }
            let frame = encode(sequence)?;
            let lane = cluster.lane(&target, deadline).await?;
            is_sent = true;
            cluster.ask_on(lane, &target, frame, deadline).await
        };
        let answer = tokio::select! {
            answer = asked => answer,
            news = cluster.another_leads(&target, followed), if sequence.is_some() => {
                followed = news.epoch;
                let error = news.into_error();
                Err(if is_sent { error } else { error.into_undone() })
            }
        };
        let error = match answer.and_then(convert) {
            Ok((done, epoch)) => {
                cluster.led(&target, epoch);
                return Ok(done);
            }
            Err(error) => error,
        };
        if !may_repeat(&error, sequence.is_some()) {
            // What belongs to a newer log is never stored here, neither by an earlier attempt.
            let is_newer = |log: u32| log > cluster.config.log;
            let is_final = matches!(&error, ClientError::Stream(StreamError::InLog { log, .. }) if is_newer(*log));
            return Err(settle(error, is_in_doubt && !is_final));
        }
        is_in_doubt |= error.outcome() == Outcome::Unknown;
        let paused = cluster.pause(&mut route, error, &mut deadline).await;
        cluster.led_no_more(&target, &route);
        paused.map_err(|error| settle(error, is_in_doubt))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_count_on() {
        let sequence = Some(Sequence { producer_id: 7, first: 10 });
        let front = Front { ack: Ack::All, expected_lsn: Some(Lsn::new(4)), sequence };
        let next = front.after(3);
        assert_eq!(next.ack, Ack::All);
        assert_eq!(next.expected_lsn, Some(Lsn::new(7)));
        assert_eq!(next.sequence, Some(Sequence { producer_id: 7, first: 13 }));
        let bare = Front { ack: Ack::All, expected_lsn: None, sequence: None };
        let next = bare.after(3);
        assert_eq!((next.expected_lsn, next.sequence), (None, None));
    }

    #[test]
    fn limits_are_held_before_anything_is_sent() {
        let bare = Front { ack: Ack::All, expected_lsn: None, sequence: None };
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
