//! Bounds the time of a failover in simulated time, which the load of the machine cannot change,
//! and checks that a planned change of leader loses no record.

use std::collections::BTreeMap;

use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::view::RoleKind;
use tokio::sync::oneshot;

use super::register::Register;
use super::{Event, LEASE_MS, NodeEvent, World};
use crate::sim::network::{Network, Weather};

const SEEDS: u64 = 21;
/// The first leader has settled by this time.
const SETTLED_MS: u64 = 5000;
const END_MS: u64 = 15_000;

/// Three nodes on a fast network, with a reliable register, and without clients or faults.
pub(super) fn calm_world(seed: u64) -> World {
    let mut world = World::new(seed, 3);
    world.network = Network::new(Weather { delay_ms_min: 1, delay_ms_max: 1, loss_per_mille: 0 });
    world.register = Some(Register::reliable());
    world.has_lulls = false;
    world.events.retain(|_, event| matches!(event, Event::Start { .. }));
    world
}

pub(super) fn step(world: &mut World) {
    let (key, event) = world.events.pop_first().expect("running nodes have timers");
    world.now_ms = key.time_ms;
    assert!(world.now_ms < END_MS, "no node leads");
    world.handle(event).expect("no guarantee is violated");
}

/// Runs until `earliest_ms`, and then until a leader has committed in its epoch.
pub(super) fn run_until_led(world: &mut World, earliest_ms: u64) -> NodeId {
    loop {
        step(world);
        if world.now_ms < earliest_ms {
            continue;
        }
        for (id, process) in world.processes() {
            if process.node().leads() && process.progress().has_committed {
                return id;
            }
        }
    }
}

/// The time from a power cut of the leader to the first commit of the next one.
fn failover_ms(seed: u64) -> u64 {
    let mut world = calm_world(seed);
    let leader = run_until_led(&mut world, SETTLED_MS + 7 * seed);
    let cut_ms = world.now_ms;
    world.cut_power(leader);
    // The node stays down.
    world.events.retain(|_, event| !matches!(event, Event::Start { .. }));
    run_until_led(&mut world, cut_ms);
    world.now_ms - cut_ms
}

/// The election timeout is a little longer than a lease. In some runs, two candidates compete, or
/// a read from a disk takes up to 400 ms.
#[test]
fn a_lost_leader_is_replaced_soon_after_its_lease() {
    let mut times_ms: Vec<u64> = (1..=SEEDS).map(failover_ms).collect();
    times_ms.sort_unstable();
    assert!(times_ms[times_ms.len() / 2] <= 2 * LEASE_MS, "{times_ms:?}");
    assert!(times_ms.iter().all(|time_ms| *time_ms <= 6 * LEASE_MS), "{times_ms:?}");
}

/// Starts a planned change from `leader` to `successor`.
type PlannedChange = fn(world: &mut World, leader: NodeId, successor: NodeId);

/// DRAIN-1, on nodes that are 30 ms apart while clients append at all levels: the next leader has
/// every record that was admitted below `quorum`, even before it campaigns.
fn check_planned_change(change: PlannedChange) {
    for seed in 1..=SEEDS {
        let mut world = calm_world(seed);
        let weather = Weather { delay_ms_min: 10, delay_ms_max: 20, loss_per_mille: 0 };
        world.network = Network::new(weather);
        run_until_led(&mut world, 1000);
        world.schedule(world.now_ms, Event::Append);
        let busy_ms = world.now_ms + 1000;
        let leader = run_until_led(&mut world, busy_ms);
        let successor = world.node_ids().into_iter().find(|id| *id != leader).unwrap();
        change(&mut world, leader, successor);

        let mut before_campaign = BTreeMap::new();
        let next_leader = loop {
            step(&mut world);
            for (id, process) in world.processes().filter(|(id, _)| *id != leader) {
                if process.node().role() == RoleKind::Follower {
                    before_campaign.insert(id, process.storage.replica().log().durable_lsn());
                }
            }
            let mut others = world.processes().filter(|(id, _)| *id != leader);
            if let Some((id, _)) = others.find(|(_, process)| process.node().leads()) {
                break id;
            }
        };
        let weak_lsn = world.running(leader).storage.weak_acks.end_lsn().unwrap();
        assert!(before_campaign[&next_leader] >= weak_lsn, "seed {seed}: {before_campaign:?}");
    }
}

#[test]
fn a_promotion_keeps_every_record() {
    check_planned_change(|world, _, successor| world.promote(successor).unwrap());
}

#[test]
fn an_offer_of_the_leadership_keeps_every_record() {
    check_planned_change(|world, leader, successor| {
        world.send_to_loop(leader, NodeEvent::OfferLeadership(successor)).unwrap();
    });
}

#[test]
fn a_shutdown_keeps_every_record() {
    check_planned_change(|world, leader, _| {
        world.send_to_loop(leader, NodeEvent::HandOver(oneshot::channel().0)).unwrap();
    });
}
