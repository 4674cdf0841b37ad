//! The methods of [`StreamAppend`] by which a server runs Kafka's transactions.
//!
//! An atomic append is a list of `StreamAppend`s, its parts, with one for each stream. A producer
//! epoch tells the instances of a Kafka producer apart. A leader epoch is the term of the log's
//! leader, and is unrelated to it.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::{Change, StreamAppend};
use crate::streams::names::stream_of_transactional_id;
use crate::streams::operation::transaction::{ProducerEpoch, TransactionOutcome};
use crate::{Epoch, Lsn};

/// A request about a transactional id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TransactionRequest {
    /// Aborts the open transaction, and begins the next producer epoch.
    Init {
        /// A transaction is aborted when it has been open for this long.
        timeout_ms: u32,
        /// An unused producer id, in case that the transactional id needs one.
        new_producer: u64,
        /// The producer id and producer epoch that the client has now. `None` for a new instance.
        known: Option<ProducerEpoch>,
    },
    /// Begins a transaction, unless one is open.
    Add(ProducerEpoch, ClientConnection),
    /// Ends the open transaction. A retry changes nothing.
    End(ProducerEpoch, ClientConnection, TransactionOutcome),
    /// Aborts the transaction that began at this LSN, and fences its producer.
    Abort(Lsn),
}

/// The connection on which a request has arrived. A node numbers its connections in the order of
/// their arrival, so that a late request on an old one cannot end a newer transaction (ENDING-3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientConnection {
    /// The leader epoch in which the node leads.
    pub leader_epoch: u64,
    /// The number of the node's first connection in that leader epoch.
    pub first_number: u64,
    /// The number of this connection.
    pub number: u64,
}

/// The transaction to which records or offsets belong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InTransaction {
    /// The transactional id.
    pub id: String,
    /// The instance that writes.
    pub producer: ProducerEpoch,
}

/// # For servers
///
/// These methods may change in any release.
impl<'a> StreamAppend<'a> {
    /// A request about a transactional id. It must be the only part of its append.
    pub fn to_transactional_id(id: &str, request: TransactionRequest) -> StreamAppend<'a> {
        let stream = Some(Cow::Owned(stream_of_transactional_id(id)));
        let part = StreamAppend { stream, ..StreamAppend::default() };
        part.reserved().with_change(Change::Transaction(Box::new(request)))
    }

    /// Adds the records or the consumer offset of this part to an open transaction. All parts of
    /// the append must be in that transaction, and change nothing else.
    pub fn in_transaction(mut self, transaction: &InTransaction) -> StreamAppend<'a> {
        self.transaction = Some(Box::new(transaction.clone()));
        self
    }

    /// Appends only while this process is the leader, in the leader epoch `epoch`. The condition is
    /// not sent to other nodes.
    pub fn led_in(mut self, epoch: Epoch) -> StreamAppend<'a> {
        self.leader_epoch = Some(epoch);
        self
    }

    /// The leader epoch of [`StreamAppend::led_in`].
    #[must_use]
    pub fn leader_epoch(&self) -> Option<Epoch> {
        self.leader_epoch
    }

    pub(super) fn transaction_request(&self) -> Option<&TransactionRequest> {
        self.changes.iter().find_map(|change| match change {
            Change::Transaction(request) => Some(&**request),
            _ => None,
        })
    }
}
