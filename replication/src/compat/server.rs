//! Deprecated names of the module `server`.
//!
//! Each type wraps, or converts to, the type of the same name at the crate root, which has the
//! documentation. The macro `old_struct!` in the parent module generates the conversions; its
//! `rest` clause supplies the fields that only the new type has.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::Config;

use super::status::Status;
use crate::events::queue::EventSender;
use crate::protocol::node_id::NodeId;
use crate::{Coordination, ServerError};

old_struct! {
    #[derive(Clone, Debug)]
    ServerConfig {
        directory: PathBuf,
        node: NodeId,
        listen: SocketAddr,
        peers: BTreeMap<NodeId, Vec<String>>,
        tls_folder: Option<PathBuf>,
        connection_lifetime: Duration,
        witness: Option<NodeId>,
        adopts: bool,
        engine: Config,
        heartbeat_interval: Duration,
        degrade_after: Option<Duration>,
        retain_for_followers_bytes: u64,
        window_bytes: u64,
        client_memory_bytes: u64,
        bandwidth_bytes_per_second: u64,
        round_trip: Duration,
        gso: bool,
        coordination: Coordination,
        events: Option<EventSender>,
    }
    rest crate::ServerConfig::new("")
}

impl ServerConfig {
    #[must_use]
    pub fn new(directory: PathBuf) -> ServerConfig {
        crate::ServerConfig::new(directory).into()
    }

    pub fn check(&self) -> Result<(), ServerError> {
        crate::ServerConfig::from(self.clone()).check()
    }
}

#[deprecated = "use `cairnlog_replication::Server`"]
pub struct Server(crate::Server);

impl Server {
    pub async fn start(config: ServerConfig) -> Result<Server, ServerError> {
        crate::Server::start(config.into()).await.map(Server)
    }

    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local_addr()
    }

    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.0.warnings()
    }

    #[must_use]
    pub fn status(&self) -> Status {
        self.0.status().into()
    }

    pub async fn ended(&self) -> ServerError {
        self.0.ended().await
    }

    pub async fn shutdown(self: Arc<Self>) -> Result<(), ServerError> {
        let server = self.0.clone();
        drop(self);
        server.shutdown().await
    }
}
