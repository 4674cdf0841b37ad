//! Answers appends when they have reached their ack level.
//!
//! One task waits for all appends of the callers in its runtime. The thread of the node wakes only
//! this task: to wake one for each append would cost more than the append.
//!
//! Invariants
//!  L1. An answer is based only on the progress of the epoch in which the records were appended. If
//!      that epoch has ended, the outcome is unknown.
//!      test `no_promise_is_broken` in tests/cluster.rs
//!
//! Bounds: `Log::room` for bytes that are not durable. Abandoned appends are forgotten before a
//! queue grows.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use cairnlog_engine::streams::{StreamError, StreamPlace};
use cairnlog_engine::{Epoch, LsnRange, OrderedAppender, Ticket};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::driver::node_status::AckProgress;
use crate::node::read::look::Stopped;
use crate::node::{Log, failure};
use crate::producers::Admitted;
use crate::protocol::node_id::NodeId;
use crate::wire::request::{Ack, Failure, Outcome, Reason, Response};

/// Appends that are taken from the queue together.
const AT_ONCE: usize = 256;
const LEVELS: usize = 4;

/// The queue to the task.
#[derive(Clone, Debug)]
pub(crate) struct Answers {
    queue: UnboundedSender<Placed>,
    /// The task runs beside the loop of the node, which then learns of new records at once. From
    /// another thread, the task tells it of all new ones together.
    is_near: bool,
}

/// Records that are durable on this node, unless the caller asked for `buffered`.
#[derive(Debug)]
pub(in crate::node) struct Written {
    pub(in crate::node) ack: Ack,
    pub(in crate::node) epoch: Epoch,
    pub(in crate::node) lsns: LsnRange,
}

/// An append that has its place in the log, or will never be there.
#[derive(Debug)]
pub(crate) struct Placed {
    pub(in crate::node) came: Instant,
    /// The write, and its entry in the table of producers. `None` if nothing is written.
    pub(crate) write: Option<(Ticket, Option<Admitted>)>,
    /// What the write holds of `Log::room`.
    pub(in crate::node) permits: u32,
    pub(in crate::node) written: Written,
    /// For an append to streams: the places of its parts, or why it was refused. Then the LSNs are
    /// those of the records on which the refusal rests.
    pub(in crate::node) streams: Option<Result<Vec<StreamPlace>, StreamError>>,
    /// If nothing is written: fails when the log has refused records since, because then the answer
    /// may rest on those.
    pub(in crate::node) unless_refused: Option<OrderedAppender>,
    /// `None` when the caller has its answer.
    pub(crate) answer: Option<oneshot::Sender<Response>>,
}

impl Answers {
    /// For the runtime of the node.
    pub(in crate::node) fn new() -> (Answers, UnboundedReceiver<Placed>) {
        let (queue, receiver) = unbounded_channel();
        (Answers { queue, is_near: true }, receiver)
    }

    /// Starts a task in the runtime of the caller.
    pub(crate) fn spawn(log: &Arc<Log>) -> Answers {
        let (answers, queue) = Answers::new();
        tokio::spawn(answer(Arc::downgrade(log), queue, false));
        Answers { is_near: false, ..answers }
    }

    /// Whether the task has ended, with its runtime or the log.
    pub(crate) fn have_ended(&self) -> bool {
        self.queue.is_closed()
    }

    /// Has an append answered.
    pub(crate) fn add(&self, log: &Log, placed: Placed) {
        if self.is_near && placed.write.is_some() {
            log.handle.tell_appended();
        }
        // Without the task there is no answer, which the caller notices.
        let _ = self.queue.send(placed);
    }
}

/// The failure for an append without an answer.
pub(crate) fn unanswered() -> Failure {
    let text = "the storage of this node failed: the records may be stored or not";
    failure(Outcome::Unknown, Reason::Storage, text)
}

/// Answers all appends of a queue.
pub(in crate::node) async fn answer(
    log: Weak<Log>,
    mut queue: UnboundedReceiver<Placed>,
    is_near: bool,
) {
    let mut new = Vec::with_capacity(AT_ONCE);
    if queue.recv_many(&mut new, AT_ONCE).await == 0 {
        return;
    }
    let (mut checks, mut progress) = {
        let Some(now) = log.upgrade() else { return };
        (now.handle.append_checks(), now.handle.ack_progress())
    };
    let mut writing: VecDeque<Placed> = VecDeque::new();
    let mut waiting: [VecDeque<Placed>; LEVELS] = Default::default();
    let mut has_callers = true;
    while has_callers || !writing.is_empty() {
        let Some(now) = log.upgrade() else { return };
        if !is_near && !new.is_empty() {
            now.handle.tell_appended();
        }
        let reached = progress.borrow_and_update().clone();
        for mut one in new.drain(..) {
            if one.written.ack == Ack::Buffered {
                answer_if_there(&now, &mut one, &reached);
            }
            match one.write {
                Some(_) => writing.push_back(one),
                None => wait(&mut waiting, one),
            }
        }
        end_writes(&now, &mut writing, &mut waiting);
        for level in &mut waiting {
            while level.front_mut().is_some_and(|one| answer_if_there(&now, one, &reached)) {
                level.pop_front();
            }
        }
        drop(now);
        let is_waiting = waiting.iter().any(|level| !level.is_empty());
        let is_alive = tokio::select! {
            count = queue.recv_many(&mut new, AT_ONCE), if has_callers => {
                has_callers = count > 0;
                true
            }
            changed = checks.changed(), if !writing.is_empty() => changed.is_ok(),
            changed = progress.changed(), if is_waiting => changed.is_ok(),
        };
        if !is_alive {
            // The loop of the node has ended: its log takes nothing more, but still knows what
            // became of these.
            for Placed { write, answer, .. } in writing {
                let Some(((ticket, _), answer)) = write.zip(answer) else { continue };
                if let (Err(error), Some(now)) = (ticket.await, log.upgrade()) {
                    let _ = answer.send(Response::Failed(now.refusal(&error)));
                }
            }
            if let Some(now) = log.upgrade() {
                now.room.close();
            }
            return;
        }
    }
}

/// Has an append wait for its level, in the order of the log.
fn wait(waiting: &mut [VecDeque<Placed>; LEVELS], one: Placed) {
    let level = &mut waiting[one.written.ack as usize];
    if level.len() == level.capacity() {
        level.retain(|one| one.answer.as_ref().is_some_and(|answer| !answer.is_closed()));
    }
    let end = |one: &Placed| (one.written.epoch, one.written.lsns.end);
    let place = level.partition_point(|other| end(other) <= end(&one));
    level.insert(place, one);
}

/// Takes the results of writes, in their order.
fn end_writes(log: &Log, writing: &mut VecDeque<Placed>, waiting: &mut [VecDeque<Placed>; LEVELS]) {
    while let Some((ticket, _)) = writing.front_mut().and_then(|first| first.write.as_mut()) {
        // No wake from another thread: the log wakes the event loop, which changes `append_checks`.
        let written = Pin::new(ticket).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(written) = written else { return };
        let mut one = writing.pop_front().expect("looked at above");
        let (_, admitted) = one.write.take().expect("looked at above");
        if let Some(admitted) = admitted {
            log.settle(one.written.epoch, admitted, written.is_ok());
        }
        log.room.add_permits(usize::try_from(one.permits).unwrap_or(0));
        match written {
            Err(error) => one.send(Response::Failed(log.refusal(&error))),
            Ok(_) if one.answer.is_none() => {}
            Ok(_) => wait(waiting, one),
        }
    }
}

impl Placed {
    pub(in crate::node) fn new(
        written: Written,
        unless_refused: Option<OrderedAppender>,
        write: Option<(Ticket, Option<Admitted>)>,
        streams: Option<Result<Vec<StreamPlace>, StreamError>>,
    ) -> Placed {
        let came = Instant::now();
        let permits = 0;
        let answer = None;
        Placed { came, write, permits, written, streams, unless_refused, answer }
    }

    fn send(&mut self, response: Response) {
        // The caller may have gone.
        let _ = self.answer.take().map(|answer| answer.send(response));
    }
}

/// Answers an append whose records have reached their level, or never will.
fn answer_if_there(log: &Log, one: &mut Placed, progress: &AckProgress) -> bool {
    let Some(response) = at_level(&one.written, progress, log.site.config.node) else {
        return false;
    };
    if matches!(response, Response::Appended { .. }) {
        log.latencies.note(one.came);
    }
    let refused = one.unless_refused.as_ref().and_then(|since| since.check_refusals().err());
    let response = match (response, one.streams.take(), refused) {
        (Response::Appended { .. }, _, Some(error)) => {
            Response::Failed(failure(Outcome::Retryable, Reason::Storage, error.to_string()))
        }
        (Response::Appended { lsns, epoch, ack, replicas }, Some(Ok(places)), None) => {
            Response::AppendedToStreams { lsns, epoch, ack, replicas, places }
        }
        (Response::Appended { .. }, Some(Err(error)), None) => Stopped::Refused(error).into(),
        (response, _, _) => response,
    };
    one.send(response);
    true
}

impl Log {
    /// Waits until the records have reached their ack level, or are durable here while the leader
    /// runs degraded. Fails if the epoch ends first.
    pub(in crate::node) async fn wait_for_level(&self, taken: &Written) -> Response {
        let mut progress = self.handle.ack_progress();
        loop {
            let reached = at_level(taken, &progress.borrow_and_update(), self.site.config.node);
            if let Some(response) = reached {
                return response;
            }
            if progress.changed().await.is_err() {
                return Response::Failed(unanswered());
            }
        }
    }
}

/// The response to an append that has reached its level, or never will. `None` before that.
fn at_level(taken: &Written, progress: &AckProgress, own: NodeId) -> Option<Response> {
    let Written { ack, epoch, lsns } = taken;
    let end = lsns.end;
    if progress.led != Some(*epoch) {
        let text = "another epoch started before the records reached their ack level: they may be stored or not";
        return Some(Response::Failed(failure(Outcome::Unknown, Reason::NotLeading(None), text)));
    }
    let is_there = match ack {
        Ack::Buffered => true,
        Ack::Local => progress.durable_lsn >= end,
        Ack::Quorum => progress.is_on_quorum(end),
        // `all_lsn` alone means nothing if no other replica is in service.
        Ack::All => progress.is_on_quorum(end) && progress.all_lsn >= end,
    };
    let is_degraded = progress.degraded && progress.durable_lsn >= end;
    let (ack, replicas) = match ack {
        _ if !is_there && !is_degraded => return None,
        Ack::Buffered => (Ack::Buffered, Vec::new()),
        Ack::Quorum | Ack::All if is_there => (*ack, progress.having(end)),
        _ => (Ack::Local, vec![own]),
    };
    Some(Response::Appended { lsns: lsns.clone(), epoch: *epoch, ack, replicas })
}
