//! Tests the catch-up thread on a simulated disk.

use std::sync::mpsc::{self, Sender};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, LogPosition, Promise, Replica};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Lsn};
use cairnlog_protocol::members::Members;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::ClusterState;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;

struct Thread {
    storage: Arc<Storage>,
    requests: Sender<Lookup>,
    events: UnboundedReceiver<Event>,
}

/// A log of several segments that is read from disk, and the thread that reads it.
fn start_thread(disk: &SimDisk) -> Thread {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.feed_bytes_max = 1;
    let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    replica.promise(Promise { epoch: Epoch::new(1), leader }).expect("nothing fails");
    replica.lead().expect("it is promised").wait().expect("nothing fails");
    for _ in 0..200 {
        replica.log().append(&[7; 1000]).expect("it leads");
    }
    let storage = Arc::new(Storage::new(replica));
    let (requests, received) = mpsc::channel();
    let (sender, events) = unbounded_channel();
    let throttle = Arc::new(SharedThrottle::new(None));
    spawn_catch_up(Arc::clone(&storage), PathBuf::new(), throttle, received, sender)
        .expect("it starts");
    Thread { storage, requests, events }
}

/// Reads for a peer from a position. Returns the position after the part.
fn read(
    requests: &Sender<Lookup>,
    events: &mut UnboundedReceiver<Event>,
    peer: u64,
    from: LogPosition,
) -> LogPosition {
    let peer = NodeId::new(peer).expect("not 0");
    let asked = ReadRequest { peer, flow: 1, from, bytes_max: 10_000, commit_lsn: Lsn::FIRST };
    requests.send(Lookup::Read(asked)).expect("it listens");
    match events.blocking_recv() {
        Some(Event::SliceRead { slice: Some(slice), .. }) => slice.end,
        _ => panic!("it is there"),
    }
}

/// An open segment keeps its disk space even after it was trimmed.
#[test]
fn an_idle_thread_closes_its_segments() {
    let Thread { storage, requests, mut events } = start_thread(&SimDisk::new(1));
    let mut at = LogPosition::START;
    while at.segment < 2 {
        at = read(&requests, &mut events, 2, at);
    }
    let asked = Instant::now();
    read(&requests, &mut events, 3, LogPosition::START);
    let wait_for = |count| {
        // While the thread reads ahead in a segment, `segments_read` does not count it.
        while storage.readers().len() != count {
            assert!(
                asked.elapsed() < 6 * IDLE,
                "{} are open, not {count}",
                storage.readers().len()
            );
            std::thread::sleep(IDLE / 500);
        }
    };
    wait_for(2);
    wait_for(0);
    assert!(asked.elapsed() >= IDLE, "after {:?}", asked.elapsed());
    assert!(read(&requests, &mut events, 2, at).lsn > at.lsn, "it reads again");
    wait_for(1);
}

/// D5. If each write needs free space, a full disk refuses changes of the superblock.
#[test]
fn the_cluster_state_is_saved_when_there_is_space() {
    let disk = SimDisk::new(1);
    let Thread { storage: _storage, requests, mut events } = start_thread(&disk);
    disk.set_copy_on_write(true);
    disk.set_free_bytes(Some(0));
    requests.send(Lookup::SaveState(ClusterState::default())).expect("it listens");
    read(&requests, &mut events, 2, LogPosition::START);
    disk.set_free_bytes(None);
    assert!(matches!(events.blocking_recv(), Some(Event::OperationEnded(Ok(_)))));
}

/// The disk has space again before the first state is repeated.
#[test]
fn an_older_cluster_state_replaces_no_newer_one() {
    let disk = SimDisk::new(1);
    let Thread { storage, requests, mut events } = start_thread(&disk);
    let state = |since| {
        let members = Members { since: Epoch::new(since), ..[(NodeId::FIRST, 1)].into() };
        ClusterState { members, ..ClusterState::default() }
    };
    disk.set_copy_on_write(true);
    disk.set_free_bytes(Some(0));
    requests.send(Lookup::SaveState(state(1))).expect("it listens");
    read(&requests, &mut events, 2, LogPosition::START);
    disk.set_free_bytes(None);
    requests.send(Lookup::SaveState(state(2))).expect("it listens");
    assert!(matches!(events.blocking_recv(), Some(Event::OperationEnded(Ok(_)))));
    std::thread::sleep(DISK_FULL_RETRY_PAUSE + Duration::from_millis(200));
    assert_eq!(storage.cluster_state(), Some(state(2)));
}
