//! Three nodes in one process elect a leader, store records, and lose the leader.
//!
//! ```text
//! cargo run -p cairnlog-replication --example cluster
//! ```

use std::error::Error;
use std::time::Duration;

use cairnlog_replication::{
    AppendOptions, Client, ClientConfig, Coordination, NodeId, ReadOptions, Role, Server,
    ServerConfig, make_development_certificates,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let folder = std::env::temp_dir().join(format!("cairnlog-cluster-{}", std::process::id()));
    let tls = folder.join("tls");
    make_development_certificates(&tls, 3)?;

    let nodes: Vec<NodeId> = (1..=3).filter_map(NodeId::new).collect();
    let address = |node: NodeId| format!("127.0.0.1:{}", 7400 + node.get());
    let mut servers = Vec::new();
    for node in &nodes {
        let mut config = ServerConfig::new(folder.join(format!("node-{node}")))
            .with_node(*node)
            .with_listen(address(*node).parse()?)
            .with_tls_folder(tls.join(format!("node-{node}")))
            .with_coordination(Coordination::Quorum);
        for peer in &nodes {
            config = config.with_peer(*peer, address(*peer));
        }
        servers.push(Server::start(config).await?);
    }

    // Any server will do: the client finds the leader.
    let addresses = nodes.iter().map(|node| address(*node));
    let config = ClientConfig::new(addresses).with_tls_folder(tls.join("client"));
    let client = Client::connect(config).await?;
    let appended = client.append(&["before the failure"], AppendOptions::default()).await?;
    println!("LSN {} is on {} disks", appended.lsns.start, appended.replicas.len());

    let leads = |server: &Server| server.status().role == Role::Leader;
    let leader = servers.iter().position(leads).ok_or("no server leads")?;
    println!("node {} leads, and stops", nodes[leader]);
    servers.remove(leader).shutdown().await?;

    // The client retries until another node leads.
    let appended = client.append(&["after the failure"], AppendOptions::default()).await?;
    // Any server may respond, once it knows that this record is committed.
    let options = ReadOptions::default().with_min_lsn(appended.lsns.end);
    let mut reader = client.read(options).await?;
    while let Some(record) = reader.next_record().await? {
        println!("LSN {}: {:?}", record.lsn, record.data);
    }

    client.close().await;
    for server in servers {
        // With one node left there is no majority, but every record is on its disk.
        tokio::time::timeout(Duration::from_secs(10), server.shutdown()).await??;
    }
    std::fs::remove_dir_all(folder)?;
    Ok(())
}
