//! Servers in one process with `quorum` coordination: the nodes keep the register themselves.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairnlog_client::wire::messages::{Request, Response};
use cairnlog_client::wire::request::Ack;
use cairnlog_protocol::members::MembershipChange;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_replication::{Coordination, Role, Server, ServerConfig};
use tokio::time::{sleep, timeout};

use crate::common::clocked::clocked_tests;
use crate::common::{
    append, append_somewhere, ask, connect, electing, leader, promote, read_all, settled_leader,
    some_leader, start_again, start_all, start_cluster, until,
};

clocked_tests!(
    nodes_elect_a_leader,
    clients_learn_of_each_new_leader,
    #[ignore = "slow"]
    a_wiped_node_votes_again,
    #[ignore = "slow"]
    members_are_added_and_removed,
    #[ignore = "slow"]
    a_lost_node_is_replaced,
    #[ignore = "slow"]
    a_manual_cluster_changes_to_quorum,
    a_lone_server_becomes_a_cluster,
    #[ignore = "slow"]
    restored_nodes_continue_together,
    #[ignore = "slow"]
    a_node_changes_its_address,
    #[ignore = "slow"]
    a_lost_copy_of_the_register_is_replaced,
    #[ignore = "slow"]
    an_isolated_voter_stops_campaigning,
);

fn configs(folder: &Path) -> Vec<ServerConfig> {
    electing(folder, 3)
}

async fn shut_down(servers: Vec<Server>) {
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// K1, K4: the nodes elect leaders without an operator.
async fn nodes_elect_a_leader() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path());
    let mut servers = start_cluster(&configs).await;
    let mut all = Vec::new();
    for round in 0..3 {
        let text = format!("round {round}");
        append_somewhere(folder.path(), &servers, &text).await;
        all.push(text);
        let gone = settled_leader(&servers).await;
        servers.remove(gone).shutdown().await.unwrap();
        let text = format!("without it in round {round}");
        append_somewhere(folder.path(), &servers, &text).await;
        all.push(text);
        servers.insert(gone, start_again(&configs[gone]).await);
        let end_lsn = all.len() as u64 + 1;
        until("the node has all records", || servers[gone].status().commit_lsn == end_lsn).await;
    }
    shut_down(servers).await;
    let servers = start_all(&configs).await;
    append_somewhere(folder.path(), &servers, "after all were away").await;
    all.push("after all were away".to_owned());
    for server in &servers {
        until("the node has all records", || server.status().commit_lsn == all.len() as u64 + 1)
            .await;
        assert_eq!(read_all(folder.path(), server).await, all);
    }
    shut_down(servers).await;
}

/// A client that watches a follower learns of each new leader.
async fn clients_learn_of_each_new_leader() {
    let folder = tempfile::tempdir().unwrap();
    let mut servers = start_cluster(&configs(folder.path())).await;
    let led = settled_leader(&servers).await;
    let watched = &servers[(led + 1) % 3];
    let status = servers[led].status();
    until("the follower knows the leader", || {
        let known = watched.status();
        known.epoch == status.epoch && known.leader == Some(status.node_id)
    })
    .await;
    let connection = connect(folder.path(), watched).await;
    let (mut sender, mut receiver) = connection.open().await.unwrap().split();
    sender.send(Request::WatchLeader.encode()).await.unwrap();
    let mut told = async || {
        let frame = timeout(Duration::from_secs(20), receiver.receive()).await;
        match Response::decode(&frame.unwrap().unwrap().unwrap().into()).unwrap() {
            Response::Leader { epoch, node, address } => (epoch.get(), node.get(), address),
            other => panic!("{other:?}"),
        }
    };
    let address = servers[led].local_addr().to_string();
    assert_eq!(told().await, (status.epoch, status.node_id, address));
    servers.remove(led).shutdown().await.unwrap();
    let (epoch, node, _) = told().await;
    assert!(epoch > status.epoch && node != status.node_id);
    shut_down(servers).await;
}

/// K5, Q1: a wiped node gets all records, counts again, votes again, and its cluster survives the
/// next loss.
async fn a_wiped_node_votes_again() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path());
    let mut servers = start_cluster(&configs).await;
    append_somewhere(folder.path(), &servers, "0").await;
    for round in 1..=2 {
        // In one of the rounds this is the leader.
        let wiped = (some_leader(&servers).await + round) % 3;
        servers.remove(wiped).shutdown().await.unwrap();
        std::fs::remove_dir_all(&configs[wiped].directory).unwrap();
        servers.insert(wiped, start_again(&configs[wiped]).await);
        until("it counts again", || {
            let status = servers[wiped].status();
            status.is_ready && status.role == Role::Follower
        })
        .await;
        append_somewhere(folder.path(), &servers, &round.to_string()).await;
    }
    // The wiped nodes are a quorum of the log and of the voters.
    let gone = some_leader(&servers).await;
    servers.remove(gone).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "3").await;
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder.path(), &servers[led]).await, ["0", "1", "2", "3"]);
    shut_down(servers).await;
}

fn adding(node: u64) -> MembershipChange {
    MembershipChange { node: NodeId::new(node).unwrap(), counts: true }
}

fn removing(node: u64) -> MembershipChange {
    MembershipChange { counts: false, ..adding(node) }
}

/// Asks the leader to change the members until it has done so.
async fn change(folder: &Path, servers: &[Server], wish: MembershipChange, members: &str) {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let led = leader(servers).map(|led| &servers[led]);
        let responses = match led {
            Some(led) => ask(folder, led, Request::ChangeMember(wish)).await,
            None => Vec::new(),
        };
        if matches!(&responses[..], [Response::Json(text)] if text.contains(members)) {
            return;
        }
        assert!(Instant::now() < deadline, "{wish:?}: {responses:?}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// K8: a fourth node joins that the others were not configured with. Another one is removed, and
/// the rest survive the next loss.
async fn members_are_added_and_removed() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 4);
    let mut before = configs[..3].to_vec();
    before.iter_mut().for_each(|config| config.peers.retain(|node, _| node.get() < 4));
    let mut servers = start_cluster(&before).await;
    append_somewhere(folder.path(), &servers, "0").await;
    servers.push(start_again(&configs[3]).await);
    until("it gets the records as a learner", || servers[3].status().commit_lsn == 2).await;
    assert_eq!(servers[3].status().role, Role::Learner);
    change(folder.path(), &servers, adding(4), "[1,2,3,4]").await;
    append_somewhere(folder.path(), &servers, "1").await;
    let goes = (some_leader(&servers).await + 1) % 3;
    let left: Vec<u64> = (1..=4).filter(|node| *node != goes as u64 + 1).collect();
    let members = format!("{left:?}").replace(' ', "");
    change(folder.path(), &servers, removing(goes as u64 + 1), &members).await;
    until("it gets the records as a learner", || servers[goes].status().role == Role::Learner)
        .await;
    // The removed node joins again with its old directory.
    change(folder.path(), &servers, adding(goes as u64 + 1), "[1,2,3,4]").await;
    until("it counts and votes", || {
        let status = servers[goes].status();
        status.is_ready && status.role != Role::Learner
    })
    .await;
    let goes = (some_leader(&servers).await + 1) % 3;
    let left: Vec<u64> = (1..=4).filter(|node| *node != goes as u64 + 1).collect();
    let members = format!("{left:?}").replace(' ', "");
    change(folder.path(), &servers, removing(goes as u64 + 1), &members).await;
    until("it gets the records as a learner", || servers[goes].status().role == Role::Learner)
        .await;
    servers.remove(goes).shutdown().await.unwrap();
    until("all nodes vote", || servers.iter().all(|server| server.status().is_ready)).await;
    let gone = some_leader(&servers).await;
    servers.remove(gone).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "2").await;
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder.path(), &servers[led]).await, ["0", "1", "2"]);
    // Two of three nodes are left, so no member can be removed.
    let wish = MembershipChange {
        node: NodeId::new(servers[1 - led].status().node_id).unwrap(),
        counts: false,
    };
    let refused = ask(folder.path(), &servers[led], Request::ChangeMember(wish)).await;
    assert!(
        matches!(&refused[..], [Response::Failed(failure)] if failure.text.contains("at least"))
    );
    shut_down(servers).await;
}

/// K8: the lost node is not configured any more, but remains a member until another node has
/// replaced it.
async fn a_lost_node_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 4);
    let naming = |index: usize, nodes: &[u64]| {
        let mut config = configs[index].clone();
        config.peers.retain(|node, _| nodes.contains(&node.get()));
        config
    };
    let servers = start_cluster(&[0, 1, 2].map(|index| naming(index, &[1, 2, 3]))).await;
    append_somewhere(folder.path(), &servers, "0").await;
    shut_down(servers).await;
    let mut servers = start_all(&[0, 1].map(|index| naming(index, &[1, 2]))).await;
    append_somewhere(folder.path(), &servers, "1").await;
    servers.push(start_again(&naming(3, &[1, 2, 4])).await);
    change(folder.path(), &servers, adding(4), "[1,2,3,4]").await;
    change(folder.path(), &servers, removing(3), "[1,2,4]").await;
    until("all nodes vote", || servers.iter().all(|server| server.status().is_ready)).await;
    let gone = some_leader(&servers).await;
    servers.remove(gone).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "2").await;
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder.path(), &servers[led]).await, ["0", "1", "2"]);
    shut_down(servers).await;
}

/// Q5 of `store`: two nodes used `manual` coordination, and one has had a new disk. Then they
/// change to `quorum`, with a third node.
async fn a_manual_cluster_changes_to_quorum() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path());
    let mut manual = configs[..2].to_vec();
    for config in &mut manual {
        config.coordination = Coordination::Manual;
        config.peers.retain(|node, _| node.get() < 3);
    }
    let mut servers = start_all(&manual).await;
    append_somewhere(folder.path(), &servers, "0").await;
    servers.remove(1).shutdown().await.unwrap();
    std::fs::remove_dir_all(&manual[1].directory).unwrap();
    servers.push(start_again(&manual[1]).await);
    until("both replicas count", || servers.iter().all(|server| server.status().is_ready)).await;
    shut_down(servers).await;
    let servers = start_all(&configs).await;
    promote(folder.path(), &servers, 0).await;
    change(folder.path(), &servers, adding(3), "[1,2,3]").await;
    append_somewhere(folder.path(), &servers, "1").await;
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder.path(), &servers[led]).await, ["0", "1"]);
    shut_down(servers).await;
}

/// The other nodes are not configured with the new address, but direct clients to it.
async fn a_node_changes_its_address() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 4);
    let moved_to = configs.pop().unwrap().listen;
    configs.iter_mut().for_each(|config| config.peers.retain(|node, _| node.get() < 4));
    let mut servers = start_cluster(&configs).await;
    append_somewhere(folder.path(), &servers, "0").await;
    let config = &mut configs[2];
    config.listen = moved_to;
    config.peers.insert(config.node, vec![moved_to.to_string()]);
    servers.remove(2).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "1").await;
    servers.push(start_again(config).await);
    until("the node has all records", || servers[2].status().commit_lsn == 3).await;
    until("it is ready", || servers[2].status().is_ready).await;
    promote(folder.path(), &servers, 2).await;
    until("the follower knows the leader", || servers[0].status().leader == Some(3)).await;
    let refused = ask(folder.path(), &servers[0], append(Ack::Quorum, "2")).await;
    let moved_to = moved_to.to_string();
    assert!(
        matches!(&refused[..], [Response::Failed(failure)] if failure.text.contains(&moved_to)),
        "{refused:?}"
    );
    shut_down(servers).await;
}

/// D9: promises are in the log's superblock, so a node may lose its copy of the register.
async fn a_lost_copy_of_the_register_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path());
    let mut servers = start_cluster(&configs).await;
    append_somewhere(folder.path(), &servers, "0").await;
    for (round, damage) in [remove, overwrite].into_iter().enumerate() {
        let hurt = (some_leader(&servers).await + 1) % 3;
        servers.remove(hurt).shutdown().await.unwrap();
        damage(&configs[hurt].directory.join("control"));
        servers.insert(hurt, start_again(&configs[hurt]).await);
        until("the node has all records", || servers[hurt].status().is_ready).await;
        // The node votes again: without its vote no other leader can be elected.
        let gone = some_leader(&servers).await;
        servers.remove(gone).shutdown().await.unwrap();
        append_somewhere(folder.path(), &servers, &(round + 1).to_string()).await;
        servers.insert(gone, start_again(&configs[gone]).await);
        until("it is back", || servers[gone].status().is_ready).await;
    }
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder.path(), &servers[led]).await, ["0", "1", "2"]);
    shut_down(servers).await;
}

fn remove(control: &Path) {
    std::fs::remove_dir_all(control).unwrap();
}

fn overwrite(control: &Path) {
    let seat = std::fs::read_dir(control).unwrap().next().unwrap().unwrap();
    let superblock = seat.path().join("log/superblock");
    let length = std::fs::metadata(&superblock).unwrap().len();
    std::fs::write(superblock, vec![7; usize::try_from(length).unwrap()]).unwrap();
}

/// E1 of `store::standing`: a node that is isolated for days would otherwise fill its disk with
/// votes.
async fn an_isolated_voter_stops_campaigning() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path());
    let mut servers = start_cluster(&configs).await;
    append_somewhere(folder.path(), &servers, "0").await;
    let others = servers.split_off(1);
    shut_down(others).await;
    let control = configs[0].directory.join("control");
    let read = |path: &PathBuf| std::fs::read(path).unwrap();
    let written = || -> Vec<Vec<u8>> { files_below(&control).iter().map(read).collect() };
    let mut before = written();
    let began = Instant::now();
    loop {
        sleep(Duration::from_secs(2)).await;
        let now = written();
        if now == before {
            break;
        }
        before = now;
        assert!(began.elapsed() < Duration::from_secs(60), "it still campaigns");
    }
    for config in &configs[1..] {
        servers.push(start_again(config).await);
    }
    append_somewhere(folder.path(), &servers, "1").await;
    shut_down(servers).await;
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { files.extend(files_below(&path)) } else { files.push(path) }
    }
    files.sort();
    files
}

/// A server was tried alone, and is started again with two others. One disk is no quorum of three.
async fn a_lone_server_becomes_a_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path());
    let mut alone = configs[0].clone();
    alone.peers = Default::default();
    alone.coordination = Coordination::Manual;
    let server = start_again(&alone).await;
    append_somewhere(folder.path(), std::slice::from_ref(&server), "alone").await;
    server.shutdown().await.unwrap();
    let mut servers = vec![start_again(&configs[0]).await];
    until("it leads", || servers[0].status().role == Role::Leader).await;
    until("it waits for the others", || servers[0].status().degraded).await;
    let because = servers[0].status().not_ready_because.unwrap();
    assert!(because.contains("nodes 2, 3"), "{because}");
    let responses = ask(folder.path(), &servers[0], append(Ack::Quorum, "waiting")).await;
    assert!(
        matches!(&responses[..], [Response::Appended { ack: Ack::Local, .. }]),
        "{responses:?}"
    );
    servers.extend(start_all(&configs[1..]).await);
    until("all are ready", || servers.iter().all(|server| server.status().is_ready)).await;
    until("all are members", || servers.iter().all(|server| server.status().members == [1, 2, 3]))
        .await;
    append_somewhere(folder.path(), &servers, "together").await;
    servers.remove(0).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "without the first").await;
    let all = ["alone", "waiting", "together", "without the first"];
    assert_eq!(read_all(folder.path(), &servers[some_leader(&servers).await]).await, all);
    shut_down(servers).await;
}

fn copy_all(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_all(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Fault K6: all nodes are restored, from copies of different moments. Each node knows that the
/// copies before its own have forgotten something.
async fn restored_nodes_continue_together() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path());
    let mut servers = start_cluster(&configs).await;
    let copy_of = |index: usize| folder.path().join(format!("copy-{index}"));
    for (index, config) in configs.iter().enumerate() {
        append_somewhere(folder.path(), &servers, &format!("{index}")).await;
        until("it has all records", || servers[index].status().end_lsn == index as u64 + 2).await;
        servers.remove(index).shutdown().await.unwrap();
        copy_all(&config.directory, &copy_of(index));
        servers.insert(index, start_again(config).await);
        until("all are ready", || servers.iter().all(|server| server.status().is_ready)).await;
    }
    shut_down(servers).await;
    for (index, config) in configs.iter().enumerate() {
        std::fs::remove_dir_all(&config.directory).unwrap();
        std::fs::rename(copy_of(index), &config.directory).unwrap();
    }
    let servers = start_all(&configs).await;
    append_somewhere(folder.path(), &servers, "restored").await;
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder.path(), &servers[led]).await, ["0", "1", "2", "restored"]);
    until("all are ready", || servers.iter().all(|server| server.status().is_ready)).await;
    shut_down(servers).await;
}
