//! Gives front ends the server's count of clients and requests, and names clients by their tokens.

use std::sync::Arc;

use super::node_streams::NodeStreams;
use super::permissions::Permissions;
use crate::traffic::{ClientList, ConnectionMeter, Frontend, Traffic};

impl NodeStreams {
    /// Where all front ends count their clients. `None` if the server no longer exists.
    #[doc(hidden)]
    #[must_use]
    pub fn traffic(&self) -> Option<Arc<Traffic>> {
        Some(Arc::clone(&self.process().ok()?.traffic))
    }

    /// The `max` noisiest clients of this node.
    #[doc(hidden)]
    #[must_use]
    pub fn own_clients(&self, max: usize) -> ClientList {
        let Ok(process) = self.process() else { return ClientList::default() };
        process.traffic.clients(process.node.site.config.node.get(), max)
    }
}

impl ConnectionMeter {
    /// Sets the client of the connection. `permissions` is `None` if it was refused.
    pub fn identify(
        &mut self,
        frontend: Frontend,
        permissions: Option<&Permissions>,
        client_id: &str,
    ) {
        let of_file = permissions.and_then(Permissions::file_token);
        let token = match permissions.and_then(Permissions::issued_token) {
            Some(issued) => Some(issued.id.as_str()),
            None => of_file.as_ref().map(|token| token.name.as_str()),
        };
        self.set_client(frontend, token, client_id);
    }
}
