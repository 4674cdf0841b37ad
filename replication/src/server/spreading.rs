//! Balances the leaders of several logs across the nodes.
//!
//! Each log has an order of preferred leaders: log `k` starts with the `k`-th member and wraps
//! around. A leader hands over to the most preferred node that ranks above it and has been caught
//! up for `spreads_after` (60 s). If that node gives the leadership back while it is still running,
//! its disk was full or slow, so the next wait is twice as long, up to [`WAIT_MAX`]. A leader that
//! an operator has promoted also waits for [`WAIT_MAX`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairnlog_engine::answers::Epoch;

use crate::driver::node_status::{FollowerStatus, NodeStatus};
use crate::node::LocalNode;
use crate::protocol::message::Message;
use crate::protocol::node_id::NodeId;

const WAIT_MAX: Duration = Duration::from_secs(3600);
/// A follower counts as caught up if it had all records less than this long ago.
const LAG_MS_MAX: u64 = 1000;

/// Decides when the leader of one log hands over to a node that the log prefers.
#[derive(Debug, Default)]
pub(super) struct Spreading {
    /// The epoch in which this node led at the last check.
    led_epoch: Option<Epoch>,
    /// Since when each follower has been caught up without interruption.
    caught_up_since: BTreeMap<NodeId, Instant>,
    /// The node that this node last handed the leadership to. Reset when that node disconnects.
    handed_to: Option<NodeId>,
    /// How long a follower must have been caught up before it gets the leadership.
    wait: Duration,
}

/// The state of this node in one log, at the time of a check.
struct Observation<'a> {
    log: u32,
    own_node: NodeId,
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
    pub(super) fn rebalance_leader(&self, spreading: &mut Spreading) {
        let Some(log) = self.log() else { return };
        let site = &self.site;
        let led_epoch = log.led();
        let is_promoted = log.is_promoted();
        log.storage().share();

        let next_leader = spreading.next_leader(&Observation {
            log: site.log_number(),
            own_node: site.config.node,
            led_epoch,
            is_promoted,
            now: Instant::now(),
            status: &log.protocol_status(),
            wait_min: site.config.spreads_after,
        });
        if let Some(next) = next_leader {
            site.peers.send(next, Message::HandOver);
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

        let next = preferred_nodes(observation).find(|node| {
            let since = self.caught_up_since.get(node);
            since.is_some_and(|since| observation.now.duration_since(*since) >= self.wait)
        })?;
        // Restart the timers, so that a failed handover is retried only after another full wait.
        self.caught_up_since.clear();
        self.handed_to = Some(next);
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
        let Observation { led_epoch, is_promoted, status, wait_min, .. } = *observation;

        let has_become_leader = led_epoch.is_some() && led_epoch != self.led_epoch;
        self.led_epoch = led_epoch;
        if has_become_leader {
            self.caught_up_since.clear();
            self.wait =
                if is_promoted { WAIT_MAX } else { (2 * self.wait).clamp(wait_min, WAIT_MAX) };
        }

        // Keep the longer wait only if the successor is still running and gave the leadership back.
        // If the successor died, reset the wait.
        let is_successor_running =
            self.handed_to.is_some_and(|node| status.connected.contains(&node));
        if !is_successor_running && !is_promoted {
            self.handed_to = None;
            self.wait = wait_min;
        }
    }
}

fn is_caught_up(follower: &FollowerStatus) -> bool {
    follower.connected && follower.in_service && follower.behind_ms < LAG_MS_MAX
}

/// The members that the log prefers to this node, the most preferred one first.
fn preferred_nodes(observation: &Observation<'_>) -> impl Iterator<Item = NodeId> {
    let members = &observation.status.members;
    // Logs are numbered from 1. `max(1)` avoids a division by zero while no members are known.
    let first = usize::try_from(observation.log - 1).unwrap_or(0) % members.len().max(1);
    let preference_order = members[first..].iter().chain(&members[..first]);
    preference_order.copied().take_while(|node| *node != observation.own_node)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::{
        Client, ClientConfig, Coordination, NewLogs, Server, ServerConfig,
        make_development_certificates,
    };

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
    fn configs(folder: &Path) -> Vec<ServerConfig> {
        make_development_certificates(&folder.join("tls"), 3).unwrap();
        let process = std::process::id();
        let high = (process >> 8) % 250 + 1;
        let low = process % 256;
        let address = |number: u64| format!("127.{high}.{low}.{number}:7399");
        let config = |number: u64| {
            let mut config = ServerConfig::new(folder.join(number.to_string()));
            config.node = NodeId::new(number).unwrap();
            config.listen = address(number).parse().unwrap();
            config.peers =
                (1..=3).map(|node| (NodeId::new(node).unwrap(), vec![address(node)])).collect();
            config.tls_folder = Some(folder.join(format!("tls/node-{number}")));
            config.engine = cairnlog_engine::Config::with_segment_bytes(1 << 20);
            config.heartbeat_interval = Duration::from_millis(100);
            config.coordination = Coordination::Quorum;
            config.spreads_after = Duration::from_secs(1);
            config
        };
        (1..=3).map(config).collect()
    }

    async fn until_each_leads_one(servers: &[Server]) {
        let leaders = |server: &Server| {
            let status = server.status();
            let others = status.logs.iter().map(|log| log.status.leader);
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
        let configs = configs(folder.path());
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
        while servers[0].status().logs[0].status.leader == Some(2) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let back = loop {
            // Its port may still be in use for a moment.
            match Server::start(configs[1].clone()).await {
                Ok(server) => break server,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        servers.push(back);
        until_each_leads_one(&servers).await;
        for server in servers {
            server.shutdown().await.unwrap();
        }
    }
}
