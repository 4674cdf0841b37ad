//! Serves one socket: reads requests ahead, and answers them in order.
//!
//! Invariants
//!  KAFKACONN-1. Of a frame over its limit, at most [`FRAME_START_BYTES`] are kept in memory.
//!      Tests: `bad_frames_close_only_their_connection` and `a_final_refusal_stops_only_its_batch`
//!      in tests/kafka.
//!
//! Bounds: [`FRAME_BYTES_MAX`] for a frame. [`REQUESTS_AHEAD_MAX`] requests without an answer, with
//! [`WINDOW_BYTES`] together.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use cairnlog_replication::frontend::Caller;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::timeout;

use super::broker::{Broker, Client, FrameMemory};
use super::groups::Groups;
use super::requests::{PendingReply, Reply, Session};

const FRAME_BYTES_MAX: usize = 17 << 20;
/// Up to Kafka's own limit, a longer frame is read and discarded, so that it can be answered.
const DISCARDED_FRAME_BYTES_MAX: usize = 100 << 20;
/// This much of a Produce names its first partition.
const FRAME_START_BYTES: usize = 4096;
/// The limit for a client that has no access, or not yet.
const LOGIN_FRAME_BYTES_MAX: usize = 64 << 10;
const REQUESTS_AHEAD_MAX: usize = 64;
const WINDOW_BYTES: u32 = 8 << 20;
/// Decoded, a request takes about this multiple of its frame, up to [`DECODED_BYTES_MAX`].
const DECODED_FACTOR: usize = 8;
const DECODED_BYTES_MAX: usize = 4 << 20;
/// Clients close their idle connections a little earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The time that a client has to log in, to send a frame that it has begun, or to take an answer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for the requests that have arrived when no more are read. An append takes at most 12 s.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a closing connection discards input. Unread input would make the kernel discard the
/// last answers.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// A request in the queue of a connection, with its share of the window.
type Queued = (PendingReply, OwnedSemaphorePermit);

enum Frame {
    Whole(Bytes, FrameMemory),
    /// The start of a frame that exceeds [`FRAME_BYTES_MAX`].
    TooLong(Bytes),
}

/// Serves requests until either side closes the connection.
pub(super) async fn serve(
    socket: impl AsyncRead + AsyncWrite,
    client: Client,
    caller: Caller,
    groups: Arc<Groups>,
) {
    let broker = Arc::clone(&client.broker);
    let (input, mut output) = tokio::io::split(socket);
    let mut input = BufReader::new(input);
    let (must_close, closing) = watch::channel(false);
    let session = Session::new(client, caller, groups, must_close);
    let (queue, replies) = mpsc::channel(REQUESTS_AHEAD_MAX);

    {
        let mut answering = pin!(answer(&broker, replies, &mut output));
        tokio::select! {
            _ = &mut answering => {}
            _ = read_requests(session, &mut input, queue, closing) => {
                let _ = timeout(FINISH_TIMEOUT, answering).await;
            }
        }
    }
    let linger = async {
        output.shutdown().await?;
        tokio::io::copy_buf(&mut input, &mut tokio::io::sink()).await
    };
    // The connection ends in any case.
    let _ = timeout(LINGER_TIMEOUT, linger).await;
}

/// Returns when the connection must take no further request.
async fn read_requests(
    mut session: Session,
    input: &mut (impl AsyncRead + Unpin),
    queue: mpsc::Sender<Queued>,
    mut closing: watch::Receiver<bool>,
) -> io::Result<()> {
    let broker = Arc::clone(&session.client.broker);
    let window = Arc::new(Semaphore::new(WINDOW_BYTES as usize));
    loop {
        let (frame, share) = tokio::select! {
            biased;
            _ = closing.wait_for(|must_close| *must_close) => return Ok(()),
            () = broker.stopped() => return Ok(()),
            frame = read_frame(&session.client, input, &window) => frame?,
        };
        let slot = queue.reserve().await.map_err(io::Error::other)?;
        let reply = match frame {
            Frame::Whole(frame, memory) => session.begin(frame, memory).await,
            Frame::TooLong(start) => session.refuse_too_long(start, FRAME_BYTES_MAX),
        };
        slot.send((reply, share));
    }
}

/// Returns the next frame, and its share of the connection's window.
async fn read_frame(
    client: &Client,
    input: &mut (impl AsyncRead + Unpin),
    window: &Arc<Semaphore>,
) -> io::Result<(Frame, OwnedSemaphorePermit)> {
    let has_access = client.permissions.is_ok();
    let (wait, bytes_max) = if has_access {
        (IDLE_TIMEOUT, FRAME_BYTES_MAX)
    } else {
        (TRANSFER_TIMEOUT, LOGIN_FRAME_BYTES_MAX)
    };
    let announced = timeout(wait, input.read_u32()).await??;
    let length = announced as usize;
    if length > bytes_max && (!has_access || length > DISCARDED_FRAME_BYTES_MAX) {
        client.broker.warn(format!(
            "disconnected the Kafka client at {}: a request exceeds the limit of {bytes_max} \
             bytes{}, or is not in Kafka's protocol",
            client.peer,
            if has_access { "" } else { " for a client without access" }
        ));
        return Err(io::ErrorKind::InvalidData.into());
    }

    // A client without access has one small request at a time, so the limit on connections bounds
    // its memory. It must not use up the budget of the others.
    let share = if has_access { announced.min(WINDOW_BYTES) } else { WINDOW_BYTES };
    let share = Arc::clone(window).acquire_many_owned(share).await.map_err(io::Error::other)?;
    if length > bytes_max {
        let start = timeout(TRANSFER_TIMEOUT, read_start(input, length)).await??;
        return Ok((Frame::TooLong(start), share));
    }
    let mut memory = FrameMemory::default();
    if has_access {
        let bytes = length + (length * DECODED_FACTOR).min(DECODED_BYTES_MAX);
        memory = client.broker.reserve_frame(bytes).await.map_err(io::Error::other)?;
    }

    let mut frame = Vec::with_capacity(length);
    let read = async {
        while frame.len() < length {
            let missing = length - frame.len();
            if input.read_buf(&mut (&mut frame).limit(missing)).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
            }
        }
        Ok(())
    };
    timeout(TRANSFER_TIMEOUT, read).await??;
    Ok((Frame::Whole(frame.into(), memory), share))
}

/// Reads a long frame, and keeps only its start.
async fn read_start(input: &mut (impl AsyncRead + Unpin), length: usize) -> io::Result<Bytes> {
    let mut start = vec![0; FRAME_START_BYTES];
    input.read_exact(&mut start).await?;
    let mut rest = input.take((length - FRAME_START_BYTES) as u64);
    tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
    Ok(start.into())
}

/// Sends the replies in the order of their requests.
async fn answer(
    broker: &Broker,
    mut replies: mpsc::Receiver<Queued>,
    output: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    while let Some((reply, _share)) = replies.recv().await {
        let (frame, mut reserved) = match reply.await {
            Reply::Frame(frame, reserved) => (frame, reserved),
            Reply::Nothing => continue,
            Reply::Close => break,
        };
        reserved.shrink_to(frame.len());
        let missing = frame.len() - reserved.bytes();
        let budget = broker.config.resources.response_memory();
        reserved.merge(budget.reserve(missing).await.map_err(io::Error::other)?);

        let send = async {
            output.write_all(&frame).await?;
            output.flush().await
        };
        timeout(TRANSFER_TIMEOUT, send).await??;
    }
    Ok(())
}
