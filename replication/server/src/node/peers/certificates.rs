//! Tells the other nodes when this node has a new certificate, so that `dial` replaces the
//! connections before the old certificate ends them.
//!
//! All logs of a process have the same certificate, so only log 1 reports it.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_client::transport::{Grant, PeerConnection};
use cairnlog_protocol::node_id::NodeId;
use tokio::sync::watch;

use super::Peers;
use super::facts::{CERTIFICATE, Facts, value_of};
use crate::node::NodeContext;

/// The digest of the present certificate of this node, and of each peer that reports one.
pub(super) type Certificates = BTreeMap<NodeId, String>;

impl Peers {
    /// Reports the certificate of this node to the other nodes, if it has changed.
    pub(crate) fn share_certificate(&self, digest: &str) {
        if self.set_certificate(self.node, Some(digest)) {
            self.broadcast_facts();
        }
    }

    /// The digest of this node's certificate, as a pair of name and value to send; see `facts`.
    pub(super) fn certificate_fact(&self) -> Option<(String, String)> {
        let digest = self.certificates.borrow().get(&self.node)?.clone();
        Some((CERTIFICATE.to_owned(), digest))
    }

    pub(super) fn remember_certificate(&self, peer: NodeId, facts: &Facts) {
        self.set_certificate(peer, value_of(facts, CERTIFICATE));
    }

    /// Stores or forgets the digest of a node's certificate. Returns whether it has changed.
    fn set_certificate(&self, node: NodeId, digest: Option<&str>) -> bool {
        self.certificates.send_if_modified(|certificates| {
            let previous = match digest {
                Some(digest) => certificates.insert(node, digest.to_owned()),
                None => certificates.remove(&node),
            };
            previous.as_deref() != digest
        })
    }

    /// The access (`Grant`) of each open connection whose peer still has the certificate with which
    /// it connected. Connections from before a renewal are left out.
    pub(crate) fn present_grants(&self) -> Vec<Arc<Grant>> {
        let certificates = self.certificates.borrow().clone();
        let is_present = |connection: &&PeerConnection| {
            certificates.get(&connection.peer()) == Some(&connection.chain_digest())
        };
        let state = self.state.lock();
        state.open_connections().filter(is_present).filter_map(PeerConnection::grant).collect()
    }

    /// The nodes at the other ends of the open connections.
    pub(crate) fn connected_nodes(&self) -> Vec<NodeId> {
        self.state.lock().open_connections().map(PeerConnection::peer).collect()
    }
}

/// Detects that one side of a connection has got a new certificate.
pub(super) struct Renewals {
    certificates: watch::Receiver<Certificates>,
    /// The digest of the certificate with which this node has dialed.
    own_digest: String,
}

impl Renewals {
    /// Call this before dialing, so that a renewal during the handshake is not missed.
    pub(super) fn from_now(context: &NodeContext) -> Renewals {
        let certificates = match context.sibling(1) {
            Some(first) => first.context.peers.certificates.subscribe(),
            None => context.peers.certificates.subscribe(),
        };
        Renewals { certificates, own_digest: context.endpoint.security().chain_digest() }
    }

    /// Waits until `peer` no longer has the certificate with `peer_digest`, or this node no longer
    /// has its own.
    pub(super) async fn next(&mut self, context: &NodeContext, peer: NodeId, peer_digest: &str) {
        while self.certificates.changed().await.is_ok() {
            let reported = self.certificates.borrow_and_update().get(&peer).cloned();
            if reported.is_some_and(|digest| digest != peer_digest)
                || context.endpoint.security().chain_digest() != self.own_digest
            {
                return;
            }
        }
        // Log 1 has shut down.
        std::future::pending().await
    }
}
