//! Directs a consumer with `client.rack` to a replica in its own zone, which is Kafka's rack.
//!
//! A node outside the consumer's zone names a replica in that zone instead of sending records. The
//! consumer stays there until it gets an error, or is sent back to the leader. Followers name a
//! replica too: they serve Fetch, so a consumer that takes one for the leader would not leave it.
//! Any node gives correct responses (KAFKAFETCH-2), so a wrong choice only costs time.
//!
//! Invariants
//!  KAFKAZONES-1. A node names only a replica that is up and in sync. Test:
//!      `a_consumer_is_sent_to_the_follower_in_its_zone` in tests/kafka.
//!  KAFKAZONES-2. A follower that lags, or is cut off, names another broker to the consumers of its
//!      zone. After an error, kafkajs would stay.
//!      Test: `a_follower_that_lags_sends_consumers_back` in tests/kafka.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use cairnlog_replication::StreamInfo;
use tokio::time::sleep;

use crate::broker::Client;
use crate::names::stream_of;
use crate::refusal::Refusal;
use crate::wire::ErrorCode;
use crate::wire::messages::{FetchableTopicResponse, PartitionData};

/// How often a follower checks its lag while a lookup waits for its replica.
const LAG_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Where a consumer is, as seen from this node.
pub(super) enum Location {
    /// In the zone of this node.
    Here,
    /// In another zone, or in none. For each log, that zone has these replicas to read from.
    Elsewhere(BTreeMap<u32, Vec<i32>>),
}

impl Location {
    /// `rack` is empty if the consumer has none. No zone has that name.
    pub(super) fn of(client: &Client, rack: &str) -> Location {
        let cluster = &client.broker.cluster;
        if cluster.zone.as_deref() == Some(rack) {
            return Location::Here;
        }
        Location::Elsewhere(cluster.replicas_in(rack, client.listener))
    }

    /// The broker from which the consumer should read a partition, unless that is this node.
    /// Several replicas in one zone share the partitions.
    pub(super) fn replica_for(&self, info: &StreamInfo, partition: i32) -> Option<i32> {
        let Location::Elsewhere(replicas) = self else { return None };
        let replicas = replicas.get(&info.log.max(1))?;
        let turn = usize::try_from(partition).ok()?.checked_rem(replicas.len())?;
        Some(replicas[turn])
    }

    /// Completes if the consumer should return to the leader, because this node lags in the log of
    /// one of the streams. The leaders of the other logs then name this node again.
    pub(super) async fn sent_back(&self, client: &Client, streams: &[String]) {
        if !matches!(self, Location::Here) {
            return pending().await;
        }
        // If the leader has no listener, the consumer has nowhere else to go.
        let has_other_broker = |log: u32| {
            let view = client.view();
            view.broker_for(log) != view.own_id
        };
        loop {
            let lagging = client.streams().lagging_logs(streams.iter());
            if lagging.into_iter().any(has_other_broker) {
                return;
            }
            sleep(LAG_CHECK_INTERVAL).await;
        }
    }

    /// Sends a consumer of this zone to the leader of each partition that this node cannot serve,
    /// without an error (KAFKAZONES-2). `names` has the name of each topic.
    pub(super) async fn name_leaders(
        &self,
        client: &Client,
        names: &[Result<String, Refusal>],
        responses: &mut [FetchableTopicResponse],
    ) {
        let is_unserved = |one: &PartitionData| one.error_code == ErrorCode::NOT_LEADER_OR_FOLLOWER;
        let mut all = responses.iter().flat_map(|topic| &topic.partitions);
        if !matches!(self, Location::Here) || !all.any(is_unserved) {
            return;
        }
        let view = client.view_with_leader().await;
        for (name, response) in names.iter().zip(responses) {
            let Ok(name) = name else { continue };
            for partition in response.partitions.iter_mut().filter(|one| is_unserved(one)) {
                let Ok(stream) = stream_of(name, partition.partition_index) else { continue };
                let leader = view.broker_for(client.streams().log_for_new(&stream));
                if leader != view.own_id {
                    partition.error_code = ErrorCode::NONE;
                    partition.preferred_read_replica = leader;
                }
            }
        }
    }
}
