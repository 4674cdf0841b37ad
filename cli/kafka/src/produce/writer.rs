//! The task that stores the batches of one connection.
//!
//! It works in rounds. Each checks the batches that have arrived, queues them by partition, and
//! stores the oldest ones of all partitions together.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use cairnlog_replication::frontend::{OrderedWriter, PieceReceipt, Reservation};
use cairnlog_replication::{Ack, ClientError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::decoding::Decoded;
use super::description::{Description, Stored, note_skews};
use super::retries::{Checksum, Retries};
use crate::broker::Broker;
use crate::refusal::Refusal;
use crate::wire::ErrorCode;

/// A batch on its way to the writer.
pub(super) struct Batch {
    pub(super) stream: String,
    pub(super) decoded: Decoded,
    pub(super) reply: Reply,
}

/// The promise of a result for one batch.
pub(super) struct Reply {
    pub(super) sender: oneshot::Sender<Result<Stored, Refusal>>,
    pub(super) checksum: Checksum,
}

impl Reply {
    fn send(self, result: Result<Stored, Refusal>) {
        // The connection may have ended.
        let _ = self.sender.send(result);
    }
}

/// A partition with batches that have no result yet.
struct Partition {
    description: Arc<Description>,
    pieces: OrderedWriter,
    /// One for each piece.
    replies: VecDeque<Reply>,
}

pub(super) struct Writer {
    broker: Arc<Broker>,
    arrived: mpsc::UnboundedReceiver<Vec<Batch>>,
    connected: Instant,
    must_close: watch::Sender<bool>,
    /// By their streams (PRODUCE-2).
    partitions: BTreeMap<String, Partition>,
    retries: Retries,
    retries_memory: Reservation,
}

impl Writer {
    pub(super) fn new(
        broker: &Arc<Broker>,
        arrived: mpsc::UnboundedReceiver<Vec<Batch>>,
        connected: Instant,
        must_close: watch::Sender<bool>,
    ) -> Writer {
        Writer {
            broker: Arc::clone(broker),
            arrived,
            connected,
            must_close,
            partitions: BTreeMap::new(),
            retries: Retries::default(),
            retries_memory: Reservation::default(),
        }
    }

    /// Runs until the connection has dropped the queue, and each batch has its result.
    pub(super) async fn run(mut self) {
        loop {
            let mut batches = Vec::new();
            if self.partitions.is_empty() {
                let Some(first) = self.arrived.recv().await else { return };
                batches = first;
            }
            // Boxed, so that an idle connection does not keep these large futures.
            Box::pin(self.take_arrived(batches)).await;
            Box::pin(self.store_oldest()).await;
            self.account_for_retries();
        }
    }

    /// Checks and queues these batches, and all that have arrived after them.
    async fn take_arrived(&mut self, mut batches: Vec<Batch>) {
        while let Ok(later) = self.arrived.try_recv() {
            batches.extend(later);
        }
        let broker = Arc::clone(&self.broker);
        let streams: Vec<&str> = batches.iter().map(|batch| batch.stream.as_str()).collect();
        let facts: Vec<_> = batches.iter().map(|batch| batch.decoded.facts).collect();
        let described = async {
            let mut described = broker.partitions.describe(&broker, &streams, self.connected).await;
            note_skews(&broker, &facts, &mut described).await;
            described
        };
        let descriptions = unless_stranded(&broker, ErrorCode::NOT_LEADER_OR_FOLLOWER, described)
            .await
            .unwrap_or_else(|refusal| vec![Err(refusal); streams.len()]);
        for (batch, description) in batches.into_iter().zip(descriptions) {
            self.take(batch, description).await;
        }
    }

    async fn take(&mut self, batch: Batch, description: Result<Arc<Description>, Refusal>) {
        let Batch { stream, decoded: Decoded { piece, facts, is_transactional }, reply } = batch;
        let admitted = self.retries.admit(&stream, reply.checksum).and(description);
        let description = match admitted {
            Ok(description) => description,
            Err(refusal) => return self.close(&stream, &refusal, [reply]),
        };
        let accepted = async {
            if is_transactional {
                self.broker.check_first_log(&description.info)?;
            }
            description.accept(&self.broker, facts).await
        };
        let accepted = unless_stranded(&self.broker, ErrorCode::NOT_LEADER_OR_FOLLOWER, accepted);
        let description = match accepted.await.and_then(|accepted| accepted) {
            Ok(description) => description,
            Err(refusal) if refusal.is_retriable() => {
                return self.close(&stream, &refusal, [reply]);
            }
            Err(refusal) => return reply.send(Err(refusal)),
        };

        let partition = self.partitions.entry(stream).or_insert_with(|| {
            // Clients name a topic, and cannot know that it was deleted and created again.
            let pieces = OrderedWriter::new(&self.broker.streams, &description.info, Ack::Quorum);
            Partition {
                description: Arc::clone(&description),
                pieces: pieces.following_name().outliving_refusals(),
                replies: VecDeque::with_capacity(1),
            }
        });
        partition.description = description;
        partition.pieces.push(piece);
        partition.replies.push_back(reply);
    }

    /// Stores the oldest batches of each partition, and sends their results.
    async fn store_oldest(&mut self) {
        let broker = Arc::clone(&self.broker);
        let mut descriptions = Vec::with_capacity(self.partitions.len());
        let mut writers = Vec::with_capacity(self.partitions.len());
        for Partition { description, pieces, .. } in self.partitions.values_mut() {
            descriptions.push(description);
            writers.push(pieces);
        }
        let appended = OrderedWriter::next_receipts_of_all(writers);
        let appended = unless_stranded(&broker, ErrorCode::REQUEST_TIMED_OUT, appended);
        let (appended, ()) = tokio::join!(appended, broker.partitions.renew(&broker, descriptions));

        let results = match appended {
            Ok(results) => results,
            Err(refusal) => {
                for (stream, partition) in std::mem::take(&mut self.partitions) {
                    self.close(&stream, &refusal, partition.replies);
                }
                return;
            }
        };
        let mut failures = Vec::new();
        for ((stream, partition), result) in self.partitions.iter_mut().zip(results) {
            if let Err(refusal) = partition.reply(&broker, result) {
                failures.push((stream.clone(), refusal));
            }
        }
        self.partitions.retain(|_, partition| !partition.replies.is_empty());
        self.handle_failures(failures).await;
    }

    /// Refuses all batches of these streams that have arrived (PRODUCE-1).
    async fn handle_failures(&mut self, failures: Vec<(String, Refusal)>) {
        let (of_storage, others): (Vec<_>, Vec<_>) = failures
            .into_iter()
            .partition(|(_, refusal)| refusal.code == ErrorCode::KAFKA_STORAGE_ERROR);
        for (stream, refusal) in others {
            let replies = self.take_replies(&stream);
            self.close(&stream, &refusal, replies);
        }
        if of_storage.is_empty() {
            return;
        }
        // The client has sent these before it could know of the error, and will repeat them too.
        Box::pin(self.take_arrived(Vec::new())).await;
        for (stream, refusal) in of_storage {
            let replies = self.take_replies(&stream);
            self.retries.await_again(&stream, replies.iter().map(|reply| reply.checksum).collect());
            for reply in replies {
                reply.send(Err(refusal.clone()));
            }
        }
    }

    fn take_replies(&mut self, stream: &str) -> VecDeque<Reply> {
        self.partitions.remove(stream).map(|partition| partition.replies).unwrap_or_default()
    }

    /// Refuses these batches of a stream, and all later ones (PRODUCE-1).
    fn close(&mut self, stream: &str, refusal: &Refusal, replies: impl IntoIterator<Item = Reply>) {
        self.must_close.send_replace(true);
        self.retries.close(stream, refusal.clone());
        for reply in replies {
            reply.send(Err(refusal.clone()));
        }
    }

    /// Without memory for the awaited retries, the client has to send them on a new connection.
    fn account_for_retries(&mut self) {
        let bytes = self.retries.memory_bytes();
        self.retries_memory.shrink_to(bytes);
        if !self.broker.config.resources.request_memory().try_grow(&mut self.retries_memory, bytes)
        {
            self.must_close.send_replace(true);
        }
    }
}

impl Partition {
    /// Sends the results of an append. Returns an error that concerns all remaining batches.
    fn reply(
        &mut self,
        broker: &Broker,
        result: Result<Vec<PieceReceipt>, ClientError>,
    ) -> Result<(), Refusal> {
        let results = match result {
            Ok(receipts) => {
                receipts.iter().map(|receipt| Ok(self.description.stored(receipt))).collect()
            }
            Err(error) => {
                let refusal = broker.refusal_of_change(&self.description.info.name, error);
                if refusal.is_retriable() || self.pieces.has_failed() {
                    return Err(refusal);
                }
                vec![Err(refusal)]
            }
        };
        let replies = std::iter::from_fn(|| self.replies.pop_front());
        for (result, reply) in results.into_iter().zip(replies) {
            reply.send(result);
        }
        Ok(())
    }
}

/// Gives up `work` with this code if the node is cut off, so that the client tries another one.
async fn unless_stranded<T>(
    broker: &Broker,
    code: ErrorCode,
    work: impl Future<Output = T>,
) -> Result<T, Refusal> {
    tokio::select! {
        biased;
        result = work => Ok(result),
        () = broker.cluster.stranded() => {
            Err(Refusal::new(code, "this node knows no leader: it may be cut off from the others"))
        }
    }
}
