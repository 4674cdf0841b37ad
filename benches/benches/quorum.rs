//! One append at `quorum`, to compare with an earlier run on the same machine.
//!
//! Three servers with default settings and their client run in this process, and talk QUIC over
//! loopback. Use the binary `servers` to measure separate processes beside other servers.

use std::hint::black_box;
use std::path::Path;

use cairnlog_benches::Result;
use cairnlog_benches::load::record_of;
use cairnlog_benches::process::free_port;
use cairnlog_benches::scratch::ScratchDir;
use cairnlog_replication::{
    Client, ClientConfig, Coordination, NodeId, Server, ServerConfig, StreamSettings,
    make_development_certificates,
};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use tokio::runtime::Builder;

const STREAM: &str = "orders";
const RECORD_BYTES: usize = 100;

/// Three servers with one stream, and their client.
struct Cluster {
    servers: Vec<Server>,
    client: Client,
}

impl Cluster {
    async fn start(dir: &Path) -> Result<Self> {
        let tls = dir.join("tls");
        make_development_certificates(&tls, 3)?;
        let mut peers = Vec::new();
        for node in (1..=3).filter_map(NodeId::new) {
            peers.push((node, format!("127.0.0.1:{}", free_port()?)));
        }

        let mut servers = Vec::new();
        for (node, address) in &peers {
            let mut config = ServerConfig::new(dir.join(format!("node-{node}")))
                .with_node(*node)
                .with_listen(address.parse()?)
                .with_tls_folder(tls.join(format!("node-{node}")))
                .with_coordination(Coordination::Quorum);
            for (peer, peer_address) in &peers {
                config = config.with_peer(*peer, peer_address.clone());
            }
            servers.push(Server::start(config).await?);
        }

        let addresses = peers.iter().map(|(_node, address)| address);
        let config = ClientConfig::new(addresses).with_tls_folder(tls.join("client"));
        let client = Client::connect(config).await?;
        client.create_stream(STREAM, StreamSettings::default()).await?;
        Ok(Self { servers, client })
    }

    async fn stop(self) -> Result<()> {
        self.client.close().await;
        for server in self.servers {
            server.shutdown().await?;
        }
        Ok(())
    }
}

fn quorum(criterion: &mut Criterion) {
    let dir = ScratchDir::new(env!("CARGO_TARGET_TMPDIR"), "quorum")
        .expect("the target directory is writable");
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime starts");
    let cluster = runtime.block_on(Cluster::start(dir.path())).expect("the servers start");
    let records = [record_of(RECORD_BYTES)];

    let mut group = criterion.benchmark_group("quorum");
    group.throughput(Throughput::Elements(1));
    group.bench_function("append_to_stream", |bencher| {
        bencher.iter(|| {
            let append = cluster.client.append_to_stream(STREAM, black_box(&records));
            runtime.block_on(append).expect("the servers work")
        });
    });
    group.finish();
    runtime.block_on(cluster.stop()).expect("the servers stop");
}

criterion_group!(benches, quorum);
criterion_main!(benches);
