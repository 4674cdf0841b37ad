//! The task that sends the responses to appends. It drives an [`Acknowledger`].
//!
//! One task serves all callers of a runtime. The event loop, which runs the replication protocol,
//! wakes only this task, because waking one task for each append would cost more than the append.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use cairnlog_client::wire::messages::Response;
use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::admission::{Acknowledgement, Acknowledger, Caller, PendingAppend, Rejection, Reply};
use crate::node::error::RequestError;
use crate::node::{Log, failure};

/// The maximum number of appends that the task receives from its queue at once.
const RECEIVE_BATCH_MAX: usize = 256;

/// The handle of a [`ResponderTask`].
#[derive(Clone, Debug)]
pub(crate) struct Responder {
    queue: UnboundedSender<QueuedAppend>,
    runtime: Runtime,
}

/// Waits for the ack levels of the appends that its [`Responder`]s queue.
pub(crate) struct ResponderTask {
    queue: UnboundedReceiver<QueuedAppend>,
    runtime: Runtime,
}

/// Where a responder runs. That decides who wakes the event loop to start the write of new records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Runtime {
    /// With the event loop. A wake-up is cheap here, so each append causes one.
    OfNode,
    /// In another thread. The task wakes the event loop once for all appends in its queue.
    OfFrontEnd,
}

#[derive(Debug)]
struct QueuedAppend {
    append: PendingAppend,
    caller: ResponseSender,
}

/// The channel on which the caller of an append receives its response.
#[derive(Debug)]
pub(super) struct ResponseSender {
    /// When the request arrived, for the latency.
    pub(super) arrived: Instant,
    pub(super) sender: oneshot::Sender<TimedResponse>,
}

/// The response to an append, plus its timestamp, for which the wire format of [`Response`] has no
/// field.
#[derive(Debug)]
pub(crate) struct TimedResponse {
    pub(crate) response: Response,
    /// As [`Acknowledgement::time_ms`].
    pub(crate) time_ms: Option<u64>,
}

impl From<Failure> for TimedResponse {
    fn from(failure: Failure) -> TimedResponse {
        TimedResponse { response: Response::Failed(failure), time_ms: None }
    }
}

impl Caller for ResponseSender {
    fn is_gone(&self) -> bool {
        self.sender.is_closed()
    }
}

impl Responder {
    fn new(runtime: Runtime) -> (Responder, ResponderTask) {
        let (sender, receiver) = unbounded_channel();
        (Responder { queue: sender, runtime }, ResponderTask { queue: receiver, runtime })
    }

    /// A responder whose task the caller will run in the runtime of the node.
    pub(super) fn in_node_runtime() -> (Responder, ResponderTask) {
        Responder::new(Runtime::OfNode)
    }

    /// Starts a responder in the current runtime, which is that of a front end.
    pub(crate) fn spawn(log: &Arc<Log>) -> Responder {
        let (responder, task) = Responder::new(Runtime::OfFrontEnd);
        tokio::spawn(task.run(Arc::downgrade(log)));
        responder
    }

    /// Whether the task has ended, because its runtime has shut down or the log has closed.
    pub(crate) fn has_ended(&self) -> bool {
        self.queue.is_closed()
    }

    /// Registers an append, so that its caller gets a response when the ack level is reached.
    pub(super) fn add(&self, log: &Log, append: PendingAppend, caller: ResponseSender) {
        if self.runtime == Runtime::OfNode && append.has_write() {
            log.handle.notify_appended();
        }
        // If the task has ended, this drops the sender, which the caller notices.
        let _ = self.queue.send(QueuedAppend { append, caller });
    }
}

impl ResponderTask {
    /// Sends responses until the log has ended, or until all [`Responder`]s are dropped and no
    /// write is in flight. The task does not keep the log alive while it waits.
    pub(crate) async fn run(mut self, weak_log: Weak<Log>) {
        let mut queued = Vec::with_capacity(RECEIVE_BATCH_MAX);
        // Wait for the first append. 0 means that the channel has closed.
        if self.queue.recv_many(&mut queued, RECEIVE_BATCH_MAX).await == 0 {
            return;
        }
        let Some(log) = weak_log.upgrade() else { return };
        let mut acknowledger = Acknowledger::new(log.context.config.node);
        let mut log_changes = log.handle.append_checks();
        let mut progress = log.ack_progress();
        drop(log);

        let mut has_responders = true;
        while has_responders || acknowledger.has_writes_in_flight() {
            let Some(log) = weak_log.upgrade() else { return };
            if self.runtime == Runtime::OfFrontEnd && !queued.is_empty() {
                log.handle.notify_appended();
            }
            let current_progress = progress.borrow_and_update().clone();
            for QueuedAppend { append, caller } in queued.drain(..) {
                acknowledger.add(append, caller);
            }
            collect_ended_writes(&log, &mut acknowledger);
            while let Some(reply) = acknowledger.poll_response(&current_progress) {
                send(&log, reply);
            }
            drop(log);

            let is_loop_running = tokio::select! {
                count = self.queue.recv_many(&mut queued, RECEIVE_BATCH_MAX), if has_responders => {
                    has_responders = count > 0;
                    true
                }
                changed = log_changes.changed(), if acknowledger.has_writes_in_flight() => {
                    changed.is_ok()
                }
                changed = progress.changed(), if acknowledger.needs_progress() => changed.is_ok(),
                else => return,
            };
            if !is_loop_running {
                return report_failed_writes(&weak_log, acknowledger).await;
            }
        }
    }
}

/// Passes the results of the writes that have ended to the acknowledger and the admitter.
fn collect_ended_writes(log: &Log, acknowledger: &mut Acknowledger<ResponseSender>) {
    // The tickets need no waker: the log wakes the event loop, and that wakes this task.
    let mut context = Context::from_waker(Waker::noop());
    while let Some(ticket) = acknowledger.oldest_write()
        && let Poll::Ready(result) = Pin::new(ticket).poll(&mut context)
    {
        let write = acknowledger.handle_write_result(result);
        log.appends.handle_finished_write(&write);
    }
}

/// After the event loop has ended, no append reaches its level any more. The log still reports why
/// a write has failed, which tells a client more than [`no_response`].
async fn report_failed_writes(weak_log: &Weak<Log>, acknowledger: Acknowledger<ResponseSender>) {
    for (ticket, caller) in acknowledger.into_awaited_writes() {
        if let Err(error) = ticket.await
            && let Some(log) = weak_log.upgrade()
        {
            send(&log, Reply { caller, result: Err(error.into()) });
        }
    }
    if let Some(log) = weak_log.upgrade() {
        // Fail the appends that are waiting for permits.
        log.appends.budget.close();
    }
}

fn send(log: &Log, reply: Reply<ResponseSender>) {
    let Reply { caller, result } = reply;
    // Only these responses have waited for their ack level, so only they count as latency samples.
    if matches!(result, Ok(_) | Err(Rejection::Stream(_))) {
        log.appends.latencies.record(caller.arrived);
    }
    if let Ok(acknowledgement) = &result {
        log.appends.record_acknowledgement(acknowledgement);
    }
    let response = match result {
        Ok(acknowledgement) => response_of(acknowledgement),
        Err(Rejection::Stream(error)) => {
            TimedResponse { response: RequestError::Refused(error).into(), time_ms: None }
        }
        Err(rejection) => log.failure_of(&rejection).into(),
    };
    // The caller may have stopped waiting.
    let _ = caller.sender.send(response);
}

fn response_of(acknowledgement: Acknowledgement) -> TimedResponse {
    let Acknowledgement { lsns, epoch, level, positions, time_ms } = acknowledgement;
    let ack = level.ack;
    let replicas = level.replicas;
    let response = match positions {
        None => Response::Appended { lsns, epoch, ack, replicas },
        Some(places) => Response::AppendedToStreams { lsns, epoch, ack, replicas, places },
    };
    TimedResponse { response, time_ms }
}

/// The failure for an append whose responder has ended.
pub(crate) fn no_response() -> Failure {
    let text = "the storage of this node failed: the records may or may not be stored";
    failure(Outcome::Unknown, Reason::Storage, text)
}
