//! Two replicas, and a witness or an external register that decides which one continues when the
//! other is lost (K1).

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_client::wire::messages::{LogRead, Request, Response};
use cairnlog_client::wire::request::{Ack, Outcome, Visibility};
use cairnlog_engine::Lsn;
use cairnlog_replication::{Coordination, Role, Server, ServerConfig};
use cairnlog_server::coordination::{ConfigStore, MemoryStore, Register};

use crate::common::clocked::{assert_in_time, clocked_tests};
use crate::common::relay::{Weather, relay};
use crate::common::{
    append, append_somewhere, ask, ask_over, cluster, connect_at, during, leader, node, read_all,
    some_leader, start_again, start_all, until,
};

clocked_tests!(
    #[ignore = "slow"]
    one_replica_continues_with_a_witness,
    #[ignore = "slow"]
    one_replica_continues_with_an_external_register,
    #[ignore = "slow"]
    the_leader_restores_a_lost_register,
    a_witness_may_be_wiped,
    #[ignore = "slow"]
    an_outdated_replica_does_not_lead,
    #[ignore = "slow"]
    a_witness_of_an_older_cluster_starts_over,
    a_new_leader_reports_no_record_as_missing,
    a_replica_that_shuts_down_does_not_continue_alone,
);

/// Slow heartbeats, because the machine may be busy.
fn configs(folder: &Path, nodes: u64, coordination: &Coordination) -> Vec<ServerConfig> {
    let mut configs = cluster(folder, nodes);
    for config in &mut configs {
        config.heartbeat_interval = Duration::from_millis(80);
        config.coordination = coordination.clone();
        config.witness = (nodes == 3).then(|| node(3));
    }
    configs
}

async fn until_both_count(servers: &[Server]) {
    until("both replicas count", || {
        let leader = leader(servers).map(|led| servers[led].status());
        leader.is_some_and(|leader| !leader.degraded && leader.followers.len() == 1)
            && servers.iter().all(|server| server.status().is_ready)
    })
    .await;
}

/// Checks the records on the leader and stops all servers.
async fn end_with(folder: &Path, servers: Vec<Server>, records: &[&str]) {
    until("a node leads", || leader(&servers).is_some()).await;
    let led = some_leader(&servers).await;
    assert_eq!(read_all(folder, &servers[led]).await, records);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// Three times the leader shuts down, the other replica continues alone, and the first one returns.
async fn lose_leaders(folder: &Path, configs: &[ServerConfig]) {
    let mut servers = start_all(configs).await;
    let mut all = Vec::new();
    for round in 0..3 {
        until_both_count(&servers).await;
        let mut append = async |servers: &[Server], text: String| {
            append_somewhere(folder, servers, &text).await;
            all.push(text);
        };
        append(&servers, format!("round {round}")).await;
        let failover_ms = || servers[leader(&servers)?].status().failover_ms;
        until("the leader reports `failover_ms`", || failover_ms().is_some()).await;
        let gone = some_leader(&servers).await;
        servers.remove(gone).shutdown().await.unwrap();
        append(&servers, format!("without it in round {round}")).await;
        let alone = servers[some_leader(&servers).await].status();
        assert!(alone.degraded && alone.degraded_because.unwrap().contains("this node only"));
        assert_eq!(alone.failover_ms, None, "there is no other replica");
        servers.insert(gone, start_again(&configs[gone]).await);
    }
    until_both_count(&servers).await;
    for server in &servers[..2] {
        until("the replica has all records", || server.status().commit_lsn == all.len() as u64 + 1)
            .await;
        assert_eq!(read_all(folder, server).await, all);
    }
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

async fn one_replica_continues_with_a_witness() {
    let folder = tempfile::tempdir().unwrap();
    lose_leaders(folder.path(), &configs(folder.path(), 3, &Coordination::Quorum)).await;
}

async fn one_replica_continues_with_an_external_register() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(MemoryStore::default()) as Arc<dyn ConfigStore>;
    lose_leaders(folder.path(), &configs(folder.path(), 2, &Coordination::Register(store))).await;
}

/// The register loses its content. The leader writes it again, and one replica can still continue
/// alone.
async fn the_leader_restores_a_lost_register() {
    let folder = tempfile::tempdir().unwrap();
    let store = Arc::new(MemoryStore::default());
    let coordination = Coordination::Register(store.clone() as Arc<dyn ConfigStore>);
    let mut servers = start_all(&configs(folder.path(), 2, &coordination)).await;
    until_both_count(&servers).await;
    append_somewhere(folder.path(), &servers, "0").await;
    until("its epoch is active", || store.held().register.is_active).await;
    store.compare_and_set(store.held().version, Register::default()).await.unwrap();
    assert_eq!(store.held().register, Register::default());
    until("the register knows the leader again", || store.held().register.is_active).await;
    servers.remove(some_leader(&servers).await).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "1").await;
    end_with(folder.path(), servers, &["0", "1"]).await;
}

/// A witness knows the leader, and may lose its directory.
async fn a_witness_may_be_wiped() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 3, &Coordination::Quorum);
    let mut servers = start_all(&configs).await;
    until_both_count(&servers).await;
    append_somewhere(folder.path(), &servers, "0").await;
    let led = some_leader(&servers).await as u64 + 1;
    until("the witness knows the leader", || servers[2].status().leader == Some(led)).await;
    assert_eq!(servers[2].status().role, Role::Witness);
    servers.remove(2).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "1").await;
    std::fs::remove_dir_all(&configs[2].directory).unwrap();
    servers.push(start_again(&configs[2]).await);
    until_both_count(&servers).await;
    servers.remove(some_leader(&servers).await).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "2").await;
    end_with(folder.path(), servers, &["0", "1", "2"]).await;
}

/// A replica continued alone. The other one must not lead without the records of that time.
async fn an_outdated_replica_does_not_lead() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 3, &Coordination::Quorum);
    let mut servers = start_all(&configs).await;
    until_both_count(&servers).await;
    append_somewhere(folder.path(), &servers, "0").await;
    let left_out = some_leader(&servers).await;
    let alone = 1 - left_out;
    servers.remove(left_out).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "1").await;
    servers.remove(0).shutdown().await.unwrap();
    servers.insert(0, start_again(&configs[left_out]).await);
    let lacks = "it lacks a record that the other replica acknowledged";
    let stays_behind = || servers[0].status().role != Role::Leader;
    until("it learns from the register that it was left out", || {
        assert!(stays_behind(), "{lacks}");
        servers[0].status().not_ready_because.is_some_and(|why| why.contains("continued alone"))
    })
    .await;
    during(Duration::from_secs(4), lacks, stays_behind).await;
    servers.push(start_again(&configs[alone]).await);
    append_somewhere(folder.path(), &servers, "2").await;
    end_with(folder.path(), servers, &["0", "1", "2"]).await;
}

/// Q3: both replicas are wiped, but the witness still has votes of the old cluster, and leads the
/// voters.
async fn a_witness_of_an_older_cluster_starts_over() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 3, &Coordination::Quorum);
    let mut servers = start_all(&configs).await;
    until_both_count(&servers).await;
    servers.remove(some_leader(&servers).await).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "before").await;
    // The leader of the log makes another node lead the voters, if there is one.
    tokio::time::sleep(Duration::from_secs(3)).await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
    for config in &configs[..2] {
        std::fs::remove_dir_all(&config.directory).unwrap();
    }
    servers = start_all(&configs).await;
    until_both_count(&servers).await;
    append_somewhere(folder.path(), &servers, "0").await;
    servers.remove(some_leader(&servers).await).shutdown().await.unwrap();
    append_somewhere(folder.path(), &servers, "1").await;
    end_with(folder.path(), servers, &["0", "1"]).await;
}

/// A new leader does not know yet which records are committed. Until it does, it must not report a
/// record as missing.
async fn a_new_leader_reports_no_record_as_missing() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Arc::new(MemoryStore::default()) as Arc<dyn ConfigStore>;
    let configs = configs(folder, 2, &Coordination::Register(store));
    let mut servers = start_all(&configs).await;
    until_both_count(&servers).await;
    let both_counted = Instant::now();
    let led = some_leader(&servers).await;
    let records = ["0", "1", "2"].map(|text| text.as_bytes().to_vec()).to_vec();
    let append = Request::Append { ack: Ack::Quorum, expected_lsn: None, sequence: None, records };
    let appended = ask(folder, &servers[led], append).await;
    let [Response::Appended { replicas, .. }] = &appended[..] else { panic!("{appended:?}") };
    // A leader continues alone if the other replica is silent for 15 heartbeat intervals.
    assert_in_time("the append", both_counted.elapsed(), 15 * configs[0].heartbeat_interval);
    assert_eq!(replicas.len(), 2, "{appended:?}");
    let gone = servers.remove(led);
    let ending = tokio::spawn(async move { gone.shutdown().await });
    let from = Some(Lsn::new(3));
    let visibility = Visibility::Committed;
    let read = Request::Read(LogRead {
        from,
        to: None,
        count: None,
        min_lsn: None,
        visibility,
        follows: false,
    });
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let responses = ask(folder, &servers[0], read.clone()).await;
        match responses.first() {
            Some(Response::Records(_)) => break,
            Some(Response::Failed(failure)) if failure.outcome != Outcome::Final => {
                assert!(Instant::now() < deadline, "{failure:?}");
            }
            response => panic!("{response:?}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    ending.await.unwrap().unwrap();
    end_with(folder, servers, &["0", "1", "2"]).await;
}

/// A leader that shuts down must not continue alone while it waits for distant clients.
async fn a_replica_that_shuts_down_does_not_continue_alone() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let store = Arc::new(MemoryStore::default()) as Arc<dyn ConfigStore>;
    let mut configs = configs(folder, 2, &Coordination::Register(store));
    // The default, so that the shutdown lasts long enough for the leader to miss its follower.
    configs.iter_mut().for_each(|config| config.heartbeat_interval = Duration::from_millis(40));
    let mut servers = start_all(&configs).await;
    until_both_count(&servers).await;
    let led = some_leader(&servers).await;
    let far = Weather { lost_per_mille: 0, delay_ms: 150..151 };
    let client = connect_at(folder, relay(servers[led].local_addr(), far).await).await;
    let appended = ask_over(&client, append(Ack::Quorum, "0")).await;
    assert!(matches!(&appended[..], [Response::Appended { .. }]), "{appended:?}");
    servers.remove(led).shutdown().await.unwrap();
    append_somewhere(folder, &servers, "1").await;
    end_with(folder, servers, &["0", "1"]).await;
}
