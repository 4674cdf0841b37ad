//! A simulated transactional producer. It has one request in flight, and retries over a new
//! connection, as Kafka's clients do.

use cairnlog_client::wire::request::Ack;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::{
    ClientConnection, ProducerEpoch, TransactionOutcome, TransactionRequest,
};

use super::request::{Change, Request};
use crate::sim::random::Random;
use crate::sim::transactional::{Body, Call, CallKind, Intent, TRANSACTIONAL_STREAMS};

pub(super) const TRANSACTION_TIMEOUT_MS: u32 = 1000;
const REQUEST_TIMEOUT_MS: u64 = 300;
const RECORDS_MAX: u64 = 3;
const OUTCOMES: [(TransactionOutcome, u64); 2] =
    [(TransactionOutcome::Commit, 2), (TransactionOutcome::Abort, 1)];

#[derive(Default)]
pub(super) struct TransactionalProducer {
    pub(super) step: Step,
    /// When it sends its next request, or retries.
    pub(super) due_ms: u64,
    /// The number of the call that has not succeeded yet.
    pub(super) awaited: Option<u64>,
    connection: ClientConnection,
    batch_numbers: [u32; TRANSACTIONAL_STREAMS.len()],
}

/// The request that a producer sends until it succeeds or is refused.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Step {
    #[default]
    CreateStreams,
    Init(Option<ProducerEpoch>),
    Begin(ProducerEpoch),
    Produce(ProducerEpoch, Body),
    /// Stages this offset in the stream of the last record.
    Offset(ProducerEpoch, Body, u64),
    End(ProducerEpoch, Intent),
}

impl TransactionalProducer {
    /// The next request for the leader of `epoch`. `number` is higher than all before it.
    pub(super) fn request(
        &mut self,
        client: usize,
        number: u64,
        epoch: Epoch,
        now_ms: u64,
    ) -> Request {
        let is_retry = self.awaited.replace(number).is_some();
        self.due_ms = now_ms + REQUEST_TIMEOUT_MS;
        if is_retry || self.connection.leader_epoch != epoch.get() {
            self.connection =
                ClientConnection { leader_epoch: epoch.get(), first_number: 0, number };
        }
        // Within one epoch, a late offset could join the next transaction, as in Kafka 3.
        if is_retry && let Step::Offset(producer, ..) = self.step {
            self.step = Step::Init(Some(producer));
        }

        let mut records = Vec::new();
        let kind = match self.step {
            Step::CreateStreams => CallKind::CreateStreams,
            Step::Init(known) => CallKind::Coordinate(TransactionRequest::Init {
                timeout_ms: TRANSACTION_TIMEOUT_MS,
                new_producer: number,
                known,
            }),
            Step::Begin(producer) => {
                CallKind::Coordinate(TransactionRequest::Add(producer, self.connection))
            }
            Step::Produce(producer, body) => {
                records.push(serde_json::to_vec(&body).expect("a body has no maps"));
                let batch_number = self.batch_numbers[body.stream];
                CallKind::Produce { producer, stream: body.stream, batch_number }
            }
            Step::Offset(producer, body, next) => {
                CallKind::Offset { producer, stream: body.stream, next }
            }
            Step::End(producer, intent) => CallKind::Coordinate(TransactionRequest::End(
                producer,
                self.connection,
                intent.outcome,
            )),
        };
        let change = Change::Transactional(Call { number, client, epoch, kind });
        Request { records, ..Request::without_records(Ack::Quorum, change) }
    }

    /// The awaited call has succeeded. After it, `owner` has the id, and the records of a batch end
    /// at `next_sequence`.
    pub(super) fn handle_success(
        &mut self,
        call: Call,
        owner: Option<ProducerEpoch>,
        next_sequence: u64,
        random: &mut Random,
    ) {
        let stream = random.index(TRANSACTIONAL_STREAMS.len());
        let step = match self.step {
            Step::CreateStreams => Step::Init(None),
            Step::Init(_) => {
                self.batch_numbers.fill(0);
                Step::Begin(owner.expect("the acknowledged epoch is committed"))
            }
            Step::Begin(producer) => {
                let records = 1 + random.below(RECORDS_MAX);
                let outcome = random.pick_weighted(&OUTCOMES);
                let intent = Intent { number: call.number, records, outcome };
                Step::Produce(producer, Body { client: call.client, intent, index: 0, stream })
            }
            Step::Produce(producer, body) => {
                self.batch_numbers[body.stream] += 1;
                if body.index + 1 < body.intent.records {
                    Step::Produce(producer, Body { index: body.index + 1, stream, ..body })
                } else {
                    Step::Offset(producer, body, next_sequence)
                }
            }
            Step::Offset(producer, body, _) => Step::End(producer, body.intent),
            Step::End(producer, _) => Step::Begin(producer),
        };
        self.continue_with(step);
    }

    /// Asks for a new epoch. If that was refused, a new instance starts.
    pub(super) fn handle_refusal(&mut self) {
        self.continue_with(match self.step {
            Step::CreateStreams | Step::Init(_) => Step::CreateStreams,
            Step::Begin(producer)
            | Step::Produce(producer, _)
            | Step::Offset(producer, ..)
            | Step::End(producer, _) => Step::Init(Some(producer)),
        });
    }

    pub(super) fn continue_with(&mut self, step: Step) {
        self.step = step;
        self.awaited = None;
        self.due_ms = 0;
    }
}
