//! The sending half of a connection between nodes.
//!
//! A flow is one ordered transfer of data, such as the log from one position on. Each has a number,
//! and a QUIC stream of its own. A flow with a higher number supersedes the previous one.
//!
//! If the queue is empty and QUIC's flow control allows it, the caller writes to the stream
//! directly, which saves a task switch. Otherwise the data is queued, and the writer's background
//! task sends it. That task also lets another thread compress the data that needs it.
//!
//! Invariants
//!  QUIC-WRITER-1. The bytes of one flow are sent in order. Test: `messages_keep_their_order` in
//!      `tests/quic.rs`.
//!  QUIC-WRITER-2. Either `WriterState` or the background task owns the stream. No caller writes
//!      directly while the task owns the stream or data is queued. Asserted in `next_data`.
//!  QUIC-WRITER-3. Queueing data of a newer flow resets the stream of the previous flow and drops
//!      its waiting data. Test: `a_newer_stream_ends_the_older_one` in `tests/quic.rs`.
//!
//! Bounds: none of its own. The replication protocol limits the unacknowledged bytes of a leader.
//!
//! Threads: any thread may queue data. The lock is held only while quinn stores the data.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::{Connection, SendStream, VarInt, WriteError};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use super::frames::poll_once;

/// Error code for resetting a stream that is no longer needed.
pub(super) const ABANDONED: VarInt = VarInt::from_u32(1);

/// The only flow of a writer that was started with an open stream.
pub(super) const ONLY_FLOW: u64 = 0;

/// Queues data for the QUIC streams of one connection, without ever waiting.
#[derive(Debug)]
pub(super) struct Writer {
    connection: Connection,
    state: Mutex<WriterState>,
    /// Notified when data is queued, or the flow has changed.
    work: Notify,
}

#[derive(Debug, Default)]
struct WriterState {
    /// The number of the current flow.
    flow: Option<u64>,
    /// The stream of the current flow, while the task does not own it.
    idle_stream: Option<SendStream>,
    waiting: VecDeque<Queued>,
    /// The flow that the other side no longer reads.
    stopped_flow: Option<u64>,
    has_connection_ended: bool,
}

/// Data that waits for the writer's task.
enum Queued {
    Buffers(Vec<Bytes>),
    /// A function that makes the buffers. It runs in another thread, because it takes too long for
    /// the thread of the network.
    Work(Box<dyn FnOnce() -> Vec<Bytes> + Send>),
}

impl fmt::Debug for Queued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Queued::Buffers(buffers) => write!(f, "{} buffers", buffers.len()),
            Queued::Work(_) => f.write_str("work"),
        }
    }
}

/// A stream that the writer's task owns.
struct OwnedStream {
    flow: u64,
    stream: SendStream,
}

/// Result of an attempt to write without waiting.
enum WriteOutcome {
    Done,
    /// These buffers did not fit.
    Partial(Vec<Bytes>),
    Failed,
}

impl Writer {
    /// Creates a writer and spawns its task. If `stream` is given, it carries the single flow
    /// [`ONLY_FLOW`]. Otherwise the writer opens a unidirectional stream for each flow.
    pub(super) fn start(connection: Connection, stream: Option<SendStream>) -> Arc<Writer> {
        let flow = stream.is_some().then_some(ONLY_FLOW);
        let state = WriterState { flow, idle_stream: stream, ..WriterState::default() };
        let writer = Arc::new(Writer { connection, state: Mutex::new(state), work: Notify::new() });
        // The task ends with the connection.
        tokio::spawn(writer.clone().run());
        writer
    }

    /// Queues consecutive buffers. Drops them if their flow is older than the current one, if the
    /// other side no longer reads the flow, or if the connection has ended.
    pub(super) fn send(&self, flow: u64, buffers: Vec<Bytes>) {
        self.queue(flow, Queued::Buffers(buffers));
    }

    /// Like [`Writer::send`], for the buffers that `work` returns in another thread.
    pub(super) fn send_result_of(
        &self,
        flow: u64,
        work: impl FnOnce() -> Vec<Bytes> + Send + 'static,
    ) {
        self.queue(flow, Queued::Work(Box::new(work)));
    }

    fn queue(&self, flow: u64, mut data: Queued) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let is_outdated = state.flow.is_some_and(|current| flow < current);
        if state.has_connection_ended || state.stopped_flow == Some(flow) || is_outdated {
            return;
        }

        if state.flow != Some(flow) {
            state.flow = Some(flow);
            state.waiting.clear();
            if let Some(mut stream) = state.idle_stream.take() {
                // Fails only if the stream has already ended.
                let _ = stream.reset(ABANDONED);
            }
        }

        if state.waiting.is_empty()
            && let Some(stream) = &mut state.idle_stream
            && let Queued::Buffers(buffers) = &mut data
        {
            match try_write(stream, std::mem::take(buffers)) {
                WriteOutcome::Done => return,
                WriteOutcome::Partial(rest) => *buffers = rest,
                WriteOutcome::Failed => {
                    // The other side has stopped the stream, or the connection has ended. Drop the
                    // rest of this flow.
                    state.idle_stream = None;
                    state.stopped_flow = Some(flow);
                    return;
                }
            }
        }

        state.waiting.push_back(data);
        drop(guard);
        self.work.notify_one();
    }

    async fn run(self: Arc<Self>) {
        let mut owned = None;
        loop {
            let Some((flow, data)) = self.next_data(&mut owned) else {
                tokio::select! {
                    () = self.work.notified() => continue,
                    _ = self.connection.closed() => break,
                }
            };
            let result = tokio::select! {
                result = self.write(flow, &mut owned, data) => result,
                () = self.wait_for_newer_flow(flow) => Ok(()),
            };
            match result {
                Ok(()) => {}
                Err(WriteError::ConnectionLost(_)) => break,
                Err(_) => {
                    owned = None;
                    self.state.lock().stopped_flow = Some(flow);
                }
            }
        }

        let mut state = self.state.lock();
        state.has_connection_ended = true;
        state.waiting.clear();
        state.idle_stream = None;
    }

    /// Pops the next data and returns it with its flow. Moves the stream to `owned`, so that the
    /// task can write that data. If the queue is empty, moves the stream back to the shared state,
    /// so that callers can write directly again.
    fn next_data(&self, owned: &mut Option<OwnedStream>) -> Option<(u64, Queued)> {
        let mut state = self.state.lock();
        if let Some(outdated) = owned
            && Some(outdated.flow) != state.flow
        {
            // Fails only if the stream has already ended.
            let _ = outdated.stream.reset(ABANDONED);
            *owned = None;
        }
        let flow = state.flow?;
        if state.stopped_flow == Some(flow) {
            state.waiting.clear();
        }

        let Some(data) = state.waiting.pop_front() else {
            if let Some(OwnedStream { stream, .. }) = owned.take() {
                assert!(state.idle_stream.is_none(), "QUIC-WRITER-2");
                state.idle_stream = Some(stream);
            }
            return None;
        };
        if owned.is_none() {
            *owned = state.idle_stream.take().map(|stream| OwnedStream { flow, stream });
        }
        Some((flow, data))
    }

    async fn write(
        &self,
        flow: u64,
        owned: &mut Option<OwnedStream>,
        data: Queued,
    ) -> Result<(), WriteError> {
        let mut buffers = match data {
            Queued::Buffers(buffers) => buffers,
            Queued::Work(work) => spawn_blocking(work).await.map_err(|_| {
                // The flow cannot skip this data. The next connection begins a new one.
                self.connection.close(ABANDONED, b"log data could not be compressed");
                WriteError::ClosedStream
            })?,
        };
        let owned = match owned {
            Some(owned) => owned,
            None => {
                let stream =
                    self.connection.open_uni().await.map_err(WriteError::ConnectionLost)?;
                owned.insert(OwnedStream { flow, stream })
            }
        };
        owned.stream.write_all_chunks(&mut buffers).await
    }

    async fn wait_for_newer_flow(&self, flow: u64) {
        loop {
            self.work.notified().await;
            if self.state.lock().flow != Some(flow) {
                return;
            }
        }
    }
}

/// Writes as much as flow control allows, without waiting.
fn try_write(stream: &mut SendStream, mut chunks: Vec<Bytes>) -> WriteOutcome {
    while let Some(result) = poll_once(stream.write_chunks(chunks.as_mut_slice())) {
        let Ok(written) = result else { return WriteOutcome::Failed };
        chunks.drain(..written.chunks);
        if chunks.is_empty() {
            return WriteOutcome::Done;
        }
    }
    WriteOutcome::Partial(chunks)
}
