//! A survivor forms a new cluster, to which a minority of the nodes comes late.

use cairnlog_engine::sim::PowerCut;
use cairnlog_protocol::node_id::NodeId;

use super::register::Register;
use super::{Event, Recovery, World};
use crate::sim::network::{Network, Weather};

/// Each step of a test takes far less simulated time.
const STEP_MS_MAX: u64 = 20_000;

/// Runs the clients and the nodes that are not `down`, until `is_done`. Returns false if that has
/// not happened within `limit_ms`.
fn run_until(
    world: &mut World,
    down: &[NodeId],
    limit_ms: u64,
    is_done: impl Fn(&World) -> bool,
) -> bool {
    let end_ms = world.now_ms + limit_ms;
    while !is_done(world) {
        if world.now_ms >= end_ms {
            return false;
        }
        let (key, event) = world.events.pop_first().expect("running nodes have timers");
        world.now_ms = key.time_ms;
        match event {
            Event::Fault | Event::Heal | Event::CheckRecovery => {}
            Event::Start { node } if down.contains(&node) => {}
            event => world.handle(event).expect("no guarantee is violated"),
        }
    }
    true
}

/// The leader, if it has committed in its epoch with this many voters.
fn leader_of(world: &World, voters: usize) -> Option<NodeId> {
    let mut leaders = world.processes().filter(|(_, process)| process.progress().has_committed);
    let (id, process) = leaders.next()?;
    let node = process.node();
    let joined = node.members().filter(|member| node.settings.members.has_joined(*member));
    (joined.count() == voters).then_some(id)
}

/// A cluster with records loses all nodes but its leader, which continues. Returns that node.
fn lose_all_but_one(world: &mut World) -> NodeId {
    let nodes = world.machines.len();
    let has_records =
        |world: &World| world.checker.quorum_count() > 10 && leader_of(world, nodes).is_some();
    assert!(run_until(world, &[], STEP_MS_MAX, has_records));

    let survivor = leader_of(world, nodes).expect("a node leads");
    let replica = world.running(survivor).storage.replica();
    let kept_lsn = replica.commit_lsn().min(replica.log().durable_lsn());
    let disk = world.machines[&survivor].disk.after(PowerCut::KeepingAll);
    assert_eq!(world.continue_with(survivor, &disk, None), Ok(true));
    world.start_new_cluster(survivor, disk, kept_lsn).expect("it has the committed records");
    world.register = Some(Register::reliable());
    survivor
}

fn late_nodes_join(seed: u64, nodes: u64) {
    let mut world = World::new(seed, nodes).with_disaster(Recovery::ForcedPromotion);
    world.network = Network::new(Weather { delay_ms_min: 1, delay_ms_max: 1, loss_per_mille: 0 });
    world.register = Some(Register::reliable());
    world.has_lulls = false;
    // Simulated disks are slow, so a node catches up soon only with a light load.
    world.window_bytes = 128 << 10;
    world.append_interval_ms_max = 100;
    let survivor = lose_all_but_one(&mut world);

    let all = world.machines.len();
    let mut others = world.node_ids();
    others.retain(|id| *id != survivor);
    let (late, early) = others.split_at((all - 1) / 2);
    let has_majority = |world: &World| leader_of(world, all - late.len()).is_some();
    assert!(run_until(&mut world, late, STEP_MS_MAX, has_majority), "the majority does not vote");

    // Each of these nodes is needed for a commit, although the others are a majority of them.
    world.cut_power(early[0]);
    let down = [late, &early[..1]].concat();
    run_until(&mut world, &down, 100, |_| false);
    let commit_lsn = world.running(survivor).node().commit_lsn();
    let commits = |world: &World| world.running(survivor).node().commit_lsn() > commit_lsn;
    assert!(!run_until(&mut world, &down, 500, commits), "a minority has committed");

    world.events.retain(|_, event| !matches!(event, Event::Append));
    for node in down {
        world.schedule(world.now_ms, Event::Start { node });
    }
    let has_all = |world: &World| leader_of(world, all).is_some();
    assert!(run_until(&mut world, &[], STEP_MS_MAX, has_all), "a late node does not vote");

    world.cut_power(survivor);
    assert!(run_until(&mut world, &[survivor], STEP_MS_MAX, has_all), "no node takes over");
}

#[test]
fn a_majority_is_required_before_the_late_nodes_join() {
    late_nodes_join(1, 3);
    late_nodes_join(2, 5);
}
