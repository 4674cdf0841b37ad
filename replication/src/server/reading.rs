//! Sends records of the log and of streams to clients.
//!
//! `node::read` says which records a client may see here, and reads them in threads that may wait
//! for the disk.
//!
//! Invariant L1. The records of an answer are those of one stream, or of the log, in order and
//! without a gap.
//!                                                    test `a_reader_survives_failover` in
//!                                                    tests/streams.rs
//!
//! Bounds: `memory` limits the size of answers. At most one answer is read ahead, which keeps its
//! segment open.

use std::sync::Arc;

use bytes::Bytes;
use cairnlog_engine::streams::{StreamError, StreamUse};
use cairnlog_engine::{Lsn, RecordRef};

use super::memory::{Client, Holds, PART_BYTES, ResponseBudget};
use super::session::{answer, while_connected};
use crate::node::error::RequestError;
use crate::node::read::cursor::{ReadEnd, ReadStep, RecordCursor, Visit};
use crate::node::read::visibility::{StallDetector, out_of_range};
use crate::node::requests::json;
use crate::node::{Log, failure};
use crate::transport::{LaneSender, TransportError};
use crate::wire::request::{Failure, Outcome, Reason, Response, Visibility};
use crate::wire::request_codec::RecordsFrame;
use crate::wire::streams::{StreamRead, StreamReadBegins, StreamStart};

/// Maximum number of records in one answer.
const ANSWER_RECORDS: usize = 16384;
/// Most bytes before a record in an answer.
const RECORD_OVERHEAD: usize = 64;

/// The requested records of the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadRequest {
    pub(super) from: Option<Lsn>,
    pub(super) to: Option<Lsn>,
    pub(super) count: Option<u64>,
    pub(super) min_lsn: Option<Lsn>,
    pub(super) visibility: Visibility,
    pub(super) follows: bool,
}

/// Why a read ends before its end.
pub(super) enum End {
    Stopped(RequestError),
    Gone(TransportError),
}

impl From<RequestError> for End {
    fn from(stopped: RequestError) -> End {
        End::Stopped(stopped)
    }
}

impl From<Failure> for End {
    fn from(failure: Failure) -> End {
        End::Stopped(failure.into())
    }
}

impl From<TransportError> for End {
    fn from(error: TransportError) -> End {
        End::Gone(error)
    }
}

/// The last answer to a read.
pub(super) fn response(ended: Result<Lsn, End>) -> Result<Response, TransportError> {
    match ended {
        Ok(next) => Ok(Response::End(next)),
        Err(End::Stopped(stopped)) => Ok(stopped.into()),
        Err(End::Gone(error)) => Err(error),
    }
}

/// Sends records of the log until the read is complete.
pub(super) async fn read(
    log: &Arc<Log>,
    client: &Client,
    wanted: ReadRequest,
    sender: &mut LaneSender,
) -> Result<Lsn, End> {
    let ReadRequest { from, to, visibility, follows, .. } = wanted;
    match visibility {
        Visibility::Linearizable => log.confirm_leadership().await?,
        // A read that follows does not end.
        Visibility::Committed if !follows => log.catch_up(to).await?,
        _ => {}
    }
    // A start behind the end is an error, unless this node only lags.
    let may_lag = follows && visibility != Visibility::Durable;
    let min_lsn = wanted.min_lsn.max(from.filter(|_| may_lag));
    let own = log.engine();
    let mut next = from;
    let mut left = wanted.count.unwrap_or(u64::MAX);
    let last = to.unwrap_or(Lsn::MAX);
    let mut stall = StallDetector::new();
    loop {
        // The progress is read first, so `seen` covers everything that was committed by then.
        let has_committed = log.has_committed();
        let seen = stall.check(log, visibility, min_lsn)?;
        if let Some(min_lsn) = min_lsn.filter(|min_lsn| *min_lsn > seen) {
            log.check_not_lost(from, min_lsn, visibility).await?;
            wait(log, min_lsn, visibility, sender).await?;
            continue;
        }
        let range = own.first_lsn()..seen.max(own.first_lsn());
        // Without a start the read begins with the oldest record that is left now.
        let start = next.unwrap_or(range.start);
        if start > range.end && !follows && !has_committed {
            // Only a leader that has committed a batch knows whether the record exists.
            return Err(log.not_leading().into());
        }
        let is_behind_end = start > own.end_lsn() && log.leads();
        if start < range.start || (start > range.end && (!follows || is_behind_end)) {
            return Err(out_of_range(start, range, "").into());
        }
        let end = seen.min(last);
        if left == 0 || start >= last || (start >= end && !follows) {
            return Ok(start);
        }
        if start >= end {
            wait(log, start.next(), visibility, sender).await?;
            continue;
        }
        match send_all((log, client), RecordCursor::of_log(start..end), &mut left, sender).await {
            Ok((cursor, _)) if cursor.next_lsn() > Some(start) => next = cursor.next_lsn(),
            Ok(_) => {
                let text = "the log was truncated meanwhile";
                return Err(failure(Outcome::Retryable, Reason::Busy, text).into());
            }
            // The oldest record was deleted meanwhile.
            Err(End::Stopped(RequestError::Failed(Failure {
                reason: Reason::OutOfRange(_),
                ..
            }))) if next.is_none() && left == wanted.count.unwrap_or(u64::MAX) => {}
            Err(ended) => return Err(ended),
        }
        // Sending may have taken long.
        stall.renew();
    }
}

/// Sends records of a stream until the read is complete.
pub(super) async fn read_stream(
    log: &Arc<Log>,
    client: &Client,
    wanted: StreamRead,
    sender: &mut LaneSender,
) -> Result<Lsn, End> {
    let follows = wanted.follows;
    // What a node lacks is not new.
    if !follows || matches!(wanted.from, StreamStart::End | StreamStart::TimeMs(_)) {
        log.catch_up(None).await?;
    }
    // A leader that lacks these records will never get them.
    let may_get = |lsn: &Lsn| !log.leads() || *lsn <= log.engine().end_lsn();
    let min_lsn = wanted.min_lsn.filter(may_get);
    let mut stall = StallDetector::new();
    let mut left = wanted.count.unwrap_or(u64::MAX);
    // Once everything below this LSN is committed, the stream is closed for good.
    let mut ended_lsn = None;
    let mut open = None;
    loop {
        let seen = stall.check(log, Visibility::Committed, min_lsn)?;
        if let Some(min_lsn) = min_lsn.filter(|min_lsn| *min_lsn > seen) {
            wait(log, min_lsn, Visibility::Committed, sender).await?;
            continue;
        }
        let Some(cursor) = open.take() else {
            let begins = find(log, wanted.clone()).await?;
            answer(sender, &Response::Json(json(&begins))).await?;
            open = Some(RecordCursor::of_stream(&wanted.stream, begins.id, begins.first_sequence));
            continue;
        };
        if left == 0 {
            return Ok(seen);
        }
        let before = left;
        let (cursor, reached) = match send_all((log, client), cursor, &mut left, sender).await {
            Err(End::Stopped(RequestError::Refused(error))) => {
                return Err(log.committed_refusal(error).await.into());
            }
            sent => sent?,
        };
        open = Some(cursor);
        if left < before {
            // Sending may have taken long.
            stall.renew();
        }
        let ReadEnd::Exhausted { closed_at: ended } = reached else { continue };
        ended_lsn = ended.map(|lsn| ended_lsn.unwrap_or(lsn));
        if !follows || left == 0 || ended_lsn.is_some_and(|lsn| log.committed_lsn() >= lsn) {
            return Ok(seen);
        }
        let next_lsn = ended_lsn.unwrap_or_else(|| seen.next());
        wait(log, next_lsn, Visibility::Committed, sender).await?;
    }
}

/// Finds the first record of a stream.
async fn find(log: &Arc<Log>, wanted: StreamRead) -> Result<StreamReadBegins, RequestError> {
    let StreamRead { stream, id, mut from, .. } = wanted;
    if !log.has_streams() {
        return Err(log.committed_refusal(StreamError::Unknown(stream)).await);
    }
    if from == StreamStart::End && log.leads() {
        // The last records may not be committed, and others may get their numbers.
        let info = log.describe_stream(&stream, StreamUse::Look).await?;
        from = StreamStart::Sequence(info.sequences.end);
    }
    let found = log.with_streams(move |streams| {
        streams.follow()?;
        let info = streams.info(&stream).0?;
        if id.is_some_and(|id| id != info.id) {
            // Another one has its name.
            return Err(StreamError::Deleted(stream));
        }
        let first_sequence = match from {
            StreamStart::Oldest => info.sequences.start,
            StreamStart::Sequence(sequence) => sequence,
            StreamStart::TimeMs(time_ms) => streams.sequence_at_time(&stream, time_ms)?,
            StreamStart::End => info.sequences.end,
        };
        // Checks whether the record is there.
        streams.read(&stream, first_sequence)?;
        Ok(StreamReadBegins { id: info.id, first_sequence })
    });
    match found.await {
        Err(RequestError::Refused(error)) => Err(log.committed_refusal(error).await),
        found => found,
    }
}

/// Waits until everything below an LSN is visible, unless the client disconnects.
async fn wait(log: &Log, lsn: Lsn, visibility: Visibility, sender: &LaneSender) -> Result<(), End> {
    // The caller checks the result.
    while_connected(sender, log.wait_until_visible(lsn, visibility)).await?;
    Ok(())
}

/// Sends records, `left` at most. While one answer is sent, the next one is read, if there is
/// memory for both; otherwise this returns after one answer.
async fn send_all(
    (log, client): (&Arc<Log>, &Client),
    cursor: RecordCursor,
    left: &mut u64,
    sender: &mut LaneSender,
) -> Result<(RecordCursor, ReadEnd), End> {
    let mut space = while_connected(sender, client.response_budget()).await?;
    let mut read = read_some((log, client), cursor, *left, &space).await?;
    loop {
        let ReadStep { mut cursor, state: answer, end: reached } = read;
        let frame = match answer {
            Answer::Empty => return Ok((cursor, reached)),
            Answer::TooLong(bytes) => {
                // Released first: a read that waits for memory must not hold any.
                drop(space);
                space = while_connected(sender, client.long_response_budget(bytes)).await?;
                read = read_some((log, client), cursor, *left, &space).await?;
                continue;
            }
            Answer::Records(frame) => frame,
        };
        *left -= (frame.count() as u64).min(*left);
        let sending = send(client, &space, frame.finish(), sender);
        let is_over = reached != ReadEnd::Paused || *left == 0 || log.site.is_ending();
        let reads_ahead = space.holds == Holds::Answers;
        if is_over || !reads_ahead {
            if !reads_ahead {
                // This memory has no room for a batch, and the client may take long to read.
                cursor.close();
            }
            sending.await?;
            return Ok((cursor, reached));
        }
        let reading = read_some((log, client), cursor, *left, &space);
        let (sent, next) = tokio::join!(sending, reading);
        sent?;
        read = next?;
    }
}

async fn send(
    client: &Client,
    space: &ResponseBudget,
    frame: Vec<u8>,
    sender: &mut LaneSender,
) -> Result<(), TransportError> {
    let mut left = Bytes::from(frame);
    while !left.is_empty() {
        let part = left.split_to(left.len().min(PART_BYTES));
        client.unless_idle(space.holds, sender.send_part(part)).await?;
    }
    Ok(())
}

/// The records of one answer.
enum Answer {
    Empty,
    Records(RecordsFrame),
    /// The next record needs an answer of this size.
    TooLong(usize),
}

/// Reads the records of one answer.
async fn read_some(
    (log, client): (&Arc<Log>, &Client),
    cursor: RecordCursor,
    count_max: u64,
    space: &ResponseBudget,
) -> Result<ReadStep<Answer>, RequestError> {
    let records_max = usize::try_from(count_max).unwrap_or(usize::MAX).min(ANSWER_RECORDS);
    let answer_bytes = space.answer_bytes;
    let bytes_max = 2 * space.answer_bytes;
    let read_budget = client.read_budget().await;
    let take = move |answer: &mut Answer, _, record: RecordRef<'_>| {
        // Held until the read ends, even if the client disconnects.
        let _read_budget = &read_budget;
        if matches!(answer, Answer::Empty) {
            if RECORD_OVERHEAD + record.len() > bytes_max {
                *answer = Answer::TooLong(record.len());
                return Visit::Decline;
            }
            let capacity = answer_bytes + answer_bytes / 8;
            *answer = Answer::Records(RecordsFrame::with_capacity(capacity));
        }
        let Answer::Records(frame) = answer else { return Visit::Decline };
        if frame.bytes() + RECORD_OVERHEAD + record.len() > bytes_max {
            return Visit::Decline;
        }
        frame.push(record.lsn, record.epoch, record.time_ms, record.bytes());
        let is_full = frame.count() >= records_max || frame.bytes() >= answer_bytes;
        if is_full { Visit::Stop } else { Visit::Continue }
    };
    log.read(cursor, Answer::Empty, take).await
}
