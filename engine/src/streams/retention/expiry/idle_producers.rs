//! Decides which Kafka producers the streams forget, so that producers which have ended take no
//! memory. Replicas only apply the leader's operations, so they agree.
//!
//! A forgotten producer can continue, but its retry would be stored again. Some clients retry
//! without a time limit, so the log remembers a producer for as long as it can afford.
//!
//! Invariant IDLE-PRODUCERS-1. A stream forgets a producer only after one leader has run for
//! [`KEPT_MS_MIN`] since its newest batch there. That time comes from the monotonic clock, so
//! neither an outage nor a wrong date counts. Test: `only_the_time_of_one_leader_counts` in
//! tests/streams.
//!
//! Invariant IDLE-PRODUCERS-2. A stream forgets no producer whose transaction is open there,
//! because the commit would show a retry twice. Test: `an_open_transaction_keeps_its_producer`.
//!
//! Bounds: one sample for each [`ROUND_INTERVAL_MS`] of [`KEPT_MS_MAX`].

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::due::{Basis, Decision, DueOperation};
use crate::format::to_u64;
use crate::format::version::LEVEL_10;
use crate::streams::operation::Operation;
use crate::streams::retention::StreamRetention;
use crate::streams::table::{Stream, StreamTable};
use crate::{Epoch, Lsn};

const ROUND_INTERVAL_MS: u64 = 60_000;
/// As Kafka's `producer.id.expiration.ms`.
const KEPT_MS_MAX: u64 = 24 * 3600 * 1000;
/// Three times the default time for which librdkafka retries. Java retries for 2 minutes.
const KEPT_MS_MIN: u64 = 15 * 60 * 1000;
/// A node with at most this many producers forgets none, unless its limit is near. They take less
/// than 2 MiB.
const FEW_PRODUCERS_MAX: usize = 10_000;
/// Keeps an operation near 10 KiB. The other producers of the stream go in the next round.
const PRODUCERS_PER_OPERATION_MAX: usize = 500;
/// The digits of the greatest id, and a comma.
const PRODUCER_BYTES_MAX: usize = 21;
const STREAMS_PER_ROUND_MAX: usize = 1 << 16;

/// The records before `committed_lsn` were committed at `running_ms`, by `Disk::running_ms`.
#[derive(Clone, Copy, Debug)]
struct Sample {
    leader_epoch: Epoch,
    running_ms: u64,
    committed_lsn: Lsn,
}

/// Dates the records of the log by this leader's monotonic clock.
#[derive(Debug, Default)]
pub(super) struct ProducerAges {
    /// Oldest first. Only the first can be older than [`KEPT_MS_MAX`].
    samples: VecDeque<Sample>,
}

impl ProducerAges {
    /// Keeps the sample if a round is due, and returns whether it is.
    fn begin_round(&mut self, sample: Sample) -> bool {
        // A table is loaded only between two leaderships, and dates its producers at LSN 0. So a
        // sample from before must not count.
        if self.samples.back().is_some_and(|last| last.leader_epoch != sample.leader_epoch) {
            self.samples.clear();
        }
        let age_ms = |other: &Sample| sample.running_ms.saturating_sub(other.running_ms);
        if self.samples.back().is_some_and(|last| age_ms(last) < ROUND_INTERVAL_MS) {
            return false;
        }
        self.samples.push_back(sample);
        while self.samples.get(1).is_some_and(|second| age_ms(second) >= KEPT_MS_MAX) {
            self.samples.pop_front();
        }
        true
    }

    /// The records before this LSN were `age_ms` old when the last round began. `None` if this
    /// leader has not run for so long.
    fn end_of_older(&self, age_ms: u64) -> Option<Lsn> {
        let limit_ms = self.samples.back()?.running_ms.checked_sub(age_ms)?;
        let sample = self.samples.iter().rfind(|sample| sample.running_ms <= limit_ms)?;
        Some(sample.committed_lsn)
    }
}

/// For how long a node with `count` producers keeps an idle one. The time falls evenly between half
/// and nine tenths of `count_max`, so that the oldest producers make space first.
fn kept_ms(count: usize, count_max: usize) -> u64 {
    let crowded_count = count_max / 10 * 9;
    let range = to_u64(crowded_count.saturating_sub(count_max / 2)).max(1);
    let free = to_u64(crowded_count.saturating_sub(count)).min(range);
    KEPT_MS_MIN + (KEPT_MS_MAX - KEPT_MS_MIN) * free / range
}

/// The operation by which a stream forgets the producers whose newest batches precede `end_lsn`.
/// `None` if it has no such producer.
pub(super) fn forgetting(
    table: &StreamTable,
    stream: &Stream,
    end_lsn: Lsn,
    record_bytes_max: usize,
) -> Option<Operation> {
    let operation_for =
        |producers| Operation::ForgetProducers { stream: stream.name.to_string(), producers };
    let free_bytes = record_bytes_max.saturating_sub(operation_for(Vec::new()).encode().len());
    let count_max = (free_bytes / PRODUCER_BYTES_MAX).clamp(1, PRODUCERS_PER_OPERATION_MAX);
    let idle = stream.batch_producers()?.idle_since(end_lsn);
    let open = producers_in_transactions(table, stream);
    let producers: Vec<u64> = idle.filter(|id| !open.contains(id)).take(count_max).collect();
    (!producers.is_empty()).then(|| operation_for(producers))
}

/// The producers of the transactions that are open in a stream (IDLE-PRODUCERS-2).
fn producers_in_transactions(table: &StreamTable, stream: &Stream) -> BTreeSet<u64> {
    let ids = stream.shares().iter().filter_map(|(key, _)| table.transactional_id_by_key(key));
    ids.map(|(_, state)| state.owner.current.producer).collect()
}

impl StreamRetention {
    /// The operations that forget idle producers now, even while expiry is paused.
    pub(in crate::streams) fn due_for_producers(&self) -> Vec<DueOperation> {
        let shared = self.log.shared();
        let committed_lsn = self.streams.committed_lsn();
        let has_level_10 = shared.superblock.level().number() >= LEVEL_10;

        let live = self.streams.lock();
        // Read under the lock, which a new leader holds while it loads its table.
        let running_ms = shared.disk.running_ms();
        let sample = Sample { leader_epoch: live.leader_epoch(), running_ms, committed_lsn };
        let table = &live.table;
        let mut state = self.expiry.lock();
        let count = live.node_producer_count();
        let count_max = shared.config.kafka_producers_max;
        let has_many =
            table.batch_producer_count() > 0 && count > FEW_PRODUCERS_MAX.min(count_max / 2);
        let may_forget = has_level_10 && has_many && table.first_lost_lsn().is_none();
        if !state.producer_ages.begin_round(sample) || !may_forget {
            return Vec::new();
        }
        let kept_ms = kept_ms(count, count_max);
        let Some(end_lsn) = state.producer_ages.end_of_older(kept_ms) else { return Vec::new() };
        let basis = Arc::new(Basis {
            epoch: live.leader_epoch(),
            timeline: table.timeline().to_owned(),
            started_ms: shared.disk.elapsed_ms(),
            ages: None,
        });
        drop(state);
        drop(live);

        let mut operations = Vec::new();
        self.streams.scan(|stream| {
            if stream.batch_producers().is_some_and(|all| all.shows_idle_since(end_lsn)) {
                let decision = Decision::ForgetProducers {
                    stream_id: stream.id,
                    end_lsn,
                    record_bytes_max: shared.config.record_bytes_max,
                };
                operations.push(DueOperation { basis: Arc::clone(&basis), decision });
            }
            if operations.len() < STREAMS_PER_ROUND_MAX {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        operations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_at(second: u64, epoch: u64) -> Sample {
        Sample {
            leader_epoch: Epoch::new(epoch),
            running_ms: second * 1000,
            committed_lsn: Lsn::new(second),
        }
    }

    #[test]
    fn the_time_before_a_leadership_does_not_count() {
        let mut ages = ProducerAges::default();
        ages.begin_round(sample_at(0, 1));
        ages.begin_round(sample_at(600, 2));
        ages.begin_round(sample_at(1200, 2));
        assert_eq!(ages.end_of_older(KEPT_MS_MIN), None);
        ages.begin_round(sample_at(1500, 2));
        assert_eq!(ages.end_of_older(KEPT_MS_MIN), Some(Lsn::new(600)));
    }

    #[test]
    fn a_crowded_log_keeps_producers_for_a_shorter_time() {
        let kept = [0, 500, 700, 900, 2000].map(|count| kept_ms(count, 1000));
        let middle_ms = KEPT_MS_MIN.midpoint(KEPT_MS_MAX);
        assert_eq!(kept, [KEPT_MS_MAX, KEPT_MS_MAX, middle_ms, KEPT_MS_MIN, KEPT_MS_MIN]);
    }

    #[test]
    fn the_samples_cover_a_day() {
        let mut ages = ProducerAges::default();
        for second in 0..200_000 {
            assert_eq!(ages.begin_round(sample_at(second, 1)), second % 60 == 0);
        }
        assert_eq!(ages.samples.len(), 24 * 60 + 1);
        assert_eq!(ages.end_of_older(KEPT_MS_MAX), Some(Lsn::new(199_980 - 86_400)));
        assert_eq!(ages.end_of_older(KEPT_MS_MIN + 1), Some(Lsn::new(199_980 - 960)));
    }
}
