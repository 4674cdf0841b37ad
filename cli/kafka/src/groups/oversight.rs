//! Gives the requests of operators access to the coordinator of groups. This node may have none,
//! because it does not lead, or has no listener for Kafka's clients.

use tokio::sync::OwnedRwLockWriteGuard;

use super::Groups;
use crate::cluster::PROTOCOL;
use crate::coordinator::Coordinator;
use crate::refusal::Refusal;
use crate::wire::ErrorCode;

impl Groups {
    /// Reads the coordinator. `None` if the leader serves no Kafka clients, so that no group has
    /// members.
    pub(crate) async fn inspect<T>(
        &self,
        read: impl FnOnce(&Coordinator) -> T,
    ) -> Result<Option<T>, Refusal> {
        let streams = &self.broker.streams;
        if self.serves_clients() {
            if let Ok(result) = self.with_lease(|term, _| read(&term.coordinator)).await {
                return Ok(Some(result));
            }
        } else if streams.led_epoch().is_some() {
            return Ok(None);
        }
        let status = streams.leader_status().await?;
        if status.is_some_and(|status| status.kafka_addresses().is_empty()) {
            return Ok(None);
        }
        let text = "the members of Kafka groups are unknown, because the leader is changing: try \
                    again";
        Err(Refusal::new(ErrorCode::LEADER_NOT_AVAILABLE, text))
    }

    /// Waits until all members of the group are known, and locks its offsets: its clients cannot
    /// commit or read them until the guard is dropped. `None` if this node serves no Kafka clients.
    pub(crate) async fn hold_offsets(&self, group: &str) -> Option<OwnedRwLockWriteGuard<()>> {
        if self.serves_clients() { Some(self.lock_group_after_adoption(group).await) } else { None }
    }

    /// How many subscribed partitions a limit keeps from their groups. 0 unless this node leads.
    pub(crate) fn unassigned_partitions(&self) -> usize {
        self.with_term(|term, _| term.coordinator.unassigned_partitions()).unwrap_or(0)
    }

    pub(super) fn serves_clients(&self) -> bool {
        self.broker.cluster.status().advertised.contains_key(PROTOCOL)
    }
}
