//! Tests the voter of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Mutex;

use cairnlog_protocol::members::Sets;
use openraft::Vote;
use openraft::raft::VoteRequest;

use super::maintenance::{MAINTENANCE_INTERVAL, READ_FAILURES_MAX, REOPEN_PAUSE};
use super::*;
use crate::coordination::quorum::voter_files::open;

fn voter_config(folder: PathBuf) -> VoterConfig {
    let node = NodeId::FIRST;
    let round_trip = Duration::ZERO;
    VoterConfig { node, incarnation: 5, nodes: [node].into(), witness: None, round_trip, folder }
}

#[tokio::test]
async fn a_voter_ignores_requests_to_others() {
    let scratch = tempfile::tempdir().unwrap();
    let voter_config = voter_config(scratch.path().join("control"));
    let store = QuorumStore::start(voter_config, Exchange::new(|_, _| false));
    let mut opened = store.shared.voter.subscribe();
    assert!(opened.wait_for(Option::is_some).await.is_ok());
    let second = NodeId::new(2).unwrap();
    let ask = |voter_id| {
        let rpc = VoteRequest::new(Vote::new(1, 7), None);
        store.shared.handle_request(second, VoterRequest::Vote(voter_id, rpc))
    };
    assert!(matches!(ask(6).await, VoterResponse::NotNow), "this is another voter");
    let VoterResponse::Vote(Ok(response)) = ask(5).await else { panic!("it has a vote") };
    assert!(response.vote_granted);
    store.close().await;
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_voter_is_retried() {
    let scratch = tempfile::tempdir().unwrap();
    let folder = scratch.path().join("control");
    let second = NodeId::new(2).unwrap();
    let nodes = [NodeId::FIRST, second].into();
    let voter_config = VoterConfig { nodes, witness: Some(second), ..voter_config(folder.clone()) };
    drop(open(&voter_config).unwrap());
    // This file cannot be read, even by root.
    let snapshot = folder.join("seat-0000000000000005/register.json");
    std::os::unix::fs::symlink("/proc/self/mem", &snapshot).unwrap();
    let store = QuorumStore::start(voter_config, Exchange::new(|_, _| false));
    sleep((READ_FAILURES_MAX + 5) * REOPEN_PAUSE).await;
    assert!(store.shared.voter.borrow().is_none());
    std::fs::remove_file(snapshot).unwrap();
    let mut opened = store.shared.voter.subscribe();
    let voter = opened.wait_for(Option::is_some).await.unwrap().clone();
    assert_eq!(voter.unwrap().voter_id, 5, "no other node could accept a new voter");
    store.close().await;
}

/// Connects voters in one process. Messages between the nodes in `cut` are lost.
#[derive(Default)]
struct Links {
    stores: Mutex<BTreeMap<NodeId, Arc<QuorumStore>>>,
    cut: Mutex<BTreeSet<NodeId>>,
    /// How long each message takes.
    delay: Mutex<Duration>,
}

impl Links {
    fn send(&self, from: NodeId, to: NodeId, message: Message) -> bool {
        let is_cut = self.cut.lock().unwrap().is_superset(&[from, to].into());
        let store = self.stores.lock().unwrap().get(&to).cloned().filter(|_| !is_cut);
        let Some(store) = store else { return false };
        let delay = *self.delay.lock().unwrap();
        if delay.is_zero() {
            store.handle_message(from, message);
        } else {
            tokio::spawn(async move {
                sleep(delay).await;
                store.handle_message(from, message);
            });
        }
        true
    }
}

/// Voters that run in one process.
struct Started {
    links: Arc<Links>,
    members: Members,
    stores: BTreeMap<NodeId, Arc<QuorumStore>>,
}

/// Starts three voters, each in its own folder of `scratch`.
fn start_three(scratch: &tempfile::TempDir) -> Started {
    start_some(scratch, 3)
}

/// Starts the first `count` of three voters.
fn start_some(scratch: &tempfile::TempDir, count: usize) -> Started {
    let nodes = [1, 2, 3].map(|number| NodeId::new(number).unwrap());
    let members: Members = nodes.iter().map(|node| (*node, u128::from(node.get()))).collect();
    let links = Arc::new(Links::default());
    for node in nodes.into_iter().take(count) {
        let incarnation = members.directories[&node];
        let folder = scratch.path().join(node.to_string());
        let voter_config =
            VoterConfig { node, incarnation, nodes: nodes.into(), ..voter_config(folder) };
        let sending = Arc::clone(&links);
        let exchange = Exchange::new(move |to, message| sending.send(node, to, message));
        let store = Arc::new(QuorumStore::start(voter_config, exchange));
        store.note_members(&members);
        links.stores.lock().unwrap().insert(node, store);
    }
    let stores = links.stores.lock().unwrap().clone();
    Started { links, members, stores }
}

/// CANDIDACY-1: one voter cannot reach the leader, but the third can, and votes for no other.
#[tokio::test]
async fn a_voter_behind_a_cut_link_stops_campaigning() {
    let scratch = tempfile::tempdir().unwrap();
    let Started { links, members, stores } = start_three(&scratch);
    let nodes: Vec<NodeId> = members.directories.keys().copied().collect();
    let stops = async {
        loop {
            sleep(MAINTENANCE_INTERVAL).await;
            // Look up the leader each time, because it may change on a busy machine.
            let Some(leader) = nodes.iter().copied().find(|node| stores[node].is_kept_here())
            else {
                continue;
            };
            let other = nodes.iter().copied().find(|node| *node != leader).unwrap();
            let before = std::mem::replace(&mut *links.cut.lock().unwrap(), [leader, other].into());
            let shared = &stores[&other].shared;
            let has_leader = shared.voter.borrow().as_ref().is_none_or(Voter::has_leader);
            let is_cut = before == [leader, other].into();
            if is_cut && !has_leader && !shared.may_be_elected(&members).await {
                break;
            }
        }
    };
    timeout(Duration::from_secs(60), stops).await.unwrap();
    for store in stores.values() {
        store.close().await;
    }
}

/// VOTER-TIMING-1: each response takes four heartbeat intervals.
#[tokio::test]
async fn slow_voters_back_off_and_return() {
    let scratch = tempfile::tempdir().unwrap();
    let Started { links, members, stores } = start_three(&scratch);
    *links.delay.lock().unwrap() = Duration::from_millis(300);
    let register = Register { sets: Sets { members, ..Sets::default() }, ..Register::default() };
    let first = &stores[&NodeId::FIRST];
    let changed =
        timeout(Duration::from_secs(90), first.compare_and_set(0, register.clone())).await;
    changed.expect("the slow voters elect a leader").unwrap();

    *links.delay.lock().unwrap() = Duration::ZERO;
    let configured_ms = first.shared.voter_config.heartbeat_ms();
    let returned = async {
        for store in stores.values() {
            let is_fast = |voter: &Option<Voter>| {
                voter.as_ref().is_some_and(|voter| voter.heartbeat_ms() == configured_ms)
            };
            store.shared.voter.subscribe().wait_for(is_fast).await.unwrap();
        }
        first.read().await.unwrap().register
    };
    // Skips the time in which the delays are remembered.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(30)).await;
    tokio::time::resume();
    let kept = timeout(Duration::from_secs(240), returned).await;
    assert_eq!(kept.expect("the voters return to their configured timeouts"), register);
    for store in stores.values() {
        store.close().await;
    }
}

/// VOTER-TIMING-2.
#[tokio::test]
async fn a_long_delay_does_not_cause_longer_elections() {
    let scratch = tempfile::tempdir().unwrap();
    let Started { links, stores, .. } = start_three(&scratch);
    *links.delay.lock().unwrap() = Duration::from_secs(1);
    let mut opened = stores[&NodeId::FIRST].shared.voter.subscribe();
    let is_slow =
        |voter: &Option<Voter>| voter.as_ref().is_some_and(|voter| voter.heartbeat_ms() >= 2000);
    let slow = timeout(Duration::from_secs(90), opened.wait_for(is_slow)).await;
    let config = Arc::clone(slow.unwrap().unwrap().as_ref().unwrap().raft.config());
    // A follower waits for the lease and its election timeout, and notices that at its next tick.
    let leaderless_ms = 2 * config.election_timeout_max + config.heartbeat_interval * 3 / 2;
    assert!(leaderless_ms <= 11_000, "{config:?}");
    for store in stores.values() {
        store.close().await;
    }
}

/// QUORUM-STORE-6: the new voter has another number, so that it cannot vote a second time for the
/// old one.
#[tokio::test]
async fn a_voter_without_its_folder_is_replaced() {
    let scratch = tempfile::tempdir().unwrap();
    let Started { links: _links, members, stores } = start_three(&scratch);
    let all_settled = async || {
        while !stores.values().all(|store| store.is_settled()) {
            sleep(MAINTENANCE_INTERVAL).await;
        }
    };
    let replaced = async {
        all_settled().await;
        // Without members in the register, no new voter may join.
        let sets = Sets { members: members.clone(), ..Sets::default() };
        let register = Register { sets, ..Register::default() };
        stores[&NodeId::FIRST].compare_and_set(0, register).await.unwrap();
        std::fs::remove_dir_all(scratch.path().join("2")).unwrap();
        let store = &stores[&NodeId::new(2).unwrap()];
        let mut voter = store.shared.voter.subscribe();
        let is_new =
            |voter: &Option<Voter>| voter.as_ref().is_some_and(|voter| voter.voter_id != 2);
        voter.wait_for(is_new).await.unwrap();
        all_settled().await;
    };
    timeout(Duration::from_secs(60), replaced).await.unwrap();
    for store in stores.values() {
        store.close().await;
    }
}

/// QUORUM-STORE-7: voters 1 and 2 are restored from older copies, and elect a leader that never had
/// what voter 3 has committed.
#[tokio::test]
async fn a_voter_with_an_abandoned_history_is_replaced() {
    let scratch = tempfile::tempdir().unwrap();
    let folder = |name: &str| scratch.path().join(name);
    let third = NodeId::new(3).unwrap();
    let close = async |stores: BTreeMap<NodeId, Arc<QuorumStore>>| {
        for store in stores.values() {
            store.close().await;
        }
    };
    let replaced = async {
        let Started { links: _links, members, stores } = start_three(&scratch);
        let sets = Sets { members, ..Sets::default() };
        let register = Register { sets, ..Register::default() };
        stores[&NodeId::FIRST].compare_and_set(0, register.clone()).await.unwrap();
        close(stores).await;
        for name in ["1", "2"] {
            copy_folder(&folder(name), &folder(&format!("copy-{name}")));
        }
        let Started { links: _links, stores, .. } = start_three(&scratch);
        for version in 1..9 {
            stores[&third].compare_and_set(version, register.clone()).await.unwrap();
        }
        let term = |store: &QuorumStore| {
            let voter = store.shared.voter.borrow();
            voter.as_ref().map_or(0, |voter| voter.raft.metrics().borrow().current_term)
        };
        while stores[&third]
            .shared
            .voter
            .borrow()
            .as_ref()
            .unwrap()
            .machine
            .register_value()
            .version
            < 9
        {
            sleep(RETRY_INTERVAL).await;
        }
        let last_term = term(&stores[&third]);
        close(stores).await;
        for name in ["1", "2"] {
            std::fs::remove_dir_all(folder(name)).unwrap();
            std::fs::rename(folder(&format!("copy-{name}")), folder(name)).unwrap();
        }
        // Each start elects a leader.
        let mut newest = 0;
        while newest <= last_term {
            let Started { links: _links, stores, .. } = start_some(&scratch, 2);
            stores[&NodeId::FIRST].read().await.unwrap();
            newest = term(&stores[&NodeId::FIRST]);
            close(stores).await;
        }
        let Started { links: _links, stores, .. } = start_some(&scratch, 2);
        stores[&NodeId::FIRST].read().await.unwrap();
        close(stores).await;
        let Started { links: _links, stores, .. } = start_three(&scratch);
        let is_new =
            |voter: &Option<Voter>| voter.as_ref().is_some_and(|voter| voter.voter_id != 3);
        stores[&third].shared.voter.subscribe().wait_for(is_new).await.unwrap();
        while !stores.values().all(|store| store.is_settled()) {
            sleep(MAINTENANCE_INTERVAL).await;
        }
        close(stores).await;
    };
    timeout(Duration::from_secs(60), replaced).await.unwrap();
}

fn copy_folder(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            copy_folder(&entry.path(), &to.join(entry.file_name()));
        } else {
            std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}
