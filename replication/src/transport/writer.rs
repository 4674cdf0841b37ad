//! The sending half of a connection between nodes.
//!
//! If nothing waits and the windows have room, the queueing task writes to the stream directly: the
//! data then passes only one other task, quinn's. Otherwise a task of the writer writes it when
//! there is room.
//!
//! Invariants
//!  Q1. Bytes of one stream number leave in order.
//!      test `messages_keep_their_order` in tests/quic.rs
//!  Q2. Either the state or the writer's task owns the stream. While the task owns it, or data
//!      waits, no other task writes.
//!                                                                                          asserted
//!                                                                                          in
//!                                                                                          `take`
//!  Q3. Queueing a greater number resets the previous stream and drops its waiting data.
//!                                                test `a_newer_stream_ends_the_older_one` in
//!                                                tests/quic.rs
//!
//! Bounds: none of its own. The layer above limits the unacknowledged bytes of a leader.
//!
//! Threads: any may queue. The lock is held only while quinn stores the data.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

use quinn::{Connection, SendStream, VarInt, WriteError};
use tokio::sync::Notify;

use super::frames::now;

/// Error code for resetting a stream that is no longer needed.
pub(super) const GIVEN_UP: VarInt = VarInt::from_u32(1);

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Writer {
    connection: Connection,
    state: Mutex<WriterState>,
    /// Data waits, or the stream number has changed.
    work: Notify,
}

#[derive(Debug, Default)]
struct WriterState {
    /// The current stream number.
    number: Option<u64>,
    /// The stream, while the task does not own it.
    idle: Option<SendStream>,
    waiting: VecDeque<Vec<u8>>,
    /// The stream number that the other side no longer reads.
    refused: Option<u64>,
    /// The connection has ended.
    is_over: bool,
}

/// Result of an attempt to write without waiting.
enum Attempt {
    Done,
    Rest(Vec<Vec<u8>>),
    Failed,
}

impl Writer {
    /// Writes to an open stream, whose number is 0. Without one, opens a unidirectional stream for
    /// each number.
    pub(super) fn start(connection: Connection, stream: Option<SendStream>) -> Arc<Writer> {
        let number = stream.is_some().then_some(0);
        let state = WriterState { number, idle: stream, ..WriterState::default() };
        let work = Notify::new();
        let writer = Arc::new(Writer { connection, state: Mutex::new(state), work });
        // Ends with the connection.
        tokio::spawn(writer.clone().run());
        writer
    }

    /// Queues consecutive pieces. Drops them if their number is smaller than the last one, if the
    /// other side no longer reads this stream, or if the connection has ended.
    pub(super) fn send(&self, number: u64, mut pieces: Vec<Vec<u8>>) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if state.is_over || state.refused == Some(number) || Some(number) < state.number {
            return;
        }
        if Some(number) > state.number {
            state.number = Some(number);
            state.waiting.clear();
            if let Some(mut stream) = state.idle.take() {
                // Fails only if the stream has already ended.
                let _over = stream.reset(GIVEN_UP);
            }
        }
        if state.waiting.is_empty()
            && let Some(stream) = &mut state.idle
        {
            match write_now(stream, pieces) {
                Attempt::Done => return,
                Attempt::Rest(rest) => pieces = rest,
                Attempt::Failed => {
                    // The stream was stopped or the connection has ended. The task finds out when
                    // it has data.
                    state.idle = None;
                    state.refused = Some(number);
                    return;
                }
            }
        }
        state.waiting.extend(pieces);
        drop(guard);
        self.work.notify_one();
    }

    async fn run(self: Arc<Self>) {
        let mut held: Option<(u64, SendStream)> = None;
        loop {
            let Some((number, piece)) = self.take(&mut held) else {
                tokio::select! {
                    () = self.work.notified() => continue,
                    _ = self.connection.closed() => break,
                }
            };
            let result = tokio::select! {
                result = self.write(number, &mut held, piece) => result,
                () = self.superseded(number) => Ok(()),
            };
            match result {
                Ok(()) => {}
                Err(WriteError::ConnectionLost(_)) => break,
                Err(_) => {
                    held = None;
                    self.state.lock().refused = Some(number);
                }
            }
        }
        let mut state = self.state.lock();
        state.is_over = true;
        state.waiting.clear();
        state.idle = None;
    }

    /// Takes the next piece, with the stream if it was idle. If there is none, the stream becomes
    /// idle.
    fn take(&self, held: &mut Option<(u64, SendStream)>) -> Option<(u64, Vec<u8>)> {
        let mut state = self.state.lock();
        if let Some((number, stream)) = held
            && Some(*number) != state.number
        {
            let _over = stream.reset(GIVEN_UP);
            *held = None;
        }
        let number = state.number?;
        if state.refused == Some(number) {
            state.waiting.clear();
        }
        let piece = state.waiting.pop_front();
        match piece {
            Some(piece) => {
                if held.is_none() {
                    *held = state.idle.take().map(|stream| (number, stream));
                }
                Some((number, piece))
            }
            None => {
                if let Some((_, stream)) = held.take() {
                    assert!(state.idle.is_none(), "Q2");
                    state.idle = Some(stream);
                }
                None
            }
        }
    }

    async fn write(
        &self,
        number: u64,
        held: &mut Option<(u64, SendStream)>,
        piece: Vec<u8>,
    ) -> Result<(), WriteError> {
        if held.is_none() {
            let stream = self.connection.open_uni().await.map_err(WriteError::ConnectionLost)?;
            *held = Some((number, stream));
        }
        let (_, stream) = held.as_mut().expect("it was opened above");
        stream.write_chunk(piece.into()).await
    }

    async fn superseded(&self, number: u64) {
        loop {
            self.work.notified().await;
            if self.state.lock().number != Some(number) {
                return;
            }
        }
    }
}

/// Writes what fits without waiting.
fn write_now(stream: &mut SendStream, pieces: Vec<Vec<u8>>) -> Attempt {
    let mut chunks: Vec<_> = pieces.into_iter().map(Into::into).collect();
    loop {
        let written = match now(stream.write_chunks(chunks.as_mut_slice())) {
            // The task waits for room.
            None => break,
            Some(Err(_)) => return Attempt::Failed,
            Some(Ok(written)) => written.chunks,
        };
        chunks.drain(..written);
        if chunks.is_empty() {
            return Attempt::Done;
        }
    }
    Attempt::Rest(chunks.into_iter().map(Vec::from).collect())
}
