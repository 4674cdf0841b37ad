//! Makes room for new groups in a partition, so that throwaway groups lock nobody out.
//!
//! A group that enters a crowded partition gets the label `evictable`. When the partition is full,
//! the offsets of such groups are deleted, those with the oldest commits first.
//!
//! A stream holds 1,000 consumers with 256 KiB of metadata. Eviction begins below these limits,
//! which leaves capacity for the commits in flight and for native consumers. At the limit, the log
//! itself would also drop native consumers that have been idle for 30 days.
//!
//! Invariants
//!  EVICTION-1. Only a position with the label `evictable` is evicted, and only while its group has
//!      no member and no commit in flight. Test: `throwaway_groups_make_room` in tests/kafka.

use std::collections::BTreeSet;

use cairnlog_replication::{ConsumerInfo, StreamAppend, StreamInfo};
use cairnlog_server::frontend::{ConsumerFilter, StreamUse};
use tokio::sync::OwnedRwLockWriteGuard;

use super::label::Committed;
use super::positions::{code_for_group, store_as};
use super::{Groups, Queue};
use crate::broker::Client;
use crate::topics::summarize_with_consumers;
use crate::wire::ErrorCode;

/// This many commits may add positions at a time. They fit between [`FULL`] and the limits.
pub(super) const NEWCOMERS_MAX: usize = 16;
/// From this load on, a partition is *crowded*. Earlier groups get no label.
const CROWDED: Load = Load { consumers: 400, metadata_bytes: 64 << 10 };
/// Eviction begins at `FULL`, and ends below `EVICTION_TARGET`.
const FULL: Load = Load { consumers: 980, metadata_bytes: 184 << 10 };
const EVICTION_TARGET: Load = Load { consumers: 930, metadata_bytes: 160 << 10 };
/// One append evicts, and one warning names, at most this many groups.
const EVICTED_MAX: usize = 100;

/// What the consumers of a partition use of its limits.
#[derive(Clone, Copy)]
struct Load {
    consumers: usize,
    metadata_bytes: usize,
}

impl Load {
    fn of(info: &StreamInfo) -> Load {
        let metadata_bytes = info.consumers.iter().map(|one| one.metadata.len()).sum();
        Load { consumers: info.consumers.len(), metadata_bytes }
    }

    fn reaches(self, limit: Load) -> bool {
        self.consumers >= limit.consumers || self.metadata_bytes >= limit.metadata_bytes
    }
}

impl Groups {
    /// Makes room for a new group in these partitions of a topic. Returns whether its new
    /// positions are evictable.
    pub(super) async fn make_space(
        &self,
        client: &Client,
        topic: &str,
        streams: &BTreeSet<String>,
    ) -> Result<bool, ErrorCode> {
        if streams.is_empty() {
            return Ok(false);
        }
        let names: Vec<_> = streams.iter().cloned().map(Ok).collect();
        let load_of = |info: StreamInfo| Load::of(&info);
        let all = ConsumerFilter::All;
        let loads = summarize_with_consumers(client, &names, StreamUse::Look, all, load_of).await;
        let loads: Result<Vec<Load>, _> = loads.into_iter().collect();
        let loads = loads.map_err(|refusal| code_for_group(&refusal))?;

        let mut result = Ok(());
        let mut evicted = BTreeSet::new();
        for (stream, load) in streams.iter().zip(&loads) {
            if result.is_ok() && load.reaches(FULL) {
                result = self.evict(client, stream).await.map(|groups| evicted.extend(groups));
            }
        }
        if !evicted.is_empty() {
            let named: Vec<&String> = evicted.iter().take(EVICTED_MAX).collect();
            // `Broker::warn` drops warnings when there are many.
            (self.broker.config.warn)(format!(
                "evicted the offsets of {} Kafka groups without members from the topic {topic:?}, \
                 to make room for new groups: {named:?}",
                evicted.len()
            ));
        }
        result.map(|()| loads.iter().any(|load| load.reaches(CROWDED)))
    }

    /// Evicts the groups with the oldest commits from a full partition, and returns their names.
    async fn evict(&self, client: &Client, stream: &str) -> Result<Vec<String>, ErrorCode> {
        let _guard = self.wait_in(Queue::Eviction).await;
        let before = describe(client, stream).await?;
        let mut load = Load::of(&before);
        if !load.reaches(FULL) {
            return Ok(Vec::new());
        }
        let mut candidates = before.consumers;
        candidates.retain(|one| Committed::of(one).is_evictable);
        candidates.sort_by_key(|one| one.time_ms);

        let mut chosen: Vec<ConsumerInfo> = Vec::new();
        let mut guards = Vec::new();
        let choice = self.with_lease(|term, now_ms| {
            // No group is known to be empty yet, and new ones must not use up the last capacity.
            if term.coordinator.is_adopting(now_ms) {
                return Err(ErrorCode::COORDINATOR_LOAD_IN_PROGRESS);
            }
            for one in candidates {
                if !load.reaches(EVICTION_TARGET) || chosen.len() == EVICTED_MAX {
                    break;
                }
                if term.coordinator.check_empty(&one.name, now_ms).is_ok()
                    && let Some(guard) = self.try_lock_group(&one.name)
                {
                    load.consumers -= 1;
                    load.metadata_bytes -= one.metadata.len();
                    guards.push(guard);
                    chosen.push(one);
                }
            }
            Ok(())
        });
        choice.await??;

        // A group may have committed before its lock was taken.
        let current = describe(client, stream).await?;
        chosen.retain(|one| {
            current.consumers.iter().any(|now| now.time_ms == one.time_ms && now.name == one.name)
        });
        if !chosen.is_empty() {
            let part = StreamAppend::to(stream).identified(before.id);
            let part = chosen.iter().fold(part, removing_unless_moved);
            // The client retries, and then the choice is made anew.
            store_as(None, client, &[part])
                .await
                .map_err(|_| ErrorCode::COORDINATOR_LOAD_IN_PROGRESS)?;
        }
        Ok(chosen.into_iter().map(|one| one.name).collect())
    }

    /// Like [`Groups::lock_group`], but `None` instead of a wait.
    fn try_lock_group(&self, group: &str) -> Option<OwnedRwLockWriteGuard<()>> {
        self.lock_of(Queue::Offsets(group.to_owned())).try_write_owned().ok()
    }
}

/// Adds the removal of a consumer to `part`, on the condition that it still has the position
/// `seen`. Native clients take no locks, so one may have moved it. The append is refused then.
fn removing_unless_moved<'a>(part: StreamAppend<'a>, seen: &'a ConsumerInfo) -> StreamAppend<'a> {
    match seen.next {
        // `committing_from` refuses a move from 0 to 0.
        0 => part.advancing(&seen.name, 0).removing_consumer(&seen.name),
        next => part.committing_from(&seen.name, next..0),
    }
}

async fn describe(client: &Client, stream: &str) -> Result<StreamInfo, ErrorCode> {
    let streams = client.streams().with_consumers(ConsumerFilter::All);
    let found = streams.look(stream, StreamUse::Look).await;
    found.map_err(|error| code_for_group(&error.into()))
}
