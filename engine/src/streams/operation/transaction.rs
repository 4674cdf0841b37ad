//! The steps of a transaction, as the log stores them. Layout: FORMAT.md, "Transactions".
//!
//! These are Kafka's transactions. A producer takes over a transactional id (`Init`), begins a
//! transaction, adds records and consumer offsets, and ends it. A marker is the record that ends a
//! transaction in one stream.

use serde::{Deserialize, Serialize};

use crate::Lsn;
use crate::wal::space_use::SpaceUse;

/// A pending offset has this text as its metadata if a later commit has overtaken it, so that it
/// must not take effect. Version 0.1.4 does not know the text and commits the offset anyway. So
/// such an offset also gets the position of that later commit.
const SUPERSEDED: &str = "__cairnlog/superseded";

/// One instance of a transactional producer. A later epoch fences the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProducerEpoch {
    /// The id of the producer.
    pub producer: u64,
    /// At most 32,767.
    pub epoch: u16,
}

/// How a transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionOutcome {
    /// Its records stay, and its offsets become positions.
    Commit,
    /// Its records become holes, and its offsets are dropped.
    Abort,
}

/// The instance that may use a transactional id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Owner {
    pub(crate) current: ProducerEpoch,
    /// The epoch that the same instance had before. It may still use that to ask for `current`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) previous: Option<ProducerEpoch>,
    pub(crate) timeout_ms: u32,
    /// The timeline of the log, which changes with each restore or rollback. The instance is fenced
    /// on any other one.
    #[serde(rename = "line")]
    pub(crate) timeline: String,
}

/// The newest connection that has added to a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LastConnection {
    pub(crate) leader_epoch: u64,
    pub(crate) number: u64,
}

/// A position that a consumer gets if the transaction commits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PendingOffset {
    pub(crate) consumer: String,
    pub(crate) next: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) metadata: String,
    #[serde(skip)]
    pub(crate) sent: SentLsn,
}

impl PendingOffset {
    pub(crate) fn new(consumer: &str, next: u64, metadata: &str) -> PendingOffset {
        PendingOffset {
            consumer: consumer.to_owned(),
            next,
            metadata: metadata.to_owned(),
            sent: SentLsn(None),
        }
    }

    /// Replaces an offset that must no longer take effect, because `next` was committed.
    pub(crate) fn superseded(consumer: &str, next: u64) -> PendingOffset {
        PendingOffset::new(consumer, next, SUPERSEDED)
    }

    pub(crate) fn is_superseded(&self) -> bool {
        self.metadata == SUPERSEDED
    }
}

/// The LSN at which a pending offset was sent. It orders the offsets that one consumer has in
/// several transactions. A checkpoint stores only that order, so a loaded table has a rank or
/// `None` instead. All values are therefore equal when tables are compared.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SentLsn(pub(crate) Option<Lsn>);

impl PartialEq for SentLsn {
    fn eq(&self, _: &SentLsn) -> bool {
        true
    }
}

impl Eq for SentLsn {}

/// What an operation does to a transactional id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum TransactionStep {
    Init(Owner),
    Begin {
        time_ms: u64,
        connection: LastConnection,
    },
    /// A later connection has added to the open transaction.
    Reconnect(LastConnection),
    /// The newest `count` records of the stream belong to the transaction. They are in the same
    /// append as this operation.
    Records {
        stream: String,
        count: u64,
        bytes: u64,
    },
    Offset {
        stream: String,
        offset: PendingOffset,
    },
    /// The commits of the offsets, and the markers, follow in the same append.
    End(TransactionOutcome),
}

impl TransactionStep {
    /// A full disk lets no transaction begin, and lets each open one end.
    pub(super) fn space_use(&self) -> SpaceUse {
        match self {
            TransactionStep::Begin { .. } | TransactionStep::Records { .. } => SpaceUse::Takes,
            TransactionStep::Init(_)
            | TransactionStep::Reconnect(_)
            | TransactionStep::Offset { .. }
            | TransactionStep::End(_) => SpaceUse::Positions,
        }
    }
}
