//! Drives the admission of appends on a simulated node, as `node::append` does in a server.
//!
//! The requests of one lane must be admitted in order.
//!
//! The simulation runs the server's own state machines. Where a server task would await, the lane
//! stays queued instead, and is retried after the node's next event.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::cold::{ColdAccess, with_cold_access};
use cairnlog_engine::errors::AppendError;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::{Log, Lsn, OrderedAppender};
use cairnlog_protocol::drain::Intake;
use cairnlog_protocol::node_id::NodeId;

use super::LEASE_MS;
use super::request::Request;
use crate::admission::{
    AckTarget, Acknowledger, Admission, Admitter, Append, Caller, Confirmation, LeaderLog,
    PendingAppend, Rejection, Reply,
};
use crate::driver::ack_progress::AckProgress;
use crate::driver::weak_acks::WeakAcks;

/// A lane that has waited this long is closed without a response.
const LANE_TIMEOUT_MS: u64 = 5000;

/// The appends in progress in one simulated process.
pub(super) struct Appends {
    pub(super) admitter: Admitter,
    acknowledger: Acknowledger<Admitted>,
    lanes: Vec<Lane>,
    /// The responses to appends that were rejected at their admission.
    rejected: VecDeque<Reply<Admitted>>,
}

/// A snapshot of the node state that admission depends on.
pub(super) struct NodeView<'a> {
    pub(super) now_ms: u64,
    pub(super) replica: &'a Replica,
    pub(super) streams: Option<&'a ReplicaStreams>,
    pub(super) progress: &'a AckProgress,
    /// Whether an append that finds no space fails, as in a server. Otherwise it waits until the
    /// disk grows.
    pub(super) is_disk_fixed: bool,
    /// Whether the event loop has found that full followers leave no quorum.
    pub(super) is_quorum_full: bool,
    pub(super) weak_acks: &'a WeakAcks,
    pub(super) intake: Intake,
}

/// What the node has to do after [`Appends::admit`].
#[derive(Default)]
pub(super) struct Needs {
    /// The log may have new records, so the event loop must wake.
    pub(super) write: bool,
    /// A lane waits for the tables.
    pub(super) tables: bool,
    /// A lane has begun to wait until a quorum confirms the leader.
    pub(super) confirmation: bool,
    /// The log has no space for an append, which may make the node hand over.
    pub(super) refusal: Option<AppendError>,
}

/// A request that has passed the admitter, with the details that the checker needs.
pub(super) struct Admitted {
    pub(super) request: Request,
    pub(super) is_duplicate: bool,
    /// Whether the leader was in degraded mode (running without a quorum) at admission.
    pub(super) was_degraded: bool,
}

impl Caller for Admitted {
    /// Always false, so that the checker also verifies responses that no client is waiting for.
    fn is_gone(&self) -> bool {
        false
    }
}

/// Requests of one client that are admitted in order. A rejection ends the lane.
struct Lane {
    appender: OrderedAppender,
    requests: VecDeque<Request>,
    /// The epoch in which the first request reached the admitter.
    epoch: Option<Epoch>,
    /// The decision about the first request, held until the node confirms that it is still leader.
    unconfirmed: Option<Unconfirmed>,
    deadline_ms: u64,
}

struct Unconfirmed {
    decision: Decision,
    since_ms: u64,
}

/// What the admitter has decided about a request.
enum Decision {
    New(PendingAppend),
    Duplicate(PendingAppend),
    Unchanged(PendingAppend, Confirmation),
    Rejected(Rejection, Confirmation),
}

impl Decision {
    /// A rejection that does not come from the admitter, and needs no leadership confirmation.
    fn failed(rejection: Rejection) -> Decision {
        Decision::Rejected(rejection, Confirmation::NotRequired)
    }

    fn confirmation(&self) -> Confirmation {
        match self {
            Decision::New(_) | Decision::Duplicate(_) => Confirmation::NotRequired,
            Decision::Unchanged(_, confirmation) | Decision::Rejected(_, confirmation) => {
                *confirmation
            }
        }
    }
}

impl Appends {
    pub(super) fn new(node: NodeId) -> Appends {
        Appends {
            admitter: Admitter::default(),
            acknowledger: Acknowledger::new(node),
            lanes: Vec::new(),
            rejected: VecDeque::new(),
        }
    }

    /// The number of lanes that are waiting for admission.
    pub(super) fn waiting_lanes(&self) -> usize {
        self.lanes.len()
    }

    /// Accepts the requests of a new lane.
    pub(super) fn open_lane(&mut self, requests: Vec<Request>, log: &Log, now_ms: u64) {
        self.lanes.push(Lane {
            appender: log.in_order(),
            requests: requests.into(),
            epoch: None,
            unconfirmed: None,
            deadline_ms: now_ms + LANE_TIMEOUT_MS,
        });
    }

    /// Passes the write results to the acknowledger and the admitter, once all writes are durable.
    ///
    /// A simulated log has no threads, so polling the ticket of a write in flight would run that
    /// write immediately, although the simulated disk must decide when the write runs.
    pub(super) fn collect_ended_writes(&mut self, log: &Log) {
        if log.durable_lsn() != log.end_lsn() {
            return;
        }
        let mut context = Context::from_waker(Waker::noop());
        while let Some(ticket) = self.acknowledger.oldest_write()
            && let Poll::Ready(result) = Pin::new(ticket).poll(&mut context)
        {
            let write = self.acknowledger.handle_write_result(result);
            self.admitter.handle_finished_write(&write);
        }
    }

    /// Admits the requests of each lane, until a request has to wait.
    pub(super) fn admit(&mut self, node: &NodeView<'_>) -> Needs {
        let mut needs = Needs::default();
        for mut lane in std::mem::take(&mut self.lanes) {
            while let Some(decision) = self.next_decision(&mut lane, node, &mut needs) {
                self.apply_decision(decision, &mut lane, node.progress);
            }
            if !lane.requests.is_empty() && node.now_ms < lane.deadline_ms {
                self.lanes.push(lane);
            }
        }
        needs
    }

    /// The next response that may be sent.
    pub(super) fn poll_response(&mut self, progress: &AckProgress) -> Option<Reply<Admitted>> {
        self.rejected.pop_front().or_else(|| self.acknowledger.poll_response(progress))
    }

    /// The decision about the first request of a lane; `None` if the request has to wait, or the
    /// lane is empty.
    fn next_decision(
        &mut self,
        lane: &mut Lane,
        node: &NodeView<'_>,
        needs: &mut Needs,
    ) -> Option<Decision> {
        let request = lane.requests.front()?;
        let progress = node.progress;
        let Some(epoch) = progress.led else {
            return Some(Decision::failed(Rejection::NotLeading));
        };
        if *lane.epoch.get_or_insert(epoch) != epoch {
            return Some(Decision::failed(Rejection::NotLeading));
        }

        if lane.unconfirmed.is_none() {
            let decision = self.decide(request, &lane.appender, epoch, node, needs)?;
            if decision.confirmation() == Confirmation::NotRequired {
                return Some(decision);
            }
            lane.unconfirmed = Some(Unconfirmed { decision, since_ms: node.now_ms });
            needs.confirmation |= !progress.is_confirmed(node.now_ms, node.now_ms, LEASE_MS);
        }

        let confirmed = lane.unconfirmed.take_if(|unconfirmed| {
            progress.is_confirmed(unconfirmed.since_ms, node.now_ms, LEASE_MS)
        });
        Some(confirmed?.decision)
    }

    /// Runs the admitter. `None` if the request has to wait.
    fn decide(
        &mut self,
        request: &Request,
        lane: &OrderedAppender,
        epoch: Epoch,
        node: &NodeView<'_>,
        needs: &mut Needs,
    ) -> Option<Decision> {
        let parts = request.parts();
        if parts.iter().any(StreamAppend::may_begin_streams)
            && let Err(error) = ReplicaStreams::switch_on(node.replica)
        {
            return Some(Decision::failed(Rejection::StreamTable(error.into())));
        }

        let append = request.as_append(&parts);
        let log = LeaderLog {
            epoch,
            is_degraded: node.progress.degraded,
            replica: node.replica,
            streams: node.streams,
            lane,
            weak_acks: node.weak_acks,
            intake: node.intake,
        };
        match self.admitter.admit(&log, &append) {
            Admission::Rejected(rejection, confirmation) => {
                Some(Decision::Rejected(rejection, confirmation))
            }
            Admission::Appended(pending) => {
                needs.write = true;
                Some(Decision::New(pending))
            }
            Admission::Duplicate(pending) => Some(Decision::Duplicate(pending)),
            Admission::DuplicateInStreams { first_lsn } => {
                let Some(streams) = node.streams else {
                    needs.tables = true;
                    return None;
                };
                Some(look_up_first_attempt(streams, &append, epoch, first_lsn))
            }
            Admission::Unchanged(pending, confirmation) => {
                Some(Decision::Unchanged(pending, confirmation))
            }
            Admission::WaitForTables => {
                needs.tables = true;
                None
            }
            Admission::WaitForWrites | Admission::WaitForHandover => None,
            Admission::Unprepared(prerequisite) => {
                let streams = node.streams.expect("the table of streams has demanded this");
                match streams.fulfill(prerequisite) {
                    Ok(()) => self.decide(request, lane, epoch, node, needs),
                    Err(error) => Some(Decision::failed(Rejection::from_stream_table_error(error))),
                }
            }
            Admission::WaitForCapacity => {
                // A server would wait for the log, which would write its buffered records.
                needs.write = node.replica.log().durable_lsn() != node.replica.log().end_lsn();
                if needs.write || !node.is_disk_fixed {
                    return None;
                }
                let rejection = refusal_for_lack_of_space(node, needs)?;
                if node.replica.make_room_for_remedy() {
                    return self.decide(request, lane, epoch, node, needs);
                }
                Some(Decision::failed(rejection))
            }
        }
    }

    /// Removes the first request from `lane`, and queues its response.
    fn apply_decision(&mut self, decision: Decision, lane: &mut Lane, progress: &AckProgress) {
        let caller = Admitted {
            request: lane.requests.pop_front().expect("the decision is about the first request"),
            is_duplicate: matches!(decision, Decision::Duplicate(_)),
            was_degraded: progress.degraded,
        };
        lane.epoch = None;
        match decision {
            Decision::New(pending)
            | Decision::Duplicate(pending)
            | Decision::Unchanged(pending, _) => {
                // A refusal ends the lane, as a rejection does.
                if pending.refusal().is_some() {
                    lane.requests.clear();
                }
                self.acknowledger.add(pending, caller);
            }
            Decision::Rejected(rejection, _) => {
                lane.requests.clear();
                self.rejected.push_back(Reply { caller, result: Err(rejection) });
            }
        }
    }
}

/// Why an append that has found no capacity in an idle log fails. `None` if it has to wait.
fn refusal_for_lack_of_space(node: &NodeView<'_>, needs: &mut Needs) -> Option<Rejection> {
    if node.replica.is_quorum_room_used_up() {
        // Any failure will do that stores nothing, and that the client retries.
        return node.is_quorum_full.then_some(Rejection::NotLeading);
    }
    let error = node.replica.log().wait_for_room().err()?;
    needs.refusal = Some(error.clone());
    Some(error.into())
}

/// For a retried stream append, reads from the log where the first attempt stored its records.
fn look_up_first_attempt(
    streams: &ReplicaStreams,
    append: &Append<'_>,
    epoch: Epoch,
    first_lsn: Lsn,
) -> Decision {
    let records_per_part = append.content.records_per_part();
    match with_cold_access(ColdAccess::Wait, || streams.places_at(first_lsn, &records_per_part)) {
        Ok((lsns, positions)) => {
            let target = AckTarget { ack: append.ack, epoch, lsns };
            Decision::Duplicate(PendingAppend::duplicate_in_streams(target, positions))
        }
        Err(error) => Decision::failed(Rejection::from_stream_table_error(error)),
    }
}
