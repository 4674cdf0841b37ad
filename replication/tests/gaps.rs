//! Nodes that catch up with a leader whose log is compacted.

use std::path::Path;
use std::time::Duration;

use cairnlog_datadir::lineage::go_on_alone;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::{Config, Lsn};
use cairnlog_replication::frontend::{ReadCursor, StreamUse};
use cairnlog_replication::{
    Ack, Client, ClientConfig, Role, Server, ServerConfig, StreamAppend, StreamSettings,
};

use crate::common::clocked::clocked_tests;
use crate::common::{electing, promote, start_again, start_cluster, until};

clocked_tests!(
    a_wiped_node_catches_up_through_gaps_and_leads,
    #[ignore = "slow"]
    a_log_that_ends_inside_a_gap_catches_up_and_leads,
    #[ignore = "slow"]
    a_forced_promotion_goes_back_to_before_the_catch_up,
);

/// The rounds of appends before and after node 3 stops.
const ROUNDS: usize = 6;

/// Nodes 1 and 2, which have erased the stream `doomed`. Node 3 stopped between two of its records.
struct Cluster {
    configs: Vec<ServerConfig>,
    servers: Vec<Server>,
    /// The end of the log of node 3.
    absent_lsn: Lsn,
}

async fn append(server: &Server, name: &str, text: &str) {
    let append = StreamAppend::to(name).creating(StreamSettings::default()).record(text);
    server.streams().append(&[append], Ack::Quorum).await.unwrap();
}

async fn append_rounds(server: &Server, rounds: std::ops::Range<usize>) {
    let doomed = "d".repeat(8000);
    for round in rounds {
        append(server, "doomed", &doomed).await;
        append(server, "kept", &round.to_string()).await;
        append(server, "doomed", &doomed).await;
        append(server, "doomed", &doomed).await;
    }
}

async fn erase(folder: &Path, servers: &[Server]) {
    let config = ClientConfig::new(servers.iter().map(Server::local_addr));
    let client = Client::connect(config.with_tls_folder(folder.join("tls/client"))).await.unwrap();
    let end_lsn = client.start_erasure(Duration::ZERO).await.unwrap().expect("it has streams");
    let has_erased = |server: &Server| {
        server.status().compaction.is_some_and(|of| of.erased_lsn >= end_lsn.get())
    };
    until("the nodes have erased", || servers.iter().all(has_erased)).await;
}

impl Cluster {
    async fn start(folder: &Path) -> Cluster {
        let mut configs = electing(folder, 3);
        for config in &mut configs {
            // The gaps must lie in several segments.
            config.engine = Config::with_segment_bytes(128 << 10);
        }
        let mut servers = start_cluster(&configs).await;
        promote(folder, &servers, 0).await;
        until("all nodes are ready", || servers.iter().all(|server| server.status().is_ready))
            .await;
        append(&servers[0], "first", "turns streams on").await;
        // Compaction can be turned on only while all nodes are connected.
        erase(folder, &servers).await;
        append_rounds(&servers[0], 0..ROUNDS).await;
        let end_lsn = servers[0].status().end_lsn;
        until("node 3 has all records", || servers[2].status().commit_lsn == end_lsn).await;
        servers.pop().unwrap().shutdown().await.unwrap();

        append_rounds(&servers[0], ROUNDS..2 * ROUNDS).await;
        let delete = [StreamAppend::to("doomed").deleting()];
        servers[0].streams().append(&delete, Ack::Quorum).await.unwrap();
        erase(folder, &servers).await;
        Cluster { configs, servers, absent_lsn: Lsn::new(end_lsn) }
    }

    async fn assert_third_node_catches_up_and_leads(mut self, folder: &Path) {
        self.servers.push(start_again(&self.configs[2]).await);
        let end_lsn = self.servers[0].status().end_lsn;
        until("node 3 has caught up", || {
            let status = self.servers[2].status();
            status.is_ready && status.role == Role::Follower && status.commit_lsn >= end_lsn
        })
        .await;
        promote(folder, &self.servers, 2).await;

        let third = &self.servers[2];
        append(third, "kept", &(2 * ROUNDS).to_string()).await;
        assert_kept(third, 2 * ROUNDS + 1).await;
        assert!(third.streams().look("doomed", StreamUse::Look).await.is_err());
        assert_eq!(third.status().first_lsn, 1, "the node has kept its log");
        for server in self.servers {
            server.shutdown().await.unwrap();
        }
    }
}

async fn texts(server: &Server, name: &str) -> Vec<String> {
    let streams = server.streams();
    let info = streams.look(name, StreamUse::Look).await.unwrap();
    let mut cursor = ReadCursor::at(0);
    let read = streams.read_records(&info, &mut cursor, Vec::new(), |all, record| {
        all.push(String::from_utf8(record.bytes.to_vec()).unwrap());
        std::ops::ControlFlow::Continue(())
    });
    read.await.unwrap().0
}

async fn assert_kept(server: &Server, count: usize) {
    let expected: Vec<String> = (0..count).map(|round| round.to_string()).collect();
    assert_eq!(texts(server, "kept").await, expected);
}

/// GAPS-1.
async fn a_wiped_node_catches_up_through_gaps_and_leads() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(folder.path()).await;
    std::fs::remove_dir_all(&cluster.configs[2].directory).unwrap();
    cluster.assert_third_node_catches_up_and_leads(folder.path()).await;
}

/// GAPS-2.
async fn a_log_that_ends_inside_a_gap_catches_up_and_leads() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(folder.path()).await;
    cluster.assert_third_node_catches_up_and_leads(folder.path()).await;
}

/// Gives a stopped node the checkpoint and the next pieces of another one, as the start of a flow.
fn begin_catch_up(config: &ServerConfig, sender: &ServerConfig) {
    let open = |config: &ServerConfig| {
        let mut engine = config.engine.clone();
        engine.create = false;
        Replica::open(&config.directory, engine).unwrap().0
    };
    let (replica, sender) = (open(config), open(sender));
    replica.promise(sender.promised()).unwrap();
    let mut checkpoint = sender.horizon_checkpoint().unwrap();
    let mut transfer = replica.take_transfer(checkpoint.lsn()).unwrap();
    std::io::copy(&mut checkpoint, &mut transfer).unwrap();
    transfer.finish().unwrap();
    ReplicaStreams::install_checkpoint(&replica, checkpoint.lsn()).unwrap();
    let mut reader = sender.read_raw(replica.end_place()).unwrap().unwrap();
    for _ in 0..4 {
        replica.append_raw(&reader.next(1).unwrap().unwrap().bytes).unwrap();
    }
    assert!(replica.way_back().unwrap().is_some());
    replica.close().unwrap();
    sender.close().unwrap();
}

async fn a_forced_promotion_goes_back_to_before_the_catch_up() {
    let folder = tempfile::tempdir().unwrap();
    let Cluster { mut configs, servers, absent_lsn } = Cluster::start(folder.path()).await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
    begin_catch_up(&configs[2], &configs[0]);

    let mut config = configs.remove(2);
    for dry_run in [true, false] {
        let left = go_on_alone(&config.directory, None, dry_run).unwrap();
        assert_eq!(left.end_lsn, absent_lsn);
        assert!(left.missing_lsn.is_some_and(|lsn| lsn > absent_lsn), "{left:?}");
    }
    config.peers.retain(|node, _| *node == config.node);
    let server = start_again(&config).await;
    until("the node leads", || server.status().is_ready && server.status().role == Role::Leader)
        .await;
    append(&server, "kept", &ROUNDS.to_string()).await;
    assert_kept(&server, ROUNDS + 1).await;
    assert_eq!(texts(&server, "doomed").await.len(), 3 * ROUNDS);
    server.shutdown().await.unwrap();
}
