//! Elections with an external register that all servers reach.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_replication::{Coordination, Role, ServerConfig};
use cairnlog_server::coordination::{ConfigStore, MemoryStore};

use crate::common::clocked::{assert_in_time, clocked_tests};
use crate::common::{
    append_somewhere, cluster, during, leader, promote, read_all, read_at_least, settled_leader,
    some_leader, start_again, start_all, start_cluster, until,
};

clocked_tests!(
    #[ignore = "slow"]
    a_lost_leader_is_replaced,
    #[ignore = "slow"]
    without_the_register_no_other_node_leads,
    an_operator_changes_the_leader,
    a_leader_hands_over_before_it_stops,
);

/// Some tests need slow heartbeats: the machine may be busy, and an election would break them.
fn configs(folder: &Path, store: &Arc<MemoryStore>, heartbeat_ms: u64) -> Vec<ServerConfig> {
    let mut configs = cluster(folder, 3);
    for config in &mut configs {
        config.heartbeat_interval = Duration::from_millis(heartbeat_ms);
        config.coordination = Coordination::Register(Arc::clone(store) as Arc<dyn ConfigStore>);
    }
    configs
}

/// K1, without an operator.
async fn a_lost_leader_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(MemoryStore::default());
    let configs = configs(folder.path(), &store, 200);
    let mut servers = start_all(&configs).await;
    let mut all = Vec::new();
    for round in 0..4 {
        until("a node leads", || leader(&servers).is_some()).await;
        for number in 0..20 {
            let text = format!("record {number} of round {round}");
            append_somewhere(folder.path(), &servers, &text).await;
            all.push(text);
        }
        until("the register knows the leader", || {
            let held = store.held().register;
            held.is_active && Some(held.leader.node) == leader(&servers).map(|at| at as u64 + 1)
        })
        .await;
        let gone = some_leader(&servers).await;
        let epoch = servers[gone].status().epoch;
        servers.remove(gone).shutdown().await.unwrap();
        until("another node leads", || leader(&servers).is_some()).await;
        assert!(store.held().register.epoch.get() > epoch);
        let text = format!("without it in round {round}");
        append_somewhere(folder.path(), &servers, &text).await;
        all.push(text);
        let back = start_again(&configs[gone]).await;
        servers.insert(gone, back);
        let end_lsn = all.len() as u64 + 1;
        until("the node has all records", || servers[gone].status().commit_lsn == end_lsn).await;
        assert_eq!(servers[gone].status().role, Role::Follower);
        for server in &servers {
            until("all nodes know that the records are committed", || {
                server.status().commit_lsn == end_lsn
            })
            .await;
            assert_eq!(read_all(folder.path(), server).await, all);
        }
    }
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// Appends do not need the register. Without it the leader continues, but a lost leader is not
/// replaced.
async fn without_the_register_no_other_node_leads() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(MemoryStore::default());
    let mut servers = start_cluster(&configs(folder.path(), &store, 200)).await;
    let led = settled_leader(&servers).await;
    store.set_answers(false);
    let epoch = servers[led].status().epoch;
    for number in 0..50 {
        append_somewhere(folder.path(), &servers, &format!("record {number}")).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!((leader(&servers), servers[led].status().epoch), (Some(led), epoch));
    servers.remove(led).shutdown().await.unwrap();
    during(Duration::from_millis(2500), "no node leads", || leader(&servers).is_none()).await;
    store.set_answers(true);
    until("another node leads", || leader(&servers).is_some()).await;
    append_somewhere(folder.path(), &servers, "later").await;
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder.path(), &servers[led]).await.len(), 51);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// An operator can name the leader. A leader without followers steps down.
async fn an_operator_changes_the_leader() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(MemoryStore::default());
    let mut servers = start_cluster(&configs(folder.path(), &store, 200)).await;
    append_somewhere(folder.path(), &servers, "one").await;
    let wanted = (some_leader(&servers).await + 1) % 3;
    promote(folder.path(), &servers, wanted).await;
    append_somewhere(folder.path(), &servers, "two").await;
    assert_eq!(leader(&servers), Some(wanted));
    assert_eq!(store.held().register.leader.node, wanted as u64 + 1);
    let alone = servers.remove(wanted);
    for server in servers {
        server.shutdown().await.unwrap();
    }
    until("it steps down", || alone.status().role == Role::Follower).await;
    assert!(!alone.status().is_ready);
    assert_eq!(
        read_at_least(folder.path(), &alone, 1).await.first().map(String::as_str),
        Some("one")
    );
    alone.shutdown().await.unwrap();
}

/// The followers would miss this leader only after 5 s. Nodes that stop at the same time do not
/// wait for each other.
async fn a_leader_hands_over_before_it_stops() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(MemoryStore::default());
    let mut servers = start_cluster(&configs(folder.path(), &store, 1000)).await;
    append_somewhere(folder.path(), &servers, "one").await;
    let led = settled_leader(&servers).await;
    let started = Instant::now();
    servers.remove(led).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "two").await;
    let stopping: Vec<_> = servers.into_iter().map(|s| tokio::spawn(s.shutdown())).collect();
    for stopped in stopping {
        stopped.await.unwrap().unwrap();
    }
    assert_in_time("stopping all nodes", started.elapsed(), Duration::from_secs(3));
}
