//! Applies the permitted names to the connections of an endpoint, in both directions.
//!
//! Invariants
//!  AUTHORIZER-1. A connection is closed when a new list no longer permits its certificate. One
//!      lock covers the check and the registration, so no connection misses a list. Test:
//!      `a_removed_name_ends_its_open_read` in cli/tests/certificates/names.rs.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quinn::Connection;
use rustls::pki_types::CertificateDer;

use super::error::{NOT_PERMITTED, TransportError};
use super::permitted::{Holder, PermittedNames};
use super::subject::Subject;
use crate::protocol::node_id::NodeId;

/// Which certificates the other side of a connection may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Required {
    Node,
    NodeOrAdministrator,
}

/// A connection whose certificate is permitted. It is watched until this is dropped.
#[derive(Debug)]
pub(super) struct Authorized {
    connection: Connection,
    subject: Subject,
    pub(super) holder: Holder,
}

#[derive(Debug)]
pub(super) struct Authorizer {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    names: Arc<PermittedNames>,
    connections: Vec<Weak<Authorized>>,
}

impl Authorizer {
    pub(super) fn new(names: Arc<PermittedNames>) -> Authorizer {
        Authorizer { state: Mutex::new(State { names, connections: Vec::new() }) }
    }

    /// Closes the connection unless its certificate, which TLS has verified, is permitted.
    pub(super) fn authorize(
        &self,
        connection: &Connection,
        required: Required,
    ) -> Result<Arc<Authorized>, TransportError> {
        let subject = certificate_of(connection).as_ref().map(Subject::of).unwrap_or_default();
        let mut state = self.state.lock();
        let holder = match state.names.holder_of(&subject) {
            Ok(holder) if required == Required::Node && holder.node.is_none() => {
                Err(state.names.why_no_node(&subject))
            }
            other => other,
        };
        let holder = holder.map_err(|reason| {
            connection.close(NOT_PERMITTED, reason.as_bytes());
            TransportError::Untrusted(reason)
        })?;

        let authorized = Arc::new(Authorized { connection: connection.clone(), subject, holder });
        // Forget the ended connections before the list grows.
        if state.connections.len() == state.connections.capacity() {
            state.connections.retain(|connection| connection.strong_count() > 0);
        }
        state.connections.push(Arc::downgrade(&authorized));
        Ok(authorized)
    }

    /// The nodes at the other ends of the open connections.
    pub(super) fn connected_nodes(&self) -> BTreeSet<NodeId> {
        let state = self.state.lock();
        state.connections.iter().filter_map(|open| open.upgrade()?.holder.node).collect()
    }

    /// AUTHORIZER-1.
    pub(super) fn replace_names(&self, names: Arc<PermittedNames>) {
        let mut state = self.state.lock();
        for open in state.connections.iter().filter_map(Weak::upgrade) {
            let reason = match names.holder_of(&open.subject) {
                Ok(holder) if holder.node == open.holder.node => continue,
                Ok(_) => "the certificate has another role now: connect again".to_owned(),
                Err(reason) => reason,
            };
            open.connection.close(NOT_PERMITTED, reason.as_bytes());
        }
        state.names = names;
    }
}

/// The other side's certificate.
pub(super) fn certificate_of(connection: &Connection) -> Option<CertificateDer<'static>> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}
