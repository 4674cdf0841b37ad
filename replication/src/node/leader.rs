//! Reaches the leader of a log, whichever node that is.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_engine::streams::LogList;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Node;
use crate::client::error::ClientError;
use crate::client::handle::Client;
use crate::client::leader_watch::LeaderChange;
use crate::client::options::ClientConfig;
use crate::wire::streams::StreamRequest;

/// Time limit for an answer of other nodes, changes of the leader included.
pub(crate) const DEADLINE: Duration = Duration::from_secs(10);
/// The same for a list of logs.
const LIST_MAX: Duration = Duration::from_secs(3);
/// Pause before the log is open.
const PAUSE: Duration = Duration::from_millis(200);

impl Node {
    /// A client of this log, which knows the leader if this node does.
    pub(crate) fn client(self: &Arc<Self>) -> &Client {
        let (client, _) = self.client.get_or_init(|| {
            let site = &self.site;
            let config = &self.site.config;
            let peers = config.peers.iter().filter(|(node, _)| **node != config.node);
            let mut servers: Vec<String> =
                peers.filter_map(|(_, addresses)| addresses.first().cloned()).collect();
            if servers.is_empty() {
                servers.push(self.own_address());
            }
            let mut reach = ClientConfig::new(servers);
            reach.deadline = DEADLINE;
            reach.round_trip = config.round_trip;
            reach.tls_folder = config.tls_folder.clone();
            reach.log = site.endpoint.log();
            let client = Client::of_endpoint(reach, site.endpoint.clone(), !config.is_witness());
            let mut telling = JoinSet::new();
            if !config.is_witness() {
                telling.spawn(note_leaders(Arc::downgrade(self), client.clone()));
            }
            (client, telling)
        });
        self.note_leader(client);
        client
    }

    /// The address at which this node reaches itself, also if it listens on all addresses.
    fn own_address(&self) -> String {
        let mut address = self.site.endpoint.local_addr();
        match address.is_ipv4() {
            _ if !address.ip().is_unspecified() => {}
            true => address.set_ip(Ipv4Addr::LOCALHOST.into()),
            false => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        }
        address.to_string()
    }

    /// Checks that a node may have this log.
    ///
    /// # Errors
    /// This is the only node, and its log is closed.
    pub(crate) fn check_open(&self) -> Result<(), ClientError> {
        match self.is_closed() && self.site.config.peers.len() <= 1 {
            true => Err(self.no_log().into()),
            false => Ok(()),
        }
    }

    /// Whether the leader has a stream. The question is no use of that.
    pub(super) async fn leader_has(self: &Arc<Self>, stream: &str) -> Result<(), ClientError> {
        self.check_open()?;
        self.client().stream_info(stream).await.map(drop)
    }

    /// The size of the copy of this log on the node at this address. `None` if there is none.
    ///
    /// # Errors
    /// The node does not answer.
    pub(crate) async fn copied_bytes(
        self: &Arc<Self>,
        address: &str,
    ) -> Result<Option<u64>, ClientError> {
        let status = self.client().status_of(address).await?;
        let status: serde_json::Value = serde_json::from_str(&status).unwrap_or_default();
        let archive = |name| status["archive"][name].as_u64().unwrap_or(0);
        // This node packs its copy, too.
        let saved = match self.site.config.engine.pack {
            true => archive("plain_bytes").saturating_sub(archive("bytes")),
            false => 0,
        };
        let bytes = status["log_bytes"].as_u64().map(|bytes| bytes.saturating_sub(saved));
        // A closed log has no id, but its files.
        Ok(bytes.filter(|bytes| *bytes > 0 || !status["log_id"].is_null()))
    }

    /// The committed list of logs as the leader has it, and whether that is the newest one. `None`
    /// if no leader answers.
    pub(crate) async fn newest_logs(self: &Arc<Self>) -> Option<(LogList, bool)> {
        self.check_open().ok()?;
        if let Some(log) = self.log().filter(|log| log.led().is_some()) {
            return log.newest_logs().await.ok();
        }
        let asked = self.client().ask_about_streams(&StreamRequest::Logs);
        match timeout(LIST_MAX, asked).await.ok()? {
            // A leader of an older version has one log.
            Err(ClientError::Final(_)) if self.site.endpoint.log() == 1 => {
                Some((LogList::default(), true))
            }
            answer => answer.ok(),
        }
    }

    fn note_leader(&self, client: &Client) {
        let Some(log) = self.log() else { return };
        let Some((epoch, leader)) = *log.handle.leaders().borrow() else { return };
        let address = match leader == self.site.config.node {
            true => Some(self.own_address()),
            false => self.site.address_of(leader),
        };
        if let Some(address) = address {
            client.note_leader(LeaderChange { epoch, node: leader, address });
        }
    }
}

/// Tells a client of each new leader: the connection to a killed one breaks only after a while.
async fn note_leaders(node: Weak<Node>, client: Client) {
    let mut leaders = loop {
        let Some(now) = node.upgrade() else { return };
        if let Some(log) = now.log() {
            break log.handle.leaders();
        }
        drop(now);
        sleep(PAUSE).await;
    };
    while leaders.changed().await.is_ok() {
        let Some(now) = node.upgrade() else { return };
        now.note_leader(&client);
    }
}
