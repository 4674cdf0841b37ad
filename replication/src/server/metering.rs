//! Decides how the connections and requests of the native protocol are counted.

use std::net::SocketAddr;
use std::sync::Arc;

use super::Process;
use crate::traffic::{ConnectionMeter, Frontend, RequestKind};
use crate::wire::json::JsonRequest;
use crate::wire::messages::{Request, Response};
use crate::wire::request::Reason;

impl Process {
    /// Nodes are not listed as clients: each has counted the requests that it forwards.
    pub(super) fn meter_for(&self, address: SocketAddr) -> ConnectionMeter {
        let traffic = Arc::clone(&self.traffic);
        if self.is_node(address) {
            return ConnectionMeter::new(traffic, Frontend::Peer, address.ip());
        }
        let mut meter = ConnectionMeter::new(traffic, Frontend::Native, address.ip());
        meter.set_client(Frontend::Native, None, "");
        meter
    }

    /// A node sends from the socket on which it listens. It may do so before it has connected as a
    /// peer. Then only its port is compared, because the settings may have a host name.
    fn is_node(&self, address: SocketAddr) -> bool {
        let site = &self.node.site;
        let port = format!(":{}", address.port());
        address.port() == site.endpoint.local_addr().port()
            || site.config.peers.values().flatten().any(|peer| peer.ends_with(&port))
            || site.peers.is_connected_from(address)
    }
}

pub(super) fn kind_of(request: &Request) -> RequestKind {
    match request {
        Request::Append { .. } | Request::AppendToStreams(_) | Request::TimedAppend(_) => {
            RequestKind::Append
        }
        Request::Read(_)
        | Request::WholeRead(_)
        | Request::ReadWithGaps(_)
        | Request::Copy(_)
        | Request::WholeCopy(_)
        | Request::CopyUpTo { .. } => RequestKind::Read,
        Request::Streams(body) | Request::WholeStreamRead(body) => match body.request() {
            Some(
                JsonRequest::Read(_)
                | JsonRequest::ScanPrefix(_)
                | JsonRequest::Claim { .. }
                | JsonRequest::TakeClaim(_),
            ) => RequestKind::Read,
            _ => RequestKind::Other,
        },
        _ => RequestKind::Other,
    }
}

/// A redirection to the leader is not an error: that is how clients find it.
pub(super) fn is_error(response: &Response) -> bool {
    match response {
        Response::Failed(failure) => !matches!(failure.reason, Reason::NotLeading(Some(_))),
        Response::StreamRefused(_) => true,
        _ => false,
    }
}
