//! Decides which batches of a connection are compressed into bundles, and on which thread. A bundle
//! is a batch that the log stores as one compressed entry.
//!
//! Invariants
//!  BUNDLING-1. A batch that does not become a bundle is decoded as if no attempt had been made, so
//!      it gets the same errors. Test: `unusual_batches_are_stored_as_records` in tests/kafka.
//!
//! Bounds: a connection compresses less than twice [`INLINE_BYTES_MAX`] on its own thread before
//! other tasks run.

use bytes::Bytes;
use cairnlog_server::frontend::bundle::{KafkaBatch, NewBundle, UNPACKED_BYTES};
use cairnlog_server::frontend::{Bundling, Reservation};
use tokio::task::{spawn_blocking, yield_now};

/// After a failure, so many batches are not compressed, because they are probably as random.
const SKIPPED_ATTEMPTS: u32 = 32;
/// A longer batch is compressed in the pool of blocking threads. For a shorter one, the change of
/// threads would add much to the cost.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// What a bundle keeps in memory for each record.
const SUMMARY_BYTES: usize = 16;
/// The most memory for checking an lz4 batch: its records, a copy of its frame, and their summary.
pub(super) const LZ4_BYTES_MAX: usize = 2 * *UNPACKED_BYTES.end();

/// A new bundle, and its memory.
pub(super) struct Bundled {
    pub(super) bundle: NewBundle,
    pub(super) memory: Reservation,
}

impl Bundled {
    /// Releases the part of `memory` that was only needed to make the bundle.
    pub(super) fn new(bundle: NewBundle, mut memory: Reservation) -> Bundled {
        memory.shrink_to(bundle.memory_bytes());
        Bundled { bundle, memory }
    }
}

/// Compresses the batches of one connection.
#[derive(Default)]
pub(super) struct Bundler {
    attempts_to_skip: u32,
    /// What the connection has compressed on its own thread since it last yielded.
    inline_bytes: usize,
}

impl Bundler {
    /// Decides whether to compress the next batch, whose records have this length. `bundling`
    /// looks up its stream, which a short batch is spared.
    pub(super) fn begin_attempt(
        &mut self,
        unpacked_bytes: usize,
        bundling: impl FnOnce() -> Bundling,
    ) -> bool {
        if !UNPACKED_BYTES.contains(&unpacked_bytes) || bundling() != Bundling::Compressing {
            return false;
        }
        if self.attempts_to_skip > 0 {
            self.attempts_to_skip -= 1;
            return false;
        }
        true
    }

    /// `None` if the records are irregular, or do not shrink enough. `memory` has
    /// [`compression_bytes`].
    pub(super) async fn compress(
        &mut self,
        records: Bytes,
        batch: KafkaBatch,
        memory: Reservation,
    ) -> Option<Bundled> {
        let length = records.len();
        let work = move || Some(Bundled::new(NewBundle::compress(&records, batch).ok()?, memory));
        let bundled = if length > INLINE_BYTES_MAX {
            spawn_blocking(work).await.ok().flatten()
        } else {
            let bundled = work();
            self.yield_if_due(length).await;
            bundled
        };
        if bundled.is_none() {
            self.attempts_to_skip = SKIPPED_ATTEMPTS;
        }
        bundled
    }

    /// The thread of a connection may also run the event loop of the node.
    async fn yield_if_due(&mut self, compressed_bytes: usize) {
        self.inline_bytes += compressed_bytes;
        if self.inline_bytes >= INLINE_BYTES_MAX {
            self.inline_bytes = 0;
            yield_now().await;
        }
    }
}

/// The memory that compressing needs besides the records: the frame, and its content again.
pub(super) fn compression_bytes(records: &[u8], batch: KafkaBatch) -> usize {
    2 * records.len() + batch.record_count as usize * SUMMARY_BYTES
}

#[cfg(test)]
mod tests {
    use cairnlog_server::frontend::MemoryBudget;
    use cairnlog_server::frontend::bundle::samples::{SampleRecord, kafka_records};
    use futures_util::FutureExt;

    use super::*;

    const BATCH: KafkaBatch = KafkaBatch { record_count: 1, base_timestamp: 0 };

    /// One record whose value has this many zeros.
    fn zeros(length: usize) -> Bytes {
        let record = SampleRecord { value: Some(vec![0; length]), ..SampleRecord::default() };
        kafka_records(&[record], 0).into()
    }

    #[tokio::test]
    async fn a_failure_skips_32_batches_of_a_suitable_length() {
        let mut bundler = Bundler::default();
        let compressing = || Bundling::Compressing;
        let lengths = [(8 << 10) - 1, 8 << 10, 4 << 20, (4 << 20) + 1];
        let attempts = lengths.map(|length| bundler.begin_attempt(length, compressing));
        assert_eq!(attempts, [false, true, true, false]);

        let malformed = Bytes::from(vec![0; 9000]);
        assert!(bundler.compress(malformed, BATCH, Reservation::default()).await.is_none());
        for _ in 0..32 {
            assert!(!bundler.begin_attempt(100, compressing));
            assert!(!bundler.begin_attempt(9000, || Bundling::AsSent));
            assert!(!bundler.begin_attempt(9000, compressing));
        }
        assert!(bundler.begin_attempt(9000, compressing));
        assert!(bundler.compress(zeros(9000), BATCH, Reservation::default()).await.is_some());
        assert!(bundler.begin_attempt(9000, compressing));
    }

    #[tokio::test]
    async fn a_connection_yields_between_short_batches() {
        let mut bundler = Bundler::default();
        let has_yielded = [(); 4].map(|()| {
            let compressing = bundler.compress(zeros(100 << 10), BATCH, Reservation::default());
            compressing.now_or_never().is_none()
        });
        assert_eq!(has_yielded, [false, false, true, false]);
    }

    #[tokio::test]
    async fn a_long_batch_leaves_the_thread_and_keeps_only_its_own_memory() {
        let records = zeros(1 << 20);
        let budget = MemoryBudget::default();
        let memory = budget.reserve(compression_bytes(&records, BATCH)).await.unwrap();
        let mut bundler = Bundler { inline_bytes: 1, ..Bundler::default() };
        let bundled = bundler.compress(records, BATCH, memory).await.unwrap();
        assert_eq!(bundled.memory.bytes(), bundled.bundle.memory_bytes());
        assert_eq!(bundler.inline_bytes, 1);
    }
}
