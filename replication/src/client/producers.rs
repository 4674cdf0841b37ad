//! The producers that a client creates for itself.
//!
//! Keeps idle ones for reuse, so that a client that appends now and then is one producer, and
//! concurrent appends do not wait for each other. Also changes the producer of an appender when the
//! servers have forgotten the first one.
//!
//! Invariants
//!  P1. A frame that changes its producer equals a frame made for that producer.
//!      test `a_frame_gets_another_name`
//!
//! Bounds: [`IDLE_MAX`] idle producers.

use parking_lot::Mutex;

use super::append::Front;
use super::error::ClientError;
use super::options::Ack;
use crate::wire::request::Sequence;

/// Number of idle producers kept: 32 bytes each, 128 KiB in total. Every new producer makes the
/// servers forget an old one, and the first append of a forgotten producer is stored twice if it is
/// retried.
const IDLE_MAX: usize = 1 << 12;
/// Length of the producer id in a frame; the number of the first record follows.
const ID_BYTES: usize = 16;
const NUMBER_BYTES: usize = 8;

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct Producers(Mutex<Vec<Sequence>>);

impl Producers {
    /// Returns a producer that no other call uses, and the number of its next record.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub(super) fn take(&self) -> Result<Sequence, ClientError> {
        let idle = self.0.lock().pop();
        idle.map_or_else(Producers::new_one, Ok)
    }

    /// Returns a producer for reuse.
    pub(super) fn put_back(&self, sequence: Sequence) {
        let mut idle = self.0.lock();
        if idle.len() < IDLE_MAX {
            idle.push(sequence);
        }
    }

    /// Creates a new producer.
    ///
    /// # Errors
    /// The system has no random numbers.
    pub(super) fn new_one() -> Result<Sequence, ClientError> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes)
            .map_err(|error| ClientError::over(format!("no random numbers: {error}")))?;
        Ok(Sequence { producer_id: u128::from_le_bytes(bytes), first: 0 })
    }
}

/// The producer under which the frames of an appender are sent. Frames are created for its first
/// producer.
#[derive(Debug)]
pub(super) struct Names {
    /// Offset of the sequence in the frames.
    at: usize,
    /// The current producer, and the number that its first record has in the frames. `None` while
    /// that is the first producer.
    heir: Option<Sequence>,
    /// Whether the client has chosen the producer.
    is_own: bool,
    /// The last append acknowledged for the current producer cannot be lost.
    is_kept: bool,
}

impl Names {
    /// For frames with these fields.
    pub(super) fn new(front: Front, is_own: bool) -> Names {
        Names { at: front.sequence_at(), heir: None, is_own, is_kept: false }
    }

    /// Records an acknowledgement.
    pub(super) fn acknowledged(&mut self, ack: Ack) {
        self.is_kept = ack >= Ack::Quorum;
    }

    /// Whether to change the producer if the servers do not know the current one. If acknowledged
    /// records may be lost, "unknown" can also mean that records are missing.
    pub(super) fn may_change(&self) -> bool {
        self.is_own && self.is_kept
    }

    /// Changes the producer, starting with the append in this frame.
    pub(super) fn change(&mut self, heir: Sequence, frame: &[u8]) {
        self.heir = Some(Sequence { first: self.number(frame), ..heir });
        self.is_kept = false;
    }

    /// Writes the current producer into a frame.
    pub(super) fn put_into(&self, frame: &mut [u8]) {
        if self.heir.is_some() {
            let Sequence { producer_id, first } = self.sequence(frame);
            frame[self.at..][..ID_BYTES].copy_from_slice(&producer_id.to_le_bytes());
            frame[self.at + ID_BYTES..][..NUMBER_BYTES].copy_from_slice(&first.to_le_bytes());
        }
    }

    /// The current producer, and the number under which it sends the first record of a frame.
    pub(super) fn sequence(&self, frame: &[u8]) -> Sequence {
        let id = frame[self.at..].first_chunk::<ID_BYTES>().expect("a frame has a whole front");
        let first_one = Sequence { producer_id: u128::from_le_bytes(*id), first: 0 };
        let Sequence { producer_id, first } = self.heir.unwrap_or(first_one);
        Sequence { producer_id, first: self.number(frame) - first }
    }

    /// The number of the first record in a frame.
    fn number(&self, frame: &[u8]) -> u64 {
        let number = frame[self.at + ID_BYTES..].first_chunk::<NUMBER_BYTES>();
        u64::from_le_bytes(*number.expect("a frame has a whole front"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Lsn;

    #[test]
    fn a_frame_gets_another_name() {
        for expected_lsn in [None, Some(Lsn::new(9))] {
            let front = |producer_id, first| {
                let sequence = Some(Sequence { producer_id, first });
                Front { ack: Ack::Quorum, expected_lsn, sequence }
            };
            let records = [b"x".to_vec(), b"yz".to_vec()];
            let made = |first| front(7, first).encode(&records).expect("it is short");
            let mut names = Names::new(front(7, 0), true);
            let mut frame = made(5);
            names.put_into(&mut frame);
            assert_eq!(frame, made(5), "the new producer continues");
            assert_eq!(names.sequence(&frame), Sequence { producer_id: 7, first: 5 });
            names.change(Sequence { producer_id: 8, first: 0 }, &made(5));
            assert_eq!(names.sequence(&frame), Sequence { producer_id: 8, first: 0 });
            for (number, expected) in [(5, 0), (7, 2)] {
                let mut frame = made(number);
                names.put_into(&mut frame);
                assert_eq!(Ok(frame), front(8, expected).encode(&records));
            }
        }
    }
}
