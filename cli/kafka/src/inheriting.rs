//! Decides which connections a new leader closes, so that kafkajs can end a transaction that the
//! leader has inherited.
//!
//! A connection from before the term cannot end it (ENDING-3). Other clients then connect again and
//! retry, but kafkajs fails for good. If its connection is closed first, it opens a new one.

use std::future::pending;

use super::broker::Client;
use super::groups::Groups;
use super::wire::{Request, RequestHeader};

/// What the requests of a connection say about its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientKind {
    Unknown,
    /// It may be a transactional producer of kafkajs, which uses no flexible version.
    OldProducer,
    Other,
}

impl ClientKind {
    pub(super) fn after(self, header: &RequestHeader, request: &Request) -> ClientKind {
        let has_other_use = match request {
            Request::Fetch(_) | Request::JoinGroup(_) | Request::Heartbeat(_) => true,
            // A producer that does not retry would lose records with its connection.
            Request::Produce(request) => request.transactional_id.is_none(),
            _ => false,
        };
        if self == ClientKind::Other || has_other_use || header.is_flexible() {
            ClientKind::Other
        } else {
            ClientKind::OldProducer
        }
    }

    /// Completes when an idle connection of this kind should be closed.
    pub(super) async fn outdated(self, client: &Client, groups: &Groups) {
        match self {
            ClientKind::OldProducer => groups.wait_for_inheritance_after(client).await,
            ClientKind::Unknown | ClientKind::Other => pending().await,
        }
    }
}
