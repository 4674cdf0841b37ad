//! Bounds how long a stalled follower delays a commit, in simulated time.

use cairnlog_client::wire::frame::{LENGTH_BYTES, decode};
use cairnlog_client::wire::request::Ack;
use cairnlog_engine::Lsn;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::pacing::LATE_MS;

use super::failover_tests::{calm_world, run_until_led, step};
use super::request::{Change, Request};
use super::{Event, World};

const SEEDS: u64 = 20;
/// Two jobs of a healthy disk, the delay of the result, and the way back to the leader.
const STORE_MS_MAX: u64 = 20;

/// Returns the end of the leader's log.
fn append(world: &mut World, leader: NodeId) -> Lsn {
    let change = Change::Log { expected_lsn: None };
    let records = vec![world.clients.short_record(change, &mut world.random)];
    let request = Request { records, ..Request::without_records(Ack::Quorum, change) };
    world.open_lane(leader, vec![request]).unwrap();
    world.running(leader).storage.replica().log().end_lsn()
}

/// The follower to which the next event delivers the log up to `lsn`.
fn next_receiver(world: &World, lsn: Lsn) -> Option<NodeId> {
    let Event::Deliver { to, frame, .. } = world.events.values().next()? else { return None };
    match decode(&frame[LENGTH_BYTES..]).unwrap() {
        Message::Batches { end, .. } if end.lsn >= lsn => Some(*to),
        _ => None,
    }
}

fn run_until_received(world: &mut World, lsn: Lsn) -> NodeId {
    loop {
        let receiver = next_receiver(world, lsn);
        step(world);
        if let Some(receiver) = receiver {
            return receiver;
        }
    }
}

/// Stalls the disk of a follower, and makes two close appends. Returns for how long the second one
/// was held back from the other follower.
fn held_ms(seed: u64, stalled_index: usize) -> u64 {
    let mut world = calm_world(seed);
    let leader = run_until_led(&mut world, 1000);
    append(&mut world, leader);
    let settled_ms = world.now_ms + 500;
    assert_eq!(run_until_led(&mut world, settled_ms), leader);
    let mut followers = world.node_ids();
    followers.retain(|id| *id != leader);
    let stalled = followers[stalled_index];
    world.running_mut(stalled).disk_free_ms = settled_ms + 5000;

    let first_lsn = append(&mut world, leader);
    run_until_received(&mut world, first_lsn);
    let lsn = append(&mut world, leader);
    assert!(lsn > first_lsn);
    let mut receiver = run_until_received(&mut world, lsn);
    let sent_ms = world.now_ms;
    while receiver == stalled {
        receiver = run_until_received(&mut world, lsn);
    }
    let held_ms = world.now_ms - sent_ms;

    while world.running(leader).progress().commit_lsn < lsn {
        step(&mut world);
    }
    assert!(world.now_ms - sent_ms <= LATE_MS + STORE_MS_MAX, "seed {seed}");
    held_ms
}

/// PACING-1. In some runs the stalled follower is the spare one, or the appends are not close.
#[test]
fn a_stalled_follower_delays_a_commit_only_briefly() {
    let mut times_ms = Vec::new();
    for seed in 1..=SEEDS {
        times_ms.extend([held_ms(seed, 0), held_ms(seed, 1)]);
    }
    assert_eq!(times_ms.iter().max(), Some(&LATE_MS), "{times_ms:?}");
}
