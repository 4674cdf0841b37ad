//! A simulated producer: a client that makes idempotent appends, and retries each until it is
//! acknowledged.
//!
//! It sends a few appends in one lane, and handles their responses in order. After a failure or a
//! timeout, it sends all unacknowledged appends again in a new lane, to any node that claims to
//! lead.

use std::collections::VecDeque;

use cairnlog_client::wire::request::{Ack, Sequence};

use super::RecordFactory;
use crate::sim::random::Random;
use crate::sim::record::{Origin, RecordHeader, SCRATCH_STREAMS};
use crate::sim::world::request::{Acknowledged, Attempt, Change, Request};

/// The most appends in a lane, and the most records in an append to the log.
const APPENDS_MAX: u64 = 3;
const RECORDS_MAX: u64 = 3;
const PADDING_BYTES_MAX: u64 = 600;
/// The longest pause before the next lane.
const PAUSE_MS_MAX: u64 = 200;
/// The longest wait for the responses of a lane. A short wait makes a retry meet its first attempt
/// in flight.
const TIMEOUT_MS_MAX: u64 = 700;

/// What a producer appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Workload {
    /// Records without a stream.
    Log,
    /// Records of streams, without conditions.
    Streams,
    /// Jobs, each under the condition of its sequence number.
    Jobs,
    /// The result of the next job, together with the position after it.
    Results,
}

/// What a response means to a producer.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim::world) enum Response {
    Acknowledged(Ack),
    /// The stream of jobs, or the consumer of the workers, is at this position instead.
    ConditionFailed {
        position: u64,
    },
    /// The log lacks earlier records of the producer, which were acknowledged below `quorum`.
    RecordsLost,
    /// Any other failure. The append may be stored or not.
    Retry,
}

/// An append that was acknowledged below `quorum`.
#[derive(Debug)]
pub(in crate::sim::world) struct UncommittedAppend {
    pub(in crate::sim::world) sequence: Sequence,
    pub(in crate::sim::world) ack: Ack,
    /// The unique numbers of its records.
    pub(in crate::sim::world) numbers: Vec<u64>,
    pub(in crate::sim::world) attempts: u64,
}

pub(in crate::sim::world) struct Producer {
    /// The index among the clients.
    index: usize,
    workload: Workload,
    ack: Ack,
    id: u64,
    next_sequence: u64,
    /// Whether the last acknowledgement under this id was at `quorum` or above.
    is_committed: bool,
    /// The next job to add or to work on, as far as this producer knows.
    position: u64,
    /// Oldest first.
    unacknowledged: VecDeque<Unacknowledged>,
    /// The number of lanes so far. Only the responses of the newest one count.
    lanes: u64,
    /// The number of appends so far.
    appends: u64,
    next_lane_ms: u64,
    /// The appends that may be lost, oldest first, under this id and earlier ones.
    pub(in crate::sim::world) uncommitted: Vec<UncommittedAppend>,
    /// The id under which an append was last refused because earlier ones are missing.
    pub(in crate::sim::world) id_at_gap: Option<u128>,
}

struct Unacknowledged {
    /// Counts the appends of the producer.
    number: u64,
    change: Change,
    first_sequence: u64,
    records: Vec<Vec<u8>>,
    attempts: u64,
    /// The response in the newest lane, until those before it have arrived.
    response: Option<Response>,
}

impl Unacknowledged {
    fn acknowledged_at(&self, ack: Ack, producer_id: u64) -> UncommittedAppend {
        let headers = self.records.iter().filter_map(|record| RecordHeader::decode(record));
        UncommittedAppend {
            sequence: Sequence { producer_id: producer_id.into(), first: self.first_sequence },
            ack,
            numbers: headers.map(|header| header.number).collect(),
            attempts: self.attempts,
        }
    }
}

impl Producer {
    pub(super) fn new(
        index: usize,
        workload: Workload,
        ack: Ack,
        factory: &mut RecordFactory,
    ) -> Producer {
        Producer {
            index,
            workload,
            ack,
            id: factory.producer_id(),
            next_sequence: 0,
            is_committed: true,
            position: 0,
            unacknowledged: VecDeque::new(),
            lanes: 0,
            appends: 0,
            next_lane_ms: 0,
            uncommitted: Vec::new(),
            id_at_gap: None,
        }
    }

    /// The requests of the next lane; none if no lane is due.
    pub(super) fn poll_requests(
        &mut self,
        now_ms: u64,
        known: Acknowledged,
        factory: &mut RecordFactory,
        random: &mut Random,
    ) -> Vec<Request> {
        if now_ms < self.next_lane_ms {
            return Vec::new();
        }
        if self.unacknowledged.is_empty() {
            for change in self.next_changes(known, random) {
                self.add_append(change, factory, random);
            }
        }
        self.lanes += 1;
        self.next_lane_ms = now_ms + 1 + random.below(TIMEOUT_MS_MAX);

        let mut requests = Vec::new();
        for append in &mut self.unacknowledged {
            append.attempts += 1;
            append.response = None;
            let attempt = Attempt { client: self.index, lane: self.lanes, append: append.number };
            requests.push(Request {
                ack: self.ack,
                change: append.change,
                sequence: Some(Sequence {
                    producer_id: self.id.into(),
                    first: append.first_sequence,
                }),
                records: append.records.clone(),
                bundle: None,
                reply_to: Some(attempt),
                known,
                follows_committed: self.is_committed && requests.is_empty(),
            });
        }
        requests
    }

    pub(super) fn handle_response(
        &mut self,
        now_ms: u64,
        attempt: Attempt,
        response: Response,
        factory: &mut RecordFactory,
        random: &mut Random,
    ) {
        if attempt.lane != self.lanes {
            return;
        }
        let mut appends = self.unacknowledged.iter_mut();
        let Some(append) = appends.find(|append| append.number == attempt.append) else { return };
        append.response = Some(response);

        while let Some(first) = self.unacknowledged.front_mut() {
            let Some(response) = first.response.take() else { return };
            match response {
                Response::Acknowledged(ack) => {
                    if let Change::Job(job) | Change::Result(job) = first.change {
                        self.position = job + 1;
                    }
                    self.is_committed = ack >= Ack::Quorum;
                    if !self.is_committed {
                        self.uncommitted.push(first.acknowledged_at(ack, self.id));
                    }
                    self.unacknowledged.pop_front();
                }
                Response::ConditionFailed { position } => {
                    self.position = position;
                    if first.attempts == 1 {
                        // A refused append does not use its sequence number up.
                        self.next_sequence = first.first_sequence;
                        self.unacknowledged.clear();
                    } else {
                        // An earlier attempt may still be in flight with that number.
                        self.restart(factory);
                    }
                }
                Response::RecordsLost => {
                    self.id_at_gap = Some(self.id.into());
                    self.restart(factory);
                }
                Response::Retry => break,
            }
        }
        self.next_lane_ms = now_ms + random.below(PAUSE_MS_MAX);
    }

    /// Continues under a new id, and no longer knows the position of the jobs.
    pub(super) fn start_over(&mut self, factory: &mut RecordFactory) {
        self.restart(factory);
        self.position = 0;
    }

    /// Abandons the unacknowledged appends, and continues under a new id.
    fn restart(&mut self, factory: &mut RecordFactory) {
        self.id = factory.producer_id();
        self.next_sequence = 0;
        self.is_committed = true;
        self.unacknowledged.clear();
    }

    fn next_changes(&self, known: Acknowledged, random: &mut Random) -> Vec<Change> {
        let count = 1 + random.below(APPENDS_MAX);
        match self.workload {
            Workload::Log => (0..count).map(|_| Change::Log { expected_lsn: None }).collect(),
            Workload::Streams => {
                (0..count).map(|_| Change::Stream(random.pick(&SCRATCH_STREAMS))).collect()
            }
            Workload::Jobs => vec![Change::Job(self.position)],
            Workload::Results if self.position < known.jobs => vec![Change::Result(self.position)],
            Workload::Results => Vec::new(),
        }
    }

    fn add_append(&mut self, change: Change, factory: &mut RecordFactory, random: &mut Random) {
        let record_count = match self.workload {
            Workload::Log => 1 + random.below(RECORDS_MAX),
            Workload::Streams | Workload::Jobs | Workload::Results => 1,
        };
        let first_sequence = self.next_sequence;
        self.next_sequence += record_count;

        let mut records = Vec::new();
        for sequence in first_sequence..self.next_sequence {
            let origin = Origin { producer_id: self.id, sequence };
            records.push(factory.record(change, Some(origin), random.below(PADDING_BYTES_MAX)));
        }
        self.appends += 1;
        self.unacknowledged.push_back(Unacknowledged {
            number: self.appends,
            change,
            first_sequence,
            records,
            attempts: 0,
            response: None,
        });
    }
}
