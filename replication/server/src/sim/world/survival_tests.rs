//! Kills nodes at random moments at which the status says that one may fail, and compares the
//! outcome with the prediction (SURVIVAL-1).

use std::ops::RangeInclusive;

use cairnlog_client::status::report::Survival;
use cairnlog_protocol::node_id::NodeId;

use super::machine::LogSettings;
use super::register::Register;
use super::{Event, World};
use crate::sim::check::DiskState;
use crate::sim::network::{Network, Weather};
use crate::sim::random::Random;
use crate::survival::{Cluster, EpochStore, Records};

/// The first leader has settled by this time.
const SETTLED_MS: u64 = 2000;
/// No run takes this long, unless appends never resume.
const END_MS: u64 = 120_000;
/// A change of the reliable register takes two round trips.
const REGISTER_MS: u64 = 4;
const HEALTHY_PAUSE_MS_MAX: u64 = 2000;

/// A cluster with clients, delay and loss, and without other faults.
fn world(seed: u64, nodes: u64) -> World {
    let mut random = Random::new(seed);
    let log_settings = LogSettings { retain_bytes: None, ..LogSettings::pick(&mut random) };
    let delay_ms = random.pick(&[1, 15, 40]);
    let loss_per_mille = random.pick(&[0, 1, 10]);
    let mut world = World::with_settings(seed, nodes, log_settings, random);
    let weather = Weather { delay_ms_min: delay_ms, delay_ms_max: delay_ms + 2, loss_per_mille };
    world.network = Network::new(weather);
    world.register = Some(Register::reliable());
    world.has_lulls = false;
    world.degrade_after_ms = None;
    world.window_bytes = 128 << 10;
    world.append_interval_ms_max = 30;
    world.clients.keep_only_plain_appends();
    world.events.retain(|_, event| matches!(event, Event::Start { .. } | Event::Append));
    world
}

impl World {
    /// Runs until a leader that has committed in its epoch meets the condition. Returns it.
    fn run_until_leader(&mut self, condition: impl Fn(&World, NodeId) -> bool) -> NodeId {
        loop {
            let (key, event) = self.events.pop_first().expect("running nodes have timers");
            self.now_ms = key.time_ms;
            assert!(self.now_ms < END_MS, "SURVIVAL-1: appends do not resume");
            self.handle(event).expect("no guarantee is violated");
            for (id, process) in self.processes() {
                if process.node().has_committed() && condition(self, id) {
                    return id;
                }
            }
        }
    }

    /// The survival in the status of a leader. `None` until it has published that it leads.
    fn survival(&self, leader: NodeId) -> Option<Survival> {
        let status = self.running(leader).node_loop.status.lock();
        let store = EpochStore::External { latency_ms: REGISTER_MS };
        let cluster = Cluster { voters: status.voters.as_ref()?, store, witness: None, cuts: &[] };
        Some(cluster.survival(Records::default()))
    }

    /// Stops a node for good. Returns the time until a later record or epoch is committed.
    fn pause_after_killing_ms(&mut self, victim: NodeId, leader: NodeId) -> u64 {
        let killed_ms = self.now_ms;
        let end_lsn = self.running(leader).storage.replica().log().end_lsn();
        self.cut_power(victim);
        self.events.retain(|_, event| !matches!(event, Event::Start { .. }));
        self.run_until_leader(|world, id| {
            id != leader || world.running(id).node().commit_lsn() > end_lsn
        });
        self.now_ms - killed_ms
    }

    /// Ends the appends, and checks that the leader has every acknowledged record.
    fn check_no_record_is_lost(&mut self) {
        self.events.retain(|_, event| !matches!(event, Event::Append));
        let leader = self.run_until_leader(|world, id| {
            let process = world.running(id);
            let log = process.storage.replica().log();
            process.node().commit_lsn() == log.end_lsn() && log.durable_lsn() == log.end_lsn()
        });
        let storage = self.running(leader).storage.clone();
        let replica = storage.replica();
        let end_lsn = replica.log().end_lsn();
        self.checker.handle_commit(leader, replica, DiskState::Intact, end_lsn).unwrap();
        self.checker.check_final_log(leader, replica).unwrap();
        assert!(self.checker.quorum_count() > 0, "no record was acknowledged");
    }
}

/// Kills nodes for as long as the status allows it. Returns the pause after each.
fn pauses_ms(seed: u64) -> Vec<u64> {
    let nodes = [3, 3, 5, 3, 2][usize::try_from(seed % 5).unwrap()];
    let mut world = world(seed, nodes);
    let leader = world.run_until_leader(|world, _| world.now_ms >= SETTLED_MS);
    let mut is_healthy = seed.is_multiple_of(3);
    if !is_healthy {
        let mut followers = world.node_ids();
        followers.retain(|id| *id != leader);
        let slow = world.random.pick(&followers);
        let bytes_per_ms = 20 + world.random.below(40);
        world.network.narrow(slow, bytes_per_ms);
    }

    let mut pauses_ms = Vec::new();
    loop {
        let moment_ms = world.now_ms + 1000 + world.random.below(3000);
        let leader = world.run_until_leader(|world, id| {
            world.now_ms >= moment_ms && world.survival(id).is_some()
        });
        let survival = world.survival(leader).unwrap();
        if std::mem::take(&mut is_healthy) {
            let is_short = survival.pause_ms.is_some_and(|ms| ms < HEALTHY_PAUSE_MS_MAX);
            assert!(is_short && survival.warning.is_none(), "seed {seed}: {survival:?}");
        }
        if survival.spare_nodes == 0 {
            break;
        }

        let running: Vec<NodeId> = world.processes().map(|(id, _)| id).collect();
        let victim = world.random.pick(&running);
        let predicted_ms = survival.without[&victim.get()].expect("any node may fail");
        let pause_ms = world.pause_after_killing_ms(victim, leader);
        assert!(
            pause_ms <= 2 * predicted_ms + 1000,
            "SURVIVAL-1: seed {seed}: {pause_ms} ms without node {victim}, after {survival:?}"
        );
        pauses_ms.push(pause_ms);
    }
    world.check_no_record_is_lost();
    pauses_ms
}

fn check_seeds(seeds: RangeInclusive<u64>) {
    let pauses_ms: Vec<u64> = seeds.clone().flat_map(pauses_ms).collect();
    assert!(2 * pauses_ms.len() > seeds.count(), "few nodes were killed: {pauses_ms:?}");
    let has_long_pause = pauses_ms.iter().any(|ms| *ms > 2 * HEALTHY_PAUSE_MS_MAX);
    assert!(has_long_pause, "no quorum has needed a slow follower: {pauses_ms:?}");
}

#[test]
fn a_node_may_fail_when_the_status_says_so() {
    check_seeds(1..=10);
}

#[test]
#[ignore = "deep: kills nodes in 300 simulated clusters"]
fn predictions_hold_in_many_clusters() {
    check_seeds(11..=310);
}
