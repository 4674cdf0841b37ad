//! The requests and the records of simulated transactional producers.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::{
    InTransaction, ProducerEpoch, TransactionOutcome, TransactionRequest,
};
use cairnlog_engine::streams::{ProducerBatch, StreamAppend, StreamSettings};
use serde::{Deserialize, Serialize};

/// The id of each producer. It is also the name of the consumer whose offsets it commits.
pub(super) const TRANSACTIONAL_IDS: [&str; 3] = ["id0", "id1", "id2"];
pub(super) const TRANSACTIONAL_STREAMS: [&str; 2] = ["t0", "t1"];

/// What a producer wants to do in one transaction. One offset follows the records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Intent {
    /// Unique in a run.
    pub(super) number: u64,
    pub(super) records: u64,
    pub(super) outcome: TransactionOutcome,
}

/// A record of a transaction, which is stored as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Body {
    pub(super) client: usize,
    pub(super) intent: Intent,
    /// Counts the records of the transaction.
    pub(super) index: u64,
    pub(super) stream: usize,
}

/// One attempt of a request to the leader of `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Call {
    /// Unique in a run.
    pub(super) number: u64,
    pub(super) client: usize,
    pub(super) epoch: Epoch,
    pub(super) kind: CallKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    CreateStreams,
    Coordinate(TransactionRequest),
    Produce { producer: ProducerEpoch, stream: usize, batch_number: u32 },
    Offset { producer: ProducerEpoch, stream: usize, next: u64 },
}

impl Call {
    pub(super) fn parts(self, records: &[Vec<u8>]) -> Vec<StreamAppend<'_>> {
        let id = TRANSACTIONAL_IDS[self.client];
        let staged = |stream: usize, producer| {
            let transaction = InTransaction { id: id.to_owned(), producer };
            StreamAppend::to(TRANSACTIONAL_STREAMS[stream]).in_transaction(&transaction)
        };
        match self.kind {
            CallKind::CreateStreams => TRANSACTIONAL_STREAMS
                .into_iter()
                .map(|name| StreamAppend::to(name).creating(StreamSettings::default()))
                .collect(),
            CallKind::Coordinate(request) => {
                vec![StreamAppend::to_transactional_id(id, request).led_in(self.epoch)]
            }
            // A server forwards a batch to any leader.
            CallKind::Produce { producer, stream, batch_number } => {
                let batch = ProducerBatch::new(producer.producer, producer.epoch, batch_number, 1);
                vec![staged(stream, producer).records(records).with_batch(batch)]
            }
            CallKind::Offset { producer, stream, next } => {
                vec![staged(stream, producer).committing(id, next).led_in(self.epoch)]
            }
        }
    }
}
