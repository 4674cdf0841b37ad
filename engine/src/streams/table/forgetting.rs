//! Counts the Kafka producers that the streams remember, and applies the operation by which a
//! stream forgets some. `retention::expiry::idle_producers` decides which.
//!
//! A producer counts once for each stream that remembers it.
//!
//! Invariant FORGETTING-1. A stream accepts any first number from a producer that it has forgotten,
//! whatever the clocks show. Clients treat a refusal as fatal. Test:
//! `a_forgotten_producer_continues` in tests/streams.
//!
//! Bounds: from level 10 on, all logs together have up to an eighth more producers than
//! `Config::kafka_producers_max`. In the first minutes of a leader, only the limit of each stream
//! applies.

use super::{BatchProducers, Producers, Stream, StreamTable};
use crate::Lsn;

impl Stream {
    pub(super) fn batch_producer_count(&self) -> usize {
        self.batch_producers().map_or(0, BatchProducers::len)
    }

    /// The stream has forgotten no producer from this id on. 0 if it has forgotten none.
    pub(in crate::streams) fn forgotten_end(&self) -> u64 {
        self.extras.as_ref().map_or(0, |extras| extras.forgotten_end)
    }

    /// Frees the producers of a deleted stream, whose slot may stay for long.
    pub(super) fn drop_producers(&mut self) {
        if let Some(extras) = &mut self.extras {
            extras.batch_producers = BatchProducers::default();
            extras.producers = Producers::default();
        }
    }
}

impl StreamTable {
    /// The sum of the Kafka producers of all streams.
    pub(in crate::streams) fn batch_producer_count(&self) -> usize {
        self.batch_producer_count
    }

    /// How many logs the cluster has.
    pub(in crate::streams) fn log_count(&self) -> usize {
        // Log 1 has no entry in the list.
        1 + self.logs().map_or(0, |logs| logs.list.logs.len())
    }

    pub(super) fn forget_producers(&mut self, lsn: Lsn, name: &str, producers: &[u64]) {
        let Some(greatest) = producers.iter().max() else { return };
        self.change_stream(lsn, name, |stream| {
            stream.change_extras(|extras| {
                extras.batch_producers.forget(producers);
                extras.forgotten_end = extras.forgotten_end.max(greatest.saturating_add(1));
            });
        });
    }
}
