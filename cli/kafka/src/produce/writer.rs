//! The task that stores the batches of one connection.
//!
//! It works in rounds. Each checks the batches that have arrived, and stores the oldest ones of all
//! partitions together.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use cairnlog_server::frontend::Reservation;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::decoding::Decoded;
use super::delivery::{Delivery, Reply};
use super::description::{Description, note_skews};
use super::retries::{Checksum, Retries};
use super::round::{self, Accepted, Fate};
use crate::broker::Broker;
use crate::refusal::Refusal;
use crate::wire::ErrorCode;

/// A round looks at no more batches, so that its cost does not follow the length of the queue.
const ROUND_BATCHES_MAX: usize = 2048;

/// Takes the decoded batches of a connection, and sends a result for each.
pub(super) struct Writer {
    broker: Arc<Broker>,
    arrived: mpsc::UnboundedReceiver<Delivery>,
    connected: Instant,
    must_close: watch::Sender<bool>,
    /// The batches without a result, in the order of their arrival.
    waiting: VecDeque<Accepted>,
    retries: Retries,
    retries_memory: Reservation,
}

impl Writer {
    pub(super) fn new(
        broker: &Arc<Broker>,
        arrived: mpsc::UnboundedReceiver<Delivery>,
        connected: Instant,
        must_close: watch::Sender<bool>,
    ) -> Writer {
        Writer {
            broker: Arc::clone(broker),
            arrived,
            connected,
            must_close,
            waiting: VecDeque::new(),
            retries: Retries::default(),
            retries_memory: Reservation::default(),
        }
    }

    /// Runs until the connection has dropped the queue, and each batch has its result.
    pub(super) async fn run(mut self) {
        loop {
            let mut deliveries = Vec::new();
            if self.waiting.is_empty() {
                let Some(first) = self.arrived.recv().await else { return };
                deliveries.push(first);
            }
            // Boxed, so that an idle connection does not keep these large futures.
            Box::pin(self.take_arrived(deliveries)).await;
            Box::pin(self.store_oldest()).await;
            self.account_for_retries();
        }
    }

    /// Checks and queues the batches of these deliveries, and all that have arrived after them.
    async fn take_arrived(&mut self, mut deliveries: Vec<Delivery>) {
        while let Ok(later) = self.arrived.try_recv() {
            deliveries.push(later);
        }
        let broker = Arc::clone(&self.broker);
        let batches = || deliveries.iter().flat_map(Delivery::batches);
        let streams: Vec<&str> = batches().map(|batch| batch.stream.as_str()).collect();
        let facts: Vec<_> = batches().map(|batch| batch.facts).collect();
        let described = async {
            let mut described = broker.partitions.describe(&broker, &streams, self.connected).await;
            note_skews(&broker, &facts, &mut described).await;
            described
        };
        let descriptions = unless_stranded(&broker, ErrorCode::NOT_LEADER_OR_FOLLOWER, described)
            .await
            .unwrap_or_else(|refusal| vec![Err(refusal); streams.len()]);

        self.waiting.reserve(descriptions.len());
        let batches = deliveries.into_iter().flat_map(Delivery::into_batches);
        for ((batch, reply), description) in batches.zip(descriptions) {
            self.take(batch, reply, description);
        }
    }

    /// Queues one batch, or refuses it at once.
    fn take(&mut self, batch: Decoded, reply: Reply, described: Result<Arc<Description>, Refusal>) {
        let description = match self.retries.admit(&batch.stream, batch.checksum).and(described) {
            Ok(description) => description,
            Err(refusal) => {
                self.close(&batch.stream, refusal.clone());
                return reply.send(Err(refusal));
            }
        };
        if batch.transaction.is_some()
            && let Err(refusal) = self.broker.check_first_log(&description.info)
        {
            return reply.send(Err(refusal));
        }
        match description.check(&self.broker, batch.facts) {
            Ok(()) => self.waiting.push_back(Accepted { batch, description, reply }),
            Err(refusal) => reply.send(Err(refusal)),
        }
    }

    /// Stores the oldest batches of each partition, and sends their results.
    async fn store_oldest(&mut self) {
        let broker = Arc::clone(&self.broker);
        let round: Vec<Accepted> = if self.waiting.len() <= ROUND_BATCHES_MAX {
            std::mem::take(&mut self.waiting).into()
        } else {
            self.waiting.drain(..ROUND_BATCHES_MAX).collect()
        };
        let described: Vec<_> = round.iter().map(|one| &one.description.info).collect();
        let mut fates: Vec<Fate> = round.iter().map(|_| Fate::Waits).collect();
        let storing = round::store(&broker, &round, &mut fates);
        let (stored, renewed) = tokio::join!(
            unless_stranded(&broker, ErrorCode::REQUEST_TIMED_OUT, storing),
            broker.partitions.renew(&broker, &described),
        );
        if let Err(refusal) = stored {
            for fate in fates.iter_mut().filter(|fate| matches!(fate, Fate::Waits)) {
                *fate = Fate::Failed(Box::new(refusal.clone()));
            }
        }

        let mut left = Vec::new();
        let mut failures = BTreeMap::new();
        for (mut one, fate) in round.into_iter().zip(fates) {
            if let Some(description) = renewed.get(&one.batch.stream) {
                one.description = Arc::clone(description);
            }
            match fate {
                Fate::Stored { offset, time_ms } => {
                    one.reply.send(Ok(one.description.stored(offset, time_ms)));
                }
                Fate::Refused(refusal) => one.reply.send(Err(*refusal)),
                Fate::Failed(refusal) => {
                    failures.entry(one.batch.stream.clone()).or_insert(*refusal);
                    left.push(one);
                }
                Fate::Waits => left.push(one),
            }
        }
        for one in left.into_iter().rev() {
            self.waiting.push_front(one);
        }
        if !failures.is_empty() {
            Box::pin(self.handle_failures(failures)).await;
        }
    }

    /// Refuses all batches of these streams that have arrived (PRODUCE-1).
    async fn handle_failures(&mut self, failures: BTreeMap<String, Refusal>) {
        let (of_storage, others): (BTreeMap<_, _>, BTreeMap<_, _>) = failures
            .into_iter()
            .partition(|(_, refusal)| refusal.code == ErrorCode::KAFKA_STORAGE_ERROR);
        for (stream, refusal) in &others {
            self.close(stream, refusal.clone());
        }
        self.refuse_waiting(&others);
        if of_storage.is_empty() {
            return;
        }
        // The client has sent these before it could know of the error, and will repeat them too.
        self.take_arrived(Vec::new()).await;
        for (stream, checksums) in self.refuse_waiting(&of_storage) {
            self.retries.await_again(stream, checksums);
        }
    }

    /// Refuses the waiting batches of these streams. Returns their checksums, in order.
    fn refuse_waiting<'a>(
        &mut self,
        failures: &'a BTreeMap<String, Refusal>,
    ) -> BTreeMap<&'a str, VecDeque<Checksum>> {
        let mut checksums: BTreeMap<&str, VecDeque<Checksum>> = BTreeMap::new();
        for one in std::mem::take(&mut self.waiting) {
            match failures.get_key_value(&one.batch.stream) {
                Some((stream, refusal)) => {
                    checksums.entry(stream).or_default().push_back(one.batch.checksum);
                    one.reply.send(Err(refusal.clone()));
                }
                None => self.waiting.push_back(one),
            }
        }
        checksums
    }

    /// Refuses all later batches of a stream (PRODUCE-1).
    fn close(&mut self, stream: &str, refusal: Refusal) {
        self.must_close.send_replace(true);
        self.retries.close(stream, refusal);
    }

    /// Reserves the memory for `retries`. If there is none, closes the connection, so that the
    /// client sends its retries on a new one.
    fn account_for_retries(&mut self) {
        let bytes = self.retries.memory_bytes();
        self.retries_memory.shrink_to(bytes);
        if !self.broker.config.resources.request_memory().try_grow(&mut self.retries_memory, bytes)
        {
            self.must_close.send_replace(true);
        }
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
