//! A replicated key-value store with compare-and-set, linearizable reads and checkpoints. Each of
//! its three processes embeds a node. The README of this crate has the commands that start them.
//!
//! A client connects to the TCP port of any node, sends one line, and gets one line:
//!
//! | request | response |
//! | --- | --- |
//! | `get KEY` | `value VALUE` |
//! | `CLIENT NUMBER set KEY VALUE` | `ok` |
//! | `CLIENT NUMBER cas KEY EXPECTED VALUE` | `ok`, or `conflict` |
//!
//! The value `-` stands for a missing key. Each client has its own name, sends one write at a time,
//! and gives each a higher number. After the response `error`, or none, it sends the same line
//! again, to any node. The write then takes effect once, and has the same response each time.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::thread;
use std::time::Duration;

use cairnlog_engine::{Config, RecordRef, StateMachine};
use cairnlog_replication::frontend::ReplicatedState;
use cairnlog_replication::{
    ClientError, Coordination, NodeId, Server, ServerConfig, make_development_certificates,
};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

const MISSING: &str = "-";
const LINE_BYTES_MAX: u64 = 64 << 10;
const CHECKPOINT_EVERY_BYTES: u64 = 4 << 20;

/// A write. Its line is the record.
struct Change<'a> {
    client: &'a str,
    number: u64,
    key: &'a str,
    expected: Option<&'a str>,
    value: &'a str,
}

impl Change<'_> {
    fn parse(line: &str) -> Option<Change<'_>> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (client, number, key, expected, value) = match words[..] {
            [client, number, "set", key, value] => (client, number, key, None, value),
            [client, number, "cas", key, old, value] => (client, number, key, Some(old), value),
            _ => return None,
        };
        Some(Change { client, number: number.parse().ok()?, key, expected, value })
    }
}

/// The state that every node builds from the records.
#[derive(Default, Serialize, Deserialize)]
struct Store {
    values: BTreeMap<String, String>,
    /// By client. As a part of the state, the results survive checkpoints and the loss of a node.
    last_writes: BTreeMap<String, LastWrite>,
}

#[derive(Serialize, Deserialize)]
struct LastWrite {
    number: u64,
    line: String,
    has_succeeded: bool,
}

impl Store {
    fn get(&self, key: &str) -> &str {
        self.values.get(key).map_or(MISSING, String::as_str)
    }

    /// The response to a write whose record is applied.
    fn result_of(&self, client: &str, line: &str) -> &'static str {
        match self.last_writes.get(client) {
            Some(last) if last.line == line && last.has_succeeded => "ok",
            Some(last) if last.line == line => "conflict",
            _ => "stale: this client has used that number or a higher one for another write",
        }
    }
}

impl StateMachine for Store {
    /// A compare-and-set is decided here, in the order of the log, and so alike on all nodes.
    fn apply(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
        let line = str::from_utf8(record.bytes()).map_err(io::Error::other)?;
        let change = Change::parse(line).ok_or_else(|| io::Error::other("it is not a write"))?;
        if self.last_writes.get(change.client).is_some_and(|last| last.number >= change.number) {
            return Ok(()); // The client has sent it again.
        }

        let has_succeeded = change.expected.is_none_or(|expected| expected == self.get(change.key));
        if has_succeeded && change.value == MISSING {
            self.values.remove(change.key);
        } else if has_succeeded {
            self.values.insert(change.key.to_owned(), change.value.to_owned());
        }
        let last = LastWrite { number: change.number, line: line.to_owned(), has_succeeded };
        self.last_writes.insert(change.client.to_owned(), last);
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        Ok(serde_json::to_writer(out, self)?)
    }

    fn restore(&mut self, input: &mut dyn Read) -> io::Result<()> {
        *self = serde_json::from_reader(input)?;
        Ok(())
    }
}

async fn respond(store: &ReplicatedState<Store>, line: &str) -> Result<String, ClientError> {
    let words: Vec<&str> = line.split_whitespace().collect();
    if let ["get", key] = words[..] {
        return store.read(|state| format!("value {}", state.get(key))).await;
    }
    // Only valid writes may reach the log: an error in `apply` stops the state on every node.
    let Some(change) = Change::parse(line) else {
        return Ok("invalid: send get KEY, or CLIENT NUMBER set|cas KEY [EXPECTED] VALUE".into());
    };
    store.append(line).await?;
    store.read(|state| state.result_of(change.client, line).to_owned()).await
}

fn serve_client(
    store: &ReplicatedState<Store>,
    runtime: &Handle,
    mut client: &TcpStream,
) -> io::Result<()> {
    client.set_read_timeout(Some(Duration::from_secs(60)))?;
    let mut line = String::new();
    BufReader::new(client.take(LINE_BYTES_MAX)).read_line(&mut line)?;
    if !line.ends_with('\n') {
        return writeln!(client, "invalid: the line is incomplete or too long");
    }
    match runtime.block_on(respond(store, line.trim())) {
        Ok(response) => writeln!(client, "{response}"),
        Err(error) => writeln!(client, "error: {error}"),
    }
}

/// Runs a node until it or its state fails. Nodes use the UDP port of their address, and clients
/// the TCP port.
pub(crate) async fn run_node(
    config: ServerConfig,
    checkpoint_every_bytes: u64,
) -> Result<(), Box<dyn Error>> {
    let listener = TcpListener::bind(config.listen)?;
    let server = Server::start(config).await?;
    let streams = server.streams();
    let store = ReplicatedState::start(streams, "kv", Store::default(), checkpoint_every_bytes);

    let runtime = Handle::current();
    let served_store = store.clone();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let store = served_store.clone();
            let runtime = runtime.clone();
            thread::spawn(move || serve_client(&store, &runtime, &client));
        }
    });
    tokio::select! {
        error = server.ended() => Err(error.into()),
        error = store.failed() => Err(error.into()),
    }
}

/// The settings of one node. `addresses` are those of all nodes, from node 1 on.
pub(crate) fn config_of(
    folder: &Path,
    number: u64,
    addresses: &[SocketAddr],
) -> Result<ServerConfig, Box<dyn Error>> {
    let mut config = ServerConfig::new(folder.join(format!("node-{number}")))
        .with_node(NodeId::new(number).ok_or("the first node is 1")?)
        .with_tls_folder(folder.join(format!("tls/node-{number}")))
        .with_coordination(Coordination::Quorum)
        .with_engine(Config::with_segment_bytes(4 << 20));
    // Free the space of trimmed records at once, and by compaction even while a node is down.
    config.engine.undo_seconds = Some(0);
    config.engine.compact = Some(true);
    for (peer, address) in (1..).filter_map(NodeId::new).zip(addresses) {
        if peer == config.node {
            config.listen = *address;
        }
        config = config.with_peer(peer, address);
    }
    Ok(config)
}

pub(crate) async fn run(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let [folder, command] = arguments else {
        return Err("usage: replicated_kv FOLDER init|1|2|3".into());
    };
    let folder = Path::new(folder);
    if command == "init" {
        make_development_certificates(&folder.join("tls"), 3)?;
        return Ok(());
    }
    let addresses = [7401, 7402, 7403].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let config = config_of(folder, command.parse()?, &addresses)?;
    run_node(config, CHECKPOINT_EVERY_BYTES).await
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    run(&arguments).await
}
