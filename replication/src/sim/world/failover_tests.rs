//! Bounds the time of a failover in simulated time, which the load of the machine cannot change.

use super::register::Register;
use super::{Event, LEASE_MS, World};
use crate::protocol::node_id::NodeId;
use crate::sim::network::{Network, Weather};

const SEEDS: u64 = 21;
/// The first leader has settled by this time.
const SETTLED_MS: u64 = 5000;
const END_MS: u64 = 15_000;

/// Three nodes on a fast network, with a reliable register, and without clients or faults.
fn calm_world(seed: u64) -> World {
    let mut world = World::new(seed, 3);
    world.network = Network::new(Weather { delay_ms_min: 1, delay_ms_max: 1, loss_per_mille: 0 });
    world.register = Some(Register::reliable());
    world.has_lulls = false;
    world.events.retain(|_, event| matches!(event, Event::Start { .. }));
    world
}

/// Runs until `earliest_ms`, and then until a leader has committed in its epoch.
fn run_until_led(world: &mut World, earliest_ms: u64) -> NodeId {
    loop {
        let (key, event) = world.events.pop_first().expect("running nodes have timers");
        world.now_ms = key.time_ms;
        assert!(world.now_ms < END_MS, "no node leads");
        world.handle(event).expect("no guarantee is violated");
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
