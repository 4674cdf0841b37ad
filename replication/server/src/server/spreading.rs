//! Moves the leader of each log to the node that the log prefers.
//!
//! A log prefers nodes with a higher priority. Nodes with equal priority form a circle, and log `k`
//! ranks them from the `k`-th on, so that several logs get different leaders. A leader hands over
//! to the most preferred node that ranks above it and has been caught up for `spreads_after` (60
//! s).
//!
//! The wait doubles, up to [`WAIT_MAX`], in two cases. The successor gives the leadership back
//! while it is still running, so its disk was full or slow. Or successors with a higher priority
//! keep failing soon after the handover. A leader that an operator has promoted waits for
//! [`WAIT_MAX`].
//!
//! Invariants
//!  SPREADING-1. No two nodes prefer each other, even if one of them does not know the priority of
//!      a node that is down. Test: `no_two_nodes_prefer_each_other`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cairnlog_client::status::report::FollowerStatus;
use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::priorities::Priorities;

use crate::driver::node_status::{IN_SYNC_MS, NodeStatus};
use crate::node::LocalNode;

const WAIT_MAX: Duration = Duration::from_secs(3600);
/// A successor fails *early* if it does so within this many of the shortest waits.
const EARLY_FAILURE_WAITS: u32 = 10;

/// What a leader moves for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// Only for a higher priority, because there is one log.
    Priority,
    /// Also to balance several logs among nodes with the same priority.
    PriorityAndBalance,
}

/// A node that was asked to lead.
#[derive(Clone, Copy, Debug)]
struct Successor {
    node: NodeId,
    asked_at: Instant,
}

/// Decides when the leader of one log hands over to a node that the log prefers.
#[derive(Debug, Default)]
pub(super) struct Spreading {
    /// The epoch in which this node led at the last check.
    led_epoch: Option<Epoch>,
    /// Since when each follower has been caught up without interruption.
    caught_up_since: BTreeMap<NodeId, Instant>,
    /// The node that this node last handed the leadership to. Reset when that node disconnects.
    handed_to: Option<Successor>,
    /// The nodes that were offered the leadership in this epoch. This node still leads, so they
    /// have declined.
    asked: BTreeSet<NodeId>,
    /// When successors with a higher priority have failed early, within the last [`WAIT_MAX`].
    early_failures: Vec<Instant>,
    /// How long a follower must have been caught up before it gets the leadership.
    wait: Duration,
}

/// The state of this node in one log, at the time of a check.
struct Observation<'a> {
    log: u32,
    own_node: NodeId,
    goal: Goal,
    priorities: &'a Priorities,
    /// `None` if this node does not lead.
    led_epoch: Option<Epoch>,
    /// Whether an operator has made this node the leader.
    is_promoted: bool,
    status: &'a NodeStatus,
    now: Instant,
    wait_min: Duration,
}

impl LocalNode {
    /// Hands the leadership of the log over if another node should have it.
    pub(super) fn rebalance_leader(&self, spreading: &mut Spreading, goal: Goal) {
        let Some(log) = self.log() else { return };
        let context = &self.context;
        let led_epoch = log.led();
        let is_promoted = log.promotion.is_promoted();
        let priorities = context.peers.priorities().borrow().clone();

        let next_leader = spreading.next_leader(&Observation {
            log: context.log_number(),
            own_node: context.config.node,
            goal,
            priorities: &priorities,
            led_epoch,
            is_promoted,
            now: Instant::now(),
            status: &log.protocol_status(),
            wait_min: context.config.spreads_after,
        });
        if let Some(next) = next_leader {
            log.offer_leadership_to(next);
        }
    }
}

impl Spreading {
    /// The node that should lead the log instead of this one, if it is time to hand over.
    fn next_leader(&mut self, observation: &Observation<'_>) -> Option<NodeId> {
        self.track_followers(observation);
        self.update_wait(observation);
        // Only a leader can hand over.
        observation.led_epoch?;
        if observation.status.is_manual {
            return None;
        }

        let mut candidates = preferred_nodes(observation);
        candidates.retain(|node| {
            let since = self.caught_up_since.get(node);
            since.is_some_and(|since| observation.now.duration_since(*since) >= self.wait)
        });
        // A node that declines, as with a full disk, must not keep the next one from its turn.
        let first = *candidates.first()?;
        let next = candidates.into_iter().find(|node| !self.asked.contains(node));
        if next.is_none() {
            self.asked.clear();
        }
        let next = next.unwrap_or(first);
        self.asked.insert(next);
        // Restart the timers, so that a failed handover is retried only after another full wait.
        self.caught_up_since.clear();
        self.handed_to = Some(Successor { node: next, asked_at: observation.now });
        Some(next)
    }

    fn track_followers(&mut self, observation: &Observation<'_>) {
        let before = std::mem::take(&mut self.caught_up_since);
        for (node, follower) in &observation.status.followers {
            if is_caught_up(follower) {
                let since = before.get(node).copied().unwrap_or(observation.now);
                self.caught_up_since.insert(*node, since);
            }
        }
    }

    fn update_wait(&mut self, observation: &Observation<'_>) {
        let Observation { led_epoch, is_promoted, wait_min, .. } = *observation;

        let has_become_leader = led_epoch.is_some() && led_epoch != self.led_epoch;
        self.led_epoch = led_epoch;
        if has_become_leader {
            self.caught_up_since.clear();
            self.asked.clear();
            self.wait = (2 * self.wait).clamp(wait_min, WAIT_MAX);
        }

        // Keep the longer wait only if the successor is still running and gave the leadership back.
        self.track_successor(observation);
        if is_promoted {
            self.wait = WAIT_MAX;
        } else if self.handed_to.is_none() {
            // One early failure may be chance, or a restart by an operator.
            let repeats = self.early_failures.iter().skip(1);
            self.wait = repeats.fold(wait_min, |wait, _| (2 * wait).min(WAIT_MAX));
        }
    }

    /// Forgets a successor that has died, and counts its failure if that was early.
    fn track_successor(&mut self, observation: &Observation<'_>) {
        let Observation { own_node, priorities, status, now, wait_min, .. } = *observation;

        self.early_failures.retain(|failed_at| now.duration_since(*failed_at) < WAIT_MAX);
        let dead = self.handed_to.take_if(|successor| !status.connected.contains(&successor.node));
        if let Some(Successor { node, asked_at }) = dead
            && priorities.prefers(node, own_node)
            && now.duration_since(asked_at) < EARLY_FAILURE_WAITS * wait_min
        {
            self.early_failures.push(now);
        }
    }
}

fn is_caught_up(follower: &FollowerStatus) -> bool {
    follower.connected && follower.in_service && follower.behind_ms < IN_SYNC_MS
}

/// The members that the log prefers to this node, the most preferred one first.
fn preferred_nodes(observation: &Observation<'_>) -> Vec<NodeId> {
    let Observation { own_node, goal, priorities, status, .. } = *observation;

    let mut nodes = status.members.clone();
    nodes.sort_by_key(|node| (Reverse(priorities.of(*node)), place_in_circle(observation, *node)));
    // SPREADING-1: a member with an unknown priority may be part of this node's circle.
    let knows_circle =
        priorities.of(own_node) == 0 || status.members.iter().all(|node| priorities.knows(*node));
    let balances = goal == Goal::PriorityAndBalance && knows_circle;
    let above = nodes.into_iter().take_while(|node| *node != own_node);
    above.filter(|node| balances || priorities.prefers(*node, own_node)).collect()
}

/// The rank of a member among those with its priority, from 0. The circle of priority 0 has all
/// members, because an unknown priority counts as 0 (SPREADING-1).
fn place_in_circle(observation: &Observation<'_>, node: NodeId) -> Option<usize> {
    let priority = observation.priorities.of(node);
    let mut circle = observation.status.members.clone();
    circle.retain(|member| priority == 0 || observation.priorities.of(*member) == priority);
    // Logs are numbered from 1.
    let first = usize::try_from(observation.log - 1).ok()?.checked_rem(circle.len())?;
    circle.rotate_left(first);
    circle.iter().position(|member| *member == node)
}

#[cfg(test)]
mod priority_tests;

#[cfg(test)]
mod tests {
    use std::path::Path;

    use cairnlog_client::{Client, ClientConfig, NewLogs, make_development_certificates};

    use super::*;
    use crate::{Coordination, Server, ServerConfig};

    /// Log 2 goes back to node 2 as soon as that has been complete for a minute, and later if it
    /// gave the log away.
    #[test]
    fn the_preferred_node_leads_again() {
        let node = |number| NodeId::new(number).expect("not 0");
        let seen = |is_there: bool| {
            let peer = |number| {
                let connected = is_there || number == 1;
                let peer = FollowerStatus { in_service: true, connected, ..Default::default() };
                (node(number), peer)
            };
            let mut seen = NodeStatus { members: [1, 2, 3].map(node).into(), ..Default::default() };
            seen.followers = [peer(1), peer(2)].into();
            seen.connected = if is_there { vec![node(1), node(2)] } else { vec![node(1)] };
            seen
        };
        let mut spreading = Spreading::default();
        let start = Instant::now();
        let mut next = |second, epoch: u64, is_promoted, is_there| {
            spreading.next_leader(&Observation {
                log: 2,
                own_node: node(3),
                goal: Goal::PriorityAndBalance,
                priorities: &Priorities::default(),
                led_epoch: (epoch > 0).then(|| Epoch::new(epoch)),
                is_promoted,
                status: &seen(is_there),
                now: start + Duration::from_secs(second),
                wait_min: Duration::from_secs(60),
            })
        };
        // Only node 2 comes before node 3 in the circle of log 2.
        assert_eq!([0, 30, 70].map(|second| next(second, 1, false, false)), [None; 3]);
        assert_eq!([80, 139].map(|second| next(second, 1, false, true)), [None; 2]);
        assert_eq!(next(141, 1, false, true), Some(node(2)));
        assert_eq!(next(142, 0, false, true), None);
        // It gives the log back, and waits twice as long.
        assert_eq!([200, 201, 300].map(|second| next(second, 3, false, true)), [None; 3]);
        assert_eq!(next(322, 3, false, true), Some(node(2)));
        // It dies, and returns.
        assert_eq!([400, 401].map(|second| next(second, 5, false, second == 400)), [None; 2]);
        assert_eq!([410, 469].map(|second| next(second, 5, false, true)), [None; 2]);
        assert_eq!(next(471, 5, false, true), Some(node(2)));
        // An operator wants node 3 to lead.
        assert_eq!([500, 501, 4000].map(|second| next(second, 7, true, true)), [None; 3]);
        assert_eq!(next(4102, 7, true, true), Some(node(2)));
    }

    /// Three nodes whose leaders move after one second.
    pub(super) fn configs(folder: &Path, port: u16) -> Vec<ServerConfig> {
        make_development_certificates(&folder.join("tls"), 3).unwrap();
        let process = std::process::id();
        let high = (process >> 8) % 250 + 1;
        let low = process % 256;
        let address = |number: u64| format!("127.{high}.{low}.{number}:{port}");
        let config = |number: u64| {
            let mut config = ServerConfig::new(folder.join(number.to_string()));
            config.node = NodeId::new(number).unwrap();
            config.listen = address(number).parse().unwrap();
            config.peers =
                (1..=3).map(|node| (NodeId::new(node).unwrap(), vec![address(node)])).collect();
            config.tls_folder = Some(folder.join(format!("tls/node-{number}")));
            // A busy machine must cause no election.
            config.heartbeat_interval = Duration::from_millis(100);
            config.coordination = Coordination::Quorum;
            config.spreads_after = Duration::from_secs(1);
            config
        };
        (1..=3).map(config).collect()
    }

    pub(super) async fn restart(config: &ServerConfig) -> Server {
        loop {
            // Its port may still be in use for a moment.
            match Server::start(config.clone()).await {
                Ok(server) => return server,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }

    async fn until_each_leads_one(servers: &[Server]) {
        let leaders = |server: &Server| {
            let status = server.status();
            let others = status.logs.iter().map(|log| log.leader);
            std::iter::once(status.leader).chain(others).collect::<Vec<_>>()
        };
        let start = Instant::now();
        while servers.iter().any(|server| leaders(server) != [1, 2, 3].map(Some)) {
            let all: Vec<_> = servers.iter().map(leaders).collect();
            assert!(start.elapsed() < Duration::from_secs(90), "{all:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Each node leads one of three logs, also after one of them was away.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_node_leads_a_log() {
        let folder = tempfile::tempdir().unwrap();
        let configs = configs(folder.path(), 7399);
        let mut servers = Vec::new();
        for config in &configs {
            servers.push(Server::start(config.clone()).await.unwrap());
        }
        let mut config = ClientConfig::new(configs.iter().map(|config| config.listen));
        config.tls_folder = Some(folder.path().join("tls/client"));
        config.deadline = Duration::from_secs(60);
        let client = Client::connect(config).await.unwrap();
        let wish =
            NewLogs { folder: "a/".to_owned(), count: 2, confirm: Some(2), ..Default::default() };
        while client.add_logs(&wish).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        client.close().await;
        until_each_leads_one(&servers).await;
        servers.remove(1).shutdown().await.unwrap();
        while servers[0].status().logs[0].leader == Some(2) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        servers.push(restart(&configs[1]).await);
        until_each_leads_one(&servers).await;
        for server in servers {
            server.shutdown().await.unwrap();
        }
    }
}
