//! NATS JetStream as a target: three nodes, and one stream in files with three replicas.
//!
//! The leader of the stream acknowledges a message when two of three nodes have written it. With
//! `sync_interval: always`, which needs NATS 2.10, each write is synced. By default, the files are
//! synced every two minutes, so a power cut can lose acknowledged messages. NATS has no level
//! `local`.
//!
//! All appends in flight share one connection to the leader of the stream. The stream keeps all
//! messages.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::load::{Load, SAMPLES_MAX, drive, record_of};
use cairnlog_benches::process::{Supervisor, free_port, wait_until};
use cairnlog_benches::report::Figures;
use serde_json::json;

use crate::jetstream::{Connection, Publisher, STREAM};
use crate::target::{Target, WARM_UP};
use crate::workload::Workload;

pub(crate) const PROGRAM: &str = "nats-server";
const NODES: usize = 3;

/// When a node syncs its files.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SyncInterval {
    Always,
    Default,
}

/// The running nodes.
pub(crate) struct Nats {
    nodes: Vec<Node>,
    processes: Vec<u32>,
}

struct Node {
    name: String,
    client_port: u16,
    cluster_port: u16,
}

impl Nats {
    pub(crate) fn start(supervisor: &Supervisor, sync_interval: SyncInterval) -> Result<Self> {
        let dir = supervisor.make_dir(match sync_interval {
            SyncInterval::Always => "nats-always",
            SyncInterval::Default => "nats-default",
        })?;
        let mut nodes = Vec::new();
        for number in 1..=NODES {
            let name = format!("node-{number}");
            nodes.push(Node { name, client_port: free_port()?, cluster_port: free_port()? });
        }

        let mut processes = Vec::new();
        for node in &nodes {
            let config = dir.join(&node.name).with_extension("conf");
            fs::write(&config, config_of(node, &nodes, &dir, sync_interval))?;
            // Fails at once if this version does not support `sync_interval`.
            supervisor.run(Command::new(PROGRAM).args(["-t", "-c"]).arg(&config))?;

            let mut server = Command::new(PROGRAM);
            server.arg("-c").arg(&config);
            processes.push(supervisor.start_server(&mut server, &config.with_extension("log"))?);
        }

        let nats = Self { nodes, processes };
        wait_until("NATS", || nats.create_stream().map(|()| true))?;
        Ok(nats)
    }

    /// Idempotent.
    fn create_stream(&self) -> Result<()> {
        let settings =
            json!({"name": STREAM, "subjects": [STREAM], "storage": "file", "num_replicas": NODES});
        let mut connection = Connection::open(self.nodes[0].client_port)?;
        connection.request(&format!("$JS.API.STREAM.CREATE.{STREAM}"), &settings.to_string())?;
        Ok(())
    }

    /// The leader of the stream. `None`: there is none, or a replica lacks messages.
    fn leader_if_in_sync(&self) -> Result<Option<&Node>> {
        let mut connection = Connection::open(self.nodes[0].client_port)?;
        let info = connection.request(&format!("$JS.API.STREAM.INFO.{STREAM}"), "")?;
        let Some(replicas) = info["cluster"]["replicas"].as_array() else { return Ok(None) };
        if replicas.iter().filter(|replica| replica["current"] == true).count() < NODES - 1 {
            return Ok(None);
        }
        Ok(self.nodes.iter().find(|node| info["cluster"]["leader"] == node.name))
    }
}

fn config_of(node: &Node, nodes: &[Node], dir: &Path, sync_interval: SyncInterval) -> String {
    let mut jetstream = json!({"store_dir": dir.join(&node.name).to_string_lossy()});
    if let SyncInterval::Always = sync_interval {
        jetstream["sync_interval"] = "always".into();
    }
    let routes: Vec<String> =
        nodes.iter().map(|peer| format!("nats-route://127.0.0.1:{}", peer.cluster_port)).collect();
    let config = json!({
        "server_name": node.name,
        "listen": format!("127.0.0.1:{}", node.client_port),
        "jetstream": jetstream,
        "cluster": {
            "name": "benches",
            "listen": format!("127.0.0.1:{}", node.cluster_port),
            "routes": routes,
        },
    });
    format!("{config:#}\n")
}

impl Target for Nats {
    fn processes(&self) -> &[u32] {
        &self.processes
    }

    fn prepare(&mut self) -> Result<()> {
        wait_until("NATS", || Ok(self.leader_if_in_sync()?.is_some()))
    }

    fn measure(&mut self, workload: &Workload, duration: Duration) -> Result<Figures> {
        let leader = self.leader_if_in_sync()?.ok_or("the stream has lost its leader")?;
        let publisher = Publisher { port: leader.client_port };
        let load = Load::InFlight { depth: workload.in_flight };
        let record = record_of(workload.record_bytes);
        drive(&publisher, load, &record, WARM_UP, 0, &mut || ())?;
        Ok(drive(&publisher, load, &record, duration, SAMPLES_MAX, &mut || ())?.figures())
    }
}
