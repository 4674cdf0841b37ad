//! Tests how often the event loop of an idle leader needs a timer.

use std::path::PathBuf;
use std::sync::mpsc::channel;

use cairnlog_engine::Config;
use cairnlog_engine::replica::{LeaderId, Replica, SegmentLengths};
use cairnlog_engine::sim::SimDisk;
use cairnlog_protocol::node::Settings;
use tokio::sync::mpsc::unbounded_channel;

use super::*;

const HEARTBEAT_MS: u64 = 40;

/// The loop of a single node that has become the leader at `now_ms`.
fn leader_since(now_ms: u64) -> NodeLoop {
    let config = Config::with_segment_bytes(64 << 10);
    let (replica, _) = Replica::open_on(Arc::new(SimDisk::new(1)), config).expect("a new log");
    let identity = replica.identity();
    let storage = Arc::new(Storage::new(replica));
    let node = NodeId::new(1).expect("not 0");
    let settings = Settings {
        node,
        leader: LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce },
        members: [(node, identity.incarnation)].into(),
        histories: BTreeMap::new(),
        window_bytes: 4096,
        heartbeat_interval_ms: HEARTBEAT_MS,
        lease_ms: 5 * HEARTBEAT_MS,
        partner: None,
        idle_heartbeat_interval_ms: 0,
        campaign_ms_max: 1000,
    };
    let setup = Setup {
        settings,
        storage: Arc::clone(&storage),
        directory: PathBuf::new(),
        configured: [node].into(),
        segment_lengths: SegmentLengths::constant(64 << 10),
        retain_for_followers_bytes: 0,
        out_of_service_ms: 1000,
        degrade_after_ms: None,
        round_trip_ms: 0,
        store: None,
        event_sink: Arc::new(EventSink::new(None)),
    };
    let (operations, requested_operations) = channel();
    let (lookups, _requested_lookups) = channel();
    let outputs = Outputs {
        operations,
        lookups,
        jobs: channel().0,
        events: unbounded_channel().0,
        register: None,
        random: Box::new(|| 0),
        notices: None,
    };

    let mut node_loop = NodeLoop::new(setup, outputs, now_ms);
    node_loop.node.campaign(now_ms);
    node_loop.advance(now_ms).expect("nothing fails");
    while let Ok(operation) = requested_operations.try_recv() {
        let event = Event::OperationEnded(storage.run(operation));
        node_loop.handle(now_ms, event).expect("nothing fails");
        node_loop.advance(now_ms).expect("nothing fails");
    }
    assert!(node_loop.node.leads());
    node_loop
}

/// The leaders of several logs wake together, whenever their epochs have started.
#[test]
fn an_idle_leader_wakes_only_at_multiples_of_the_heartbeat_interval() {
    for start_ms in [0, 7, 25] {
        let mut node_loop = leader_since(start_ms);
        for heartbeat in 1..=10 {
            let due_ms = node_loop.poll_timeout();
            assert_eq!(due_ms, heartbeat * HEARTBEAT_MS, "leader since {start_ms} ms");
            // A late timer does not delay the next heartbeat.
            node_loop.advance(due_ms + 1).expect("nothing fails");
        }
    }
}

#[test]
fn responses_to_heartbeats_start_no_timer() {
    let mut node_loop = leader_since(0);
    let peer = NodeId::new(2).expect("not 0");
    let message = Message::Heard { epoch: Epoch::new(1), sequence: 1 };
    node_loop.handle(1, Event::Message { peer, number: 1, message }).expect("nothing fails");
    node_loop.advance(1).expect("nothing fails");
    assert_eq!(node_loop.poll_timeout(), HEARTBEAT_MS);

    node_loop.handle(2, Event::LogChanged).expect("nothing fails");
    node_loop.advance(2).expect("nothing fails");
    assert!(node_loop.poll_timeout() < HEARTBEAT_MS, "a change of the log makes the status stale");
}
