//! The network client of a node. It reaches the leader of the node's log, whichever node that is,
//! and the other nodes by their addresses.
//!
//! `node` sends its requests through [`OtherNodes`], which this file implements. `server` and
//! `frontend` use the client itself.

use std::any::Any;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::handle::Client;
use cairnlog_client::client::leader_watch::{LeaderChange, LeaderSource};
use cairnlog_client::client::options::ClientConfig;
use cairnlog_client::wire::claims::ClaimsPage;
use cairnlog_client::wire::json::JsonRequest;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::LogList;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::node::other_nodes::{OtherNodes, RemoteError, Reply};
use crate::node::{CommittedLogs, LocalNode};

/// The time limit for a request to other nodes, including changes of the leader.
pub(crate) const DEADLINE: Duration = Duration::from_secs(10);
/// The time limit for a request for the list of logs.
const LIST_DEADLINE: Duration = Duration::from_secs(3);
/// How often to poll whether the log is open.
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The client of one node. It is created on first use.
#[derive(Default)]
pub(super) struct NodeClient(OnceLock<RunningClient>);

struct RunningClient {
    client: Client,
    /// Runs [`follow_leader`] until the node is dropped.
    _leader_task: JoinSet<()>,
}

impl OtherNodes for NodeClient {
    fn find_stream<'a>(&self, node: &'a Arc<LocalNode>, stream: &'a str) -> Reply<'a, ()> {
        Box::pin(async move {
            node.check_open()?;
            node.client().stream_info(stream).await?;
            Ok(())
        })
    }

    fn status_of<'a>(&self, node: &'a Arc<LocalNode>, address: &'a str) -> Reply<'a, String> {
        Box::pin(async move { Ok(node.client().status_of(address).await?) })
    }

    fn fetch_claims<'a>(
        &self,
        node: &'a Arc<LocalNode>,
        address: &'a str,
        epoch: Epoch,
        skip: usize,
    ) -> Reply<'a, ClaimsPage> {
        Box::pin(async move { Ok(node.client().fetch_claims(address, epoch, skip).await?) })
    }

    fn request<'a>(
        &self,
        node: &'a Arc<LocalNode>,
        address: &'a str,
        request: JsonRequest,
    ) -> Reply<'a, serde_json::Value> {
        Box::pin(async move { Ok(node.client().request_from_node(address, &request).await?) })
    }
}

impl From<ClientError> for RemoteError {
    fn from(error: ClientError) -> RemoteError {
        match error {
            ClientError::Stream(refusal) => RemoteError::Refused(refusal),
            error => RemoteError::Failed { outcome: error.outcome(), text: error.to_string() },
        }
    }
}

impl LocalNode {
    /// A client of this log. It knows the leader if this node does.
    pub(crate) fn client(self: &Arc<Self>) -> &Client {
        let other_nodes: &dyn Any = self.other_nodes();
        let NodeClient(cell) =
            other_nodes.downcast_ref().expect("a server gives each node a `NodeClient`");
        let client = &cell.get_or_init(|| self.start_client()).client;
        self.report_leader_to(client);
        client
    }

    fn start_client(self: &Arc<Self>) -> RunningClient {
        let config = &self.context.config;
        let mut servers = Vec::new();
        for (peer, addresses) in &config.peers {
            if *peer != config.node {
                servers.extend(addresses.first().cloned());
            }
        }
        if servers.is_empty() {
            servers.push(self.own_address());
        }

        let mut client_config = ClientConfig::new(servers);
        client_config.deadline = DEADLINE;
        client_config.round_trip = config.round_trip;
        client_config.tls_folder.clone_from(&config.tls_folder);
        client_config.log = self.context.log_number();

        // A witness has no log, so its client has to find the leader itself.
        let leader_source =
            if config.is_witness() { LeaderSource::OtherServers } else { LeaderSource::OwnNode };
        let client =
            Client::of_endpoint(client_config, self.context.endpoint.clone(), leader_source);
        let mut leader_task = JoinSet::new();
        if leader_source == LeaderSource::OwnNode {
            leader_task.spawn(follow_leader(Arc::downgrade(self), client.clone()));
        }
        RunningClient { client, _leader_task: leader_task }
    }

    /// The address at which this node can connect to itself. A wildcard address is replaced by
    /// localhost.
    fn own_address(&self) -> String {
        let mut address = self.context.endpoint.local_addr();
        if address.ip().is_unspecified() {
            if address.is_ipv4() {
                address.set_ip(Ipv4Addr::LOCALHOST.into());
            } else {
                address.set_ip(Ipv6Addr::LOCALHOST.into());
            }
        }
        address.to_string()
    }

    fn report_leader_to(&self, client: &Client) {
        let Some(log) = self.log() else { return };
        let Some((epoch, leader)) = log.known_leader() else { return };
        let address = if leader == self.context.config.node {
            Some(self.own_address())
        } else {
            self.context.address_of(leader)
        };
        if let Some(address) = address {
            client.record_leader(LeaderChange { epoch, node: leader, address });
        }
    }

    /// Fails fast if no node can have this log open, so that a request does not retry until its
    /// deadline.
    ///
    /// # Errors
    /// This is the only node, and its log is closed.
    pub(crate) fn check_open(&self) -> Result<(), ClientError> {
        if self.is_closed() && self.context.config.peers.len() <= 1 {
            return Err(self.no_log_failure().into());
        }
        Ok(())
    }

    /// The committed list of logs that the leader has. `None` if no leader responds.
    pub(crate) async fn newest_logs(self: &Arc<Self>) -> Option<CommittedLogs> {
        self.check_open().ok()?;
        if let Some(log) = self.log()
            && log.leads()
        {
            return log.newest_logs().await.ok();
        }
        self.request_logs(self.client()).await
    }

    /// Requests the list of logs from the leader, which is another node. `None` if it does not
    /// respond.
    pub(crate) async fn request_logs(&self, client: &Client) -> Option<CommittedLogs> {
        let request = client.request_about_streams::<(LogList, bool)>(&JsonRequest::Logs);
        let (list, is_newest) = timeout(LIST_DEADLINE, request).await.ok()?.ok()?;
        Some(CommittedLogs { list: Arc::new(list), is_newest })
    }
}

/// Reports each new leader to the client. Without these reports, the client would notice a killed
/// leader only when its connection times out.
async fn follow_leader(weak: Weak<LocalNode>, client: Client) {
    let mut leaders = loop {
        let Some(node) = weak.upgrade() else { return };
        if let Some(log) = node.log() {
            break log.leaders();
        }
        drop(node);
        sleep(OPEN_POLL_INTERVAL).await;
    };
    while leaders.changed().await.is_ok() {
        let Some(node) = weak.upgrade() else { return };
        node.report_leader_to(&client);
    }
}
