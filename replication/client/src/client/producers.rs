//! The producers that a client creates for itself. A producer is a random id under which appends
//! get sequence numbers, so that the leader recognizes a retry.
//!
//! Idle producers are pooled. So sequential appends share one producer, while concurrent appends
//! each get their own and do not wait for each other. This file also switches an appender (a
//! pipeline of appends) to a new producer when the servers have evicted the old one.
//!
//! Invariants
//!  CLIENT-PRODUCERS-1. A frame that is rewritten for a new producer equals a frame that was
//!      encoded for that producer. Test: `a_frame_gets_another_name`.
//!
//! Bounds: [`IDLE_MAX`] idle producers.

use bytes::Bytes;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::{Lsn, LsnRange};
use parking_lot::Mutex;

use super::error::ClientError;
use super::options::{Ack, Numbering};
use crate::wire::request::Sequence;

/// Number of idle producers kept: 64 bytes each, 256 KiB in total. The pool is large because the
/// servers remember a limited number of producers: each new one may evict an old one, whose retries
/// then cannot be deduplicated.
const IDLE_MAX: usize = 1 << 12;
/// Length of the producer id in a frame; the number of the first record follows.
const ID_BYTES: usize = 16;
const SEQUENCE_NUMBER_BYTES: usize = 8;

/// A producer for single appends.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnProducer {
    /// Its id, and the number of its next record.
    pub(super) sequence: Sequence,
    /// Set if its last append may be lost, and the caller must learn of that.
    pub(super) uncommitted: Option<UncommittedEnd>,
}

/// The last record of an append that was acknowledged below `quorum`.
#[derive(Clone, Copy, Debug)]
pub(super) struct UncommittedEnd {
    pub(super) epoch: Epoch,
    pub(super) lsn: Lsn,
}

impl UncommittedEnd {
    /// `None` if the append is committed.
    pub(super) fn of(ack: Ack, epoch: Epoch, lsns: &LsnRange) -> Option<UncommittedEnd> {
        let lsn = Lsn::new(lsns.end.get().saturating_sub(1));
        (ack < Ack::Quorum).then_some(UncommittedEnd { epoch, lsn })
    }
}

impl OwnProducer {
    /// # Errors
    /// The system has no random numbers.
    pub(super) fn create() -> Result<OwnProducer, ClientError> {
        Ok(OwnProducer { sequence: Producers::create()?, uncommitted: None })
    }
}

/// The idle producers of a client.
#[derive(Debug, Default)]
pub(super) struct Producers(Mutex<Vec<OwnProducer>>);

impl Producers {
    /// Returns a producer that no other call uses.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub(super) fn take(&self) -> Result<OwnProducer, ClientError> {
        let idle = self.0.lock().pop();
        idle.map_or_else(OwnProducer::create, Ok)
    }

    /// Keeps a producer for reuse.
    pub(super) fn put_back(&self, producer: OwnProducer) {
        let mut idle = self.0.lock();
        if idle.len() < IDLE_MAX {
            idle.push(producer);
        }
    }

    /// Creates a new producer.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub(super) fn create() -> Result<Sequence, ClientError> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|error| {
            ClientError::permanent(format!("cannot generate a random producer ID: {error}"))
        })?;
        Ok(Sequence { producer_id: u128::from_le_bytes(bytes), first: 0 })
    }
}

/// The producer under which the frames of an appender are sent. Frames are always encoded for the
/// original producer, and rewritten before sending if that producer was replaced.
#[derive(Debug)]
pub(super) struct AppenderProducer {
    /// Offset of the sequence in the frames.
    sequence_offset: usize,
    /// The new producer's id, and the original sequence number at which it took over. That number
    /// is subtracted, so that the new producer starts at 0. `None` until a replacement.
    replacement: Option<Sequence>,
    is_chosen_by_client: bool,
    /// Whether the last append acknowledged for the current producer is committed, so that it
    /// cannot be lost.
    is_last_append_committed: bool,
}

impl AppenderProducer {
    /// The producer of frames that have their sequence at this offset.
    pub(super) fn new(sequence_offset: usize, numbering: Numbering) -> AppenderProducer {
        AppenderProducer {
            sequence_offset,
            replacement: None,
            is_chosen_by_client: numbering == Numbering::Client,
            is_last_append_committed: false,
        }
    }

    pub(super) fn record_ack(&mut self, ack: Ack) {
        self.is_last_append_committed = ack >= Ack::Quorum;
    }

    /// Whether it is safe to switch to a new producer after an "unknown producer" error. Switching
    /// is unsafe if the last append was uncommitted: the error could then mean that a failover has
    /// lost that append, and continuing would leave a gap.
    pub(super) fn may_be_replaced(&self) -> bool {
        self.is_chosen_by_client && self.is_last_append_committed
    }

    /// Switches to the producer `replacement`, starting with the append in `frame`.
    pub(super) fn replace(&mut self, replacement: Sequence, frame: &[u8]) {
        self.replacement = Some(Sequence { first: self.first_sequence_in(frame), ..replacement });
        self.is_last_append_committed = false;
    }

    /// Writes the current producer into a frame. Only a replaced producer needs a copy for that.
    pub(super) fn write_into(&self, frame: &mut Bytes) {
        if self.replacement.is_some() {
            let mut copy = frame.to_vec();
            write_sequence(&mut copy[self.sequence_offset..], self.sequence(frame));
            *frame = Bytes::from(copy);
        }
    }

    /// The current producer id, and the sequence number of the frame's first record under that
    /// producer.
    pub(super) fn sequence(&self, frame: &[u8]) -> Sequence {
        let number = self.first_sequence_in(frame);
        match self.replacement {
            Some(Sequence { producer_id, first }) => {
                Sequence { producer_id, first: number - first }
            }
            None => Sequence { producer_id: self.producer_id_in(frame), first: number },
        }
    }

    fn producer_id_in(&self, frame: &[u8]) -> u128 {
        let id = frame[self.sequence_offset..].first_chunk::<ID_BYTES>();
        u128::from_le_bytes(*id.expect("a frame has a complete header"))
    }

    /// The sequence number of the first record in a frame.
    fn first_sequence_in(&self, frame: &[u8]) -> u64 {
        let number =
            frame[self.sequence_offset + ID_BYTES..].first_chunk::<SEQUENCE_NUMBER_BYTES>();
        u64::from_le_bytes(*number.expect("a frame has a complete header"))
    }
}

/// Overwrites the encoded sequence at the start of `bytes`.
pub(super) fn write_sequence(bytes: &mut [u8], sequence: Sequence) {
    let (id, number) = bytes.split_at_mut(ID_BYTES);
    id.copy_from_slice(&sequence.producer_id.to_le_bytes());
    number[..SEQUENCE_NUMBER_BYTES].copy_from_slice(&sequence.first.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::append::AppendHeader;

    #[test]
    fn a_frame_gets_another_name() {
        for expected_lsn in [None, Some(Lsn::new(9))] {
            let front = |producer_id, first| {
                let sequence = Some(Sequence { producer_id, first });
                AppendHeader { ack: Ack::Quorum, expected_lsn, sequence }
            };
            let records = [b"x".to_vec(), b"yz".to_vec()];
            let made = |first| front(7, first).encode(&records).expect("it is short");
            let mut names = AppenderProducer::new(front(7, 0).sequence_offset(), Numbering::Client);
            let mut frame = Bytes::from(made(5));
            names.write_into(&mut frame);
            assert_eq!(frame, made(5), "the new producer continues");
            assert_eq!(names.sequence(&frame), Sequence { producer_id: 7, first: 5 });
            names.replace(Sequence { producer_id: 8, first: 0 }, &made(5));
            assert_eq!(names.sequence(&frame), Sequence { producer_id: 8, first: 0 });
            for (number, expected) in [(5, 0), (7, 2)] {
                let mut frame = Bytes::from(made(number));
                names.write_into(&mut frame);
                assert_eq!(Ok(frame.to_vec()), front(8, expected).encode(&records));
            }
        }
    }
}
