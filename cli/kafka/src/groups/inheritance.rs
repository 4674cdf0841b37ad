//! Signals that this node has become the coordinator while transactions are open: its term, the
//! epoch in which it leads log 1, inherits them. The module `closing` then closes older connections
//! that may belong to kafkajs, which would otherwise fail to end its transaction.

use std::convert::Infallible;
use std::future::pending;

use cairnlog_replication::{Epoch, Lsn};
use cairnlog_server::frontend::TransactionQuery;
use tokio::time::sleep;

use super::{Groups, TICK_INTERVAL};
use crate::broker::Client;

impl Groups {
    /// Checks once, at the start of the term `epoch`, whether a transaction is open, and if so
    /// signals that. `connection` is the number of the term's first connection. Never returns.
    pub(super) async fn announce_inheritance(&self, epoch: Epoch, connection: u64) -> Infallible {
        let streams = &self.broker.streams;
        let open = loop {
            match streams.transactions(epoch, TransactionQuery::OpenAfter(Lsn::NONE), 1).await {
                Ok(open) => break open,
                Err(_) => sleep(TICK_INTERVAL).await,
            }
        };
        if !open.is_empty() {
            self.inherited_at.send_replace(connection);
        }
        pending().await
    }

    /// Waits until a term that is younger than the client's connection inherits a transaction.
    pub(crate) async fn wait_for_inheritance_after(&self, client: &Client) {
        // `self` has the sender, so this cannot fail.
        let _ = self.inherited_at.subscribe().wait_for(|first| client.connection < *first).await;
    }
}
