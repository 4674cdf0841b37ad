//! Keeps the batches of a connection from overtaking those that its client will retry (PRODUCE-1).
//! No I/O or clock.
//!
//! A producer sends batches without waiting for responses. If one fails, later ones for its
//! partition are under way already, and storing them would change the order. So after a failure,
//! the partition takes only the failed batches, which it recognizes by their checksums.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use crate::refusal::Refusal;
use crate::wire::ErrorCode;

/// Where a batch has its checksum.
const CHECKSUM_BYTES: Range<usize> = 17..21;
/// The memory for a partition that waits for retries, besides its name.
const ENTRY_BYTES: usize = 512;

/// Recognizes a batch when it arrives again. `None` if the batch is too short to have one.
pub(super) type Checksum = Option<[u8; 4]>;

pub(super) fn checksum_of(batch: &[u8]) -> Checksum {
    batch.get(CHECKSUM_BYTES)?.try_into().ok()
}

/// The error for a batch that would overtake a retry. Clients retry after it.
pub(super) fn behind_failure() -> Refusal {
    let text = "the batch was not stored, because an earlier one has failed";
    Refusal::new(ErrorCode::NOT_LEADER_OR_FOLLOWER, text)
}

/// The partitions of one connection that have had an error, by their streams.
#[derive(Default)]
pub(super) struct Retries(BTreeMap<String, Barrier>);

/// What a partition accepts after an error.
enum Barrier {
    /// All further batches get this error.
    Closed(Refusal),
    /// These batches have got a storage error, and must arrive next.
    Awaits(VecDeque<Checksum>),
}

impl Retries {
    /// Takes note of the next batch of a stream. Fails if it would overtake a retry.
    pub(super) fn admit(&mut self, stream: &str, checksum: Checksum) -> Result<(), Refusal> {
        match self.0.get_mut(stream) {
            None => Ok(()),
            Some(Barrier::Closed(refusal)) => Err(refusal.clone()),
            Some(Barrier::Awaits(awaited)) => {
                if awaited.pop_front() != Some(checksum) {
                    self.close(stream, behind_failure());
                    return Err(behind_failure());
                }
                if awaited.is_empty() {
                    self.0.remove(stream);
                }
                Ok(())
            }
        }
    }

    /// Refuses all further batches for the stream on this connection.
    pub(super) fn close(&mut self, stream: &str, refusal: Refusal) {
        self.0.insert(stream.to_owned(), Barrier::Closed(refusal));
    }

    /// Expects these admitted batches again, in this order, and before any others.
    pub(super) fn await_again(&mut self, stream: &str, mut checksums: VecDeque<Checksum>) {
        match self.0.get_mut(stream) {
            Some(Barrier::Closed(_)) => {}
            Some(Barrier::Awaits(later)) => {
                checksums.append(later);
                *later = checksums;
            }
            None => {
                self.0.insert(stream.to_owned(), Barrier::Awaits(checksums));
            }
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.keys().map(|stream| ENTRY_BYTES + stream.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(number: u8) -> Checksum {
        Some([number; 4])
    }

    #[test]
    fn refused_batches_come_first_and_in_order() {
        let mut retries = Retries::default();
        retries.await_again("a", [batch(1), batch(2)].into());
        assert_eq!(retries.admit("b", batch(9)), Ok(()));
        assert_eq!(retries.admit("a", batch(1)), Ok(()));
        retries.await_again("a", [batch(1)].into());
        for number in 1..=3 {
            assert_eq!(retries.admit("a", batch(number)), Ok(()), "{number}");
        }
        assert_eq!(retries.memory_bytes(), 0);
    }

    #[test]
    fn an_overtaking_batch_closes_its_partition() {
        let mut retries = Retries::default();
        retries.await_again("a", [batch(1)].into());
        assert_eq!(retries.admit("a", batch(2)), Err(behind_failure()));
        retries.await_again("a", [batch(1)].into());
        assert_eq!(retries.admit("a", batch(1)), Err(behind_failure()));
    }
}
