//! Stores the batches of producers: Produce.
//!
//! A connection has one task, the `writer`. It stores the batches of each partition in the order of
//! their arrival, and all that wait together, as a rule in one append.
//!
//! Invariants
//!  PRODUCE-1. After an error that the client retries, the connection stores no later batch of that
//!      partition, and is closed. Otherwise that batch would overtake the retry. Test:
//!      `nothing_overtakes_a_retry` in tests/kafka. After a storage error, it stays open
//!      if the partition's next batches are the refused ones, because some clients end when they
//!      lose their only broker. Test: `a_producer_waits_for_a_full_disk` there.
//!  PRODUCE-2. A connection keeps nothing for a partition without a batch on its way, and the
//!      budget counts what it keeps. Test: `a_wide_request_is_one_append` in tests/kafka.
//!
//! Bounds: a request unpacks to [`REQUEST_BYTES_MAX`].

mod decoding;
mod description;
mod retries;
mod writer;

use std::pin::pin;

use cairnlog_replication::frontend::Permission;
use futures_util::FutureExt;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::unconstrained;
use tokio::time::Instant;

use self::decoding::{REQUEST_BYTES_MAX, decode};
pub(super) use self::description::Descriptions;
use self::description::Stored;
use self::retries::{behind_failure, checksum_of};
use self::writer::{Batch, Reply, Writer};
use super::broker::Client;
use super::names::{signed, stream_of};
use super::refusal::Refusal;
use super::wire::ErrorCode;
use super::wire::messages::{
    PartitionProduceResponse, ProduceRequest, ProduceResponse, TopicProduceResponse,
};

/// Earlier versions have message sets instead of record batches.
const VERSION_MIN: i16 = 3;

/// Takes the Produce requests of one connection.
pub(super) struct Producer {
    /// `None` before the first batch. The memory budget limits this queue, because each batch holds
    /// a reservation.
    queue: Option<mpsc::UnboundedSender<Vec<Batch>>>,
    connected: Instant,
    /// Set to true after an error that the client retries (PRODUCE-1).
    must_close: watch::Sender<bool>,
}

type Outcome = Result<oneshot::Receiver<Result<Stored, Refusal>>, Refusal>;

/// A request whose batches are being stored.
pub(super) struct Submitted(Vec<(String, Vec<(i32, Outcome)>)>);

impl Producer {
    pub(super) fn new(must_close: watch::Sender<bool>) -> Producer {
        Producer { queue: None, connected: Instant::now(), must_close }
    }

    /// Hands the batches of a request to the writer.
    pub(super) async fn submit(
        &mut self,
        client: &Client,
        version: i16,
        request: ProduceRequest,
        frame_bytes: usize,
    ) -> Submitted {
        let checked = check_request(version, &request);
        let transactional_id = request.transactional_id.as_deref();
        let mut bytes_left = REQUEST_BYTES_MAX;
        let mut batches = Vec::new();
        let mut topics = Vec::new();
        for topic in request.topic_data {
            let mut partitions = Vec::with_capacity(topic.partition_data.len());
            for data in topic.partition_data {
                let submitted = async {
                    checked.clone()?;
                    let stream = stream_of(&topic.name, data.index)?;
                    client.check(Permission::Append, &stream)?;
                    if *self.must_close.borrow() {
                        return Err(behind_failure());
                    }
                    let records = data.records.unwrap_or_default();
                    let decoding =
                        decode(client, transactional_id, &records, frame_bytes, &mut bytes_left);
                    let decoded = self.send_before_waiting(client, &mut batches, decoding).await?;
                    let (sender, result) = oneshot::channel();
                    let reply = Reply { sender, checksum: checksum_of(&records) };
                    batches.push(Batch { stream, decoded, reply });
                    Ok(result)
                };
                let outcome: Outcome = submitted.await;
                if outcome.as_ref().is_err_and(Refusal::is_retriable) {
                    self.must_close.send_replace(true);
                }
                partitions.push((data.index, outcome));
            }
            topics.push((topic.name, partitions));
        }
        self.send(client, batches);
        Submitted(topics)
    }

    /// Connections that waited for memory while they held some could block each other.
    async fn send_before_waiting<T>(
        &mut self,
        client: &Client,
        batches: &mut Vec<Batch>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        if let Some(result) = unconstrained(&mut work).now_or_never() {
            return result;
        }
        self.send(client, std::mem::take(batches));
        work.await
    }

    fn send(&mut self, client: &Client, batches: Vec<Batch>) {
        if batches.is_empty() {
            return;
        }
        let queue = self.queue.get_or_insert_with(|| {
            let (queue, arrived) = mpsc::unbounded_channel();
            let writer =
                Writer::new(&client.broker, arrived, self.connected, self.must_close.clone());
            tokio::spawn(writer.run());
            queue
        });
        // If the task has ended, the replies are dropped, which their receivers notice.
        let _ = queue.send(batches);
    }
}

impl Submitted {
    /// A request of which no batch is stored.
    pub(super) fn refused(request: ProduceRequest, refusal: &Refusal) -> Submitted {
        let mut topics = Vec::new();
        for topic in request.topic_data {
            let partitions = topic.partition_data.iter();
            let outcomes = partitions.map(|data| (data.index, Err(refusal.clone()))).collect();
            topics.push((topic.name, outcomes));
        }
        Submitted(topics)
    }

    pub(super) fn partition_count(&self) -> usize {
        self.0.iter().map(|(_, partitions)| partitions.len()).sum()
    }

    /// Waits for the result of each batch.
    pub(super) async fn response(self) -> ProduceResponse {
        let mut responses = Vec::new();
        for (name, partitions) in self.0 {
            let mut partition_responses = Vec::new();
            for (index, outcome) in partitions {
                let result = match outcome {
                    Ok(result) => result.await.unwrap_or_else(|_| Err(behind_failure())),
                    Err(refusal) => Err(refusal),
                };
                partition_responses.push(partition_response(index, result));
            }
            responses.push(TopicProduceResponse { name, partition_responses });
        }
        ProduceResponse { responses, ..Default::default() }
    }
}

fn partition_response(index: i32, result: Result<Stored, Refusal>) -> PartitionProduceResponse {
    let mut response = PartitionProduceResponse {
        index,
        base_offset: -1,
        log_append_time_ms: -1,
        log_start_offset: -1,
        ..Default::default()
    };
    match result {
        Ok(stored) => {
            response.base_offset = signed(stored.offset);
            response.log_append_time_ms = stored.time_ms.map_or(-1, signed);
            response.log_start_offset = signed(stored.first_offset);
        }
        Err(refusal) => {
            response.error_code = refusal.code;
            response.error_message = Some(refusal.text);
        }
    }
    response
}

fn check_request(version: i16, request: &ProduceRequest) -> Result<(), Refusal> {
    if version < VERSION_MIN {
        let text = "use a client for Kafka 0.11 or later";
        Err(Refusal::new(ErrorCode::UNSUPPORTED_VERSION, text))
    } else if !(-1..=1).contains(&request.acks) {
        Err(Refusal::new(ErrorCode::INVALID_REQUIRED_ACKS, "acks must be 0, 1 or all"))
    } else {
        Ok(())
    }
}
