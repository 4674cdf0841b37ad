//! Tests of how priorities move the leaders.

use cairnlog_client::{Client, ClientConfig, NewLogs};

use super::tests::{configs, restart};
use super::*;
use crate::Server;

const WAIT: Duration = Duration::from_secs(60);

fn node(number: u64) -> NodeId {
    NodeId::new(number).expect("not 0")
}

/// The leader of a log, whose followers are caught up while they are connected.
struct Leader {
    log: u32,
    own_node: NodeId,
    goal: Goal,
    priorities: Priorities,
    status: NodeStatus,
    epoch: u64,
    now: Instant,
    spreading: Spreading,
}

impl Leader {
    /// `priorities` are those of the nodes 1, 2, and so on.
    fn new(own_node: u64, priorities: &[u8]) -> Leader {
        let members: Vec<NodeId> = (1..).take(priorities.len()).map(node).collect();
        let mut leader = Leader {
            log: 1,
            own_node: node(own_node),
            goal: Goal::Priority,
            priorities: members.iter().copied().zip(priorities.iter().copied()).collect(),
            status: NodeStatus { members: members.clone(), ..NodeStatus::default() },
            epoch: 1,
            now: Instant::now(),
            spreading: Spreading::default(),
        };
        for member in members.into_iter().filter(|member| *member != node(own_node)) {
            leader.set_connected(member, true);
        }
        leader
    }

    fn one_of_several(log: u32, own_node: u64, priorities: &[u8]) -> Leader {
        Leader { log, goal: Goal::PriorityAndBalance, ..Leader::new(own_node, priorities) }
    }

    fn set_connected(&mut self, peer: NodeId, connected: bool) {
        let follower = FollowerStatus { in_service: true, connected, ..Default::default() };
        self.status.followers.insert(peer, follower);
        self.status.connected.retain(|other| *other != peer);
        self.status.connected.extend(connected.then_some(peer));
    }

    /// Checks once a second. Returns the next successor, and the whole minutes until then.
    fn run(&mut self, seconds: u64) -> Option<(u64, u64)> {
        (0..seconds).find_map(|second| {
            self.now += Duration::from_secs(1);
            let next = self.spreading.next_leader(&Observation {
                log: self.log,
                own_node: self.own_node,
                goal: self.goal,
                priorities: &self.priorities,
                led_epoch: Some(Epoch::new(self.epoch)),
                is_promoted: false,
                status: &self.status,
                now: self.now,
                wait_min: WAIT,
            });
            Some((next?.get(), second / 60))
        })
    }

    fn successor(&mut self) -> Option<u64> {
        self.run(100).map(|(successor, _)| successor)
    }
}

#[test]
fn a_single_log_moves_only_to_a_higher_priority() {
    assert_eq!(Leader::new(1, &[0, 3, 7]).run(100), Some((3, 1)));
    assert_eq!(Leader::new(3, &[7, 0, 7]).successor(), None);
    assert_eq!(Leader::new(3, &[0, 0, 0]).successor(), None);

    let mut manual = Leader::new(1, &[0, 3, 7]);
    manual.status.is_manual = true;
    assert_eq!(manual.successor(), None);
}

#[test]
fn logs_spread_evenly_over_the_highest_priority() {
    let successor = |log| Leader::one_of_several(log, 1, &[0, 5, 2, 5, 0]).successor();
    assert_eq!([1, 2, 3, 4].map(successor), [2, 4, 2, 4].map(Some));
}

#[test]
fn a_node_that_is_down_lags_or_declines_is_passed_over() {
    let mut leader = Leader::new(1, &[0, 3, 7]);
    leader.set_connected(node(3), false);
    assert_eq!(leader.successor(), Some(2));

    let mut leader = Leader::new(1, &[0, 3, 7]);
    leader.status.followers.get_mut(&node(3)).unwrap().behind_ms = IN_SYNC_MS;
    assert_eq!(leader.successor(), Some(2));

    let mut leader = Leader::new(1, &[0, 3, 7]);
    assert_eq!([(); 3].map(|()| leader.successor()), [3, 2, 3].map(Some));
}

#[test]
fn a_preferred_node_that_keeps_failing_waits_longer() {
    let mut leader = Leader::new(1, &[0, 0, 7]);
    let mut minutes_after_failure = |led_seconds| {
        leader.now += Duration::from_secs(led_seconds);
        leader.epoch += 2;
        leader.set_connected(node(3), false);
        assert_eq!(leader.run(5), None);
        leader.set_connected(node(3), true);
        leader.run(4000).unwrap().1
    };
    assert_eq!([0, 20, 20, 20, 20].map(&mut minutes_after_failure), [1, 1, 2, 4, 8]);
    assert_eq!(minutes_after_failure(3600), 1);
}

/// SPREADING-1.
#[test]
fn no_two_nodes_prefer_each_other() {
    let without_node_1 = |log, own_node, priorities: &[u8]| {
        let mut leader = Leader::one_of_several(log, own_node, priorities);
        leader.set_connected(node(1), false);
        leader
    };
    for log in 1..=6 {
        // Node 3 does not know the priority of node 1.
        let of_2 = without_node_1(log, 2, &[5, 0, 0]).successor();
        let of_3 = without_node_1(log, 3, &[0, 0, 0]).successor();
        assert!(of_2.is_some() != of_3.is_some(), "log {log}: {of_2:?}, {of_3:?}");

        // Node 2 has started while node 1 was down.
        let mut restarted = without_node_1(log, 2, &[5, 5, 5]);
        restarted.priorities = Priorities::from_iter([(node(2), 5), (node(3), 5)]);
        assert_eq!(restarted.successor(), None, "log {log}");
    }
}

/// Waits until all servers name these leaders, in the order of the logs.
async fn until_led_by(servers: &[Server], wanted: &[u64]) {
    let leaders = |server: &Server| {
        let status = server.status();
        let others = status.logs.iter().map(|log| log.leader);
        std::iter::once(status.leader).chain(others).flatten().collect::<Vec<u64>>()
    };
    let start = Instant::now();
    while servers.iter().any(|server| leaders(server) != wanted) {
        let all: Vec<_> = servers.iter().map(leaders).collect();
        assert!(start.elapsed() < Duration::from_secs(90), "{all:?} instead of {wanted:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_preferred_leader_returns_with_one_log_and_with_two() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(folder.path(), 7398);
    let mut servers = Vec::new();
    for (config, priority) in configs.iter_mut().zip([0, 1, 2]) {
        config.leader_priority = priority;
        servers.push(Server::start(config.clone()).await.unwrap());
    }
    until_led_by(&servers, &[3]).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    until_led_by(&servers, &[2]).await;
    servers.push(restart(&configs[2]).await);
    until_led_by(&servers, &[3]).await;

    let mut config = ClientConfig::new(configs.iter().map(|config| config.listen));
    config.tls_folder = Some(folder.path().join("tls/client"));
    config.deadline = Duration::from_secs(60);
    let client = Client::connect(config).await.unwrap();
    let wish =
        NewLogs { folder: "a/".to_owned(), count: 1, confirm: Some(2), ..Default::default() };
    while client.add_logs(&wish).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    client.close().await;
    until_led_by(&servers, &[3, 3]).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    until_led_by(&servers, &[2, 2]).await;
    servers.push(restart(&configs[2]).await);
    until_led_by(&servers, &[3, 3]).await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
}
