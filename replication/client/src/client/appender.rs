//! A pipeline of appends on one QUIC stream.
//!
//! This file has the two halves that a program holds: one submits appends, and the other receives
//! their results. A background task, in `task`, sends the frames to the leader and returns the
//! results. If the appends go to a stream, `grouper` combines those that wait at the same time.
//!
//! Tokio makes a task yield after 128 operations on channels and semaphores. When the submitter
//! yields, the background task sends what it has so far, which splits a burst and can cost another
//! durable write on every node. So both halves count only one such operation for several short
//! appends. Test: `a_burst_of_appends_is_not_interrupted`.
//!
//! Bounds: frames of `in_flight_bytes_max` bytes, or one longer frame; [`APPENDS_IN_FLIGHT_MAX`]
//! idempotent appends. Results that the caller has not collected stay in memory, about 100 bytes
//! each.

mod grouper;
mod task;

use std::sync::Arc;

use cairnlog_engine::streams::{NewRecord, StreamAppend};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::unconstrained;
use tokio::time::Instant;

use self::grouper::{FramesByForm, Grouper};
use self::task::AppenderTask;
use super::append::{AppendHeader, Appended, check_limits};
use super::cluster::Cluster;
use super::error::ClientError;
use super::options::{AppendOptions, Numbering};
use super::producers::{AppenderProducer, Producers};
use super::window::{AppendResult, earlier_append_failed};
use crate::wire::envelopes::RecordForm;
use crate::wire::request::APPENDS_IN_FLIGHT_MAX;

/// A submitter lets the runtime interrupt it each time it has encoded this much.
const YIELD_POINT_BYTES: usize = 4 << 10;
/// A shorter append counts as this much toward [`YIELD_POINT_BYTES`].
const COUNTED_BYTES_MIN: usize = 512;
/// The maximum number of results that are taken from their channel at once.
const RESULTS_PER_RECEIVE_MAX: usize = 32;

/// A pipeline of appends to a log or a stream: many in flight, stored in order.
///
/// If the leader changes, the appender resends unacknowledged appends to the new leader, unless
/// they have no sequence numbers. It fails when no append was acknowledged for
/// [`ClientConfig::deadline`](crate::ClientConfig::deadline).
///
/// The first append that fails ends the appender, so that nothing is stored after a gap. Appends
/// that were already sent then get the response of the server or [`ClientError::Unknown`]. Appends
/// that were never sent get [`ClientError::Final`].
#[derive(Debug)]
pub struct Appender {
    submitter: AppendSubmitter,
    responses: AppendAnswers,
    in_flight: usize,
}

/// The half of an [`Appender`] that submits.
#[derive(Debug)]
pub struct AppendSubmitter {
    cluster: Arc<Cluster>,
    budget: InFlightBudget,
    destination: Destination,
    submissions: mpsc::UnboundedSender<Submission>,
    bytes_since_yield_point: usize,
}

/// The half of an [`Appender`] that receives the results.
#[derive(Debug)]
pub struct AppendAnswers {
    results: mpsc::UnboundedReceiver<AppendResult>,
    /// The results that were taken from the channel and not returned yet, newest first.
    received: Vec<AppendResult>,
}

/// Where the appends go, with the state that encoding them needs.
#[derive(Debug)]
enum Destination {
    Log {
        next_header: AppendHeader,
    },
    /// The [`Grouper`] of the task finishes the frames, and assigns their sequence numbers.
    Stream {
        frames: FramesByForm,
        /// Whether records are encoded as bare bodies, or whole: with an envelope for their key,
        /// headers and timestamp. It stays `Whole` after the first record with an envelope, so that
        /// later appends with and without envelopes can share a frame.
        form: RecordForm,
    },
}

/// An append that the submitter passes to the task.
#[derive(Debug)]
struct Submission {
    frame: Vec<u8>,
    record_count: usize,
    form: RecordForm,
    deadline: Instant,
    permits: Permits,
}

/// Limits the appends in flight, by their bytes and by their number.
#[derive(Clone, Debug)]
struct InFlightBudget {
    bytes: Arc<Semaphore>,
    bytes_max: u32,
    appends: Arc<Semaphore>,
}

/// The share of an [`InFlightBudget`] that an append holds until it completes.
#[derive(Debug)]
struct Permits {
    _bytes: OwnedSemaphorePermit,
    _append: OwnedSemaphorePermit,
}

impl InFlightBudget {
    fn new(bytes_max: usize, appends_max: usize) -> InFlightBudget {
        // With a limit of 0, appends would acquire no permits, and nothing would be limited.
        let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX).max(1);
        let byte_permits = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        InFlightBudget {
            bytes: Arc::new(Semaphore::new(byte_permits.min(Semaphore::MAX_PERMITS))),
            bytes_max,
            appends: Arc::new(Semaphore::new(appends_max)),
        }
    }

    /// Waits until the budget allows one more append. The wait needs no deadline: the appends in
    /// flight either complete before their own deadlines, or fail, which closes the budget.
    async fn acquire(&self, frame_bytes: usize) -> Result<Permits, ClientError> {
        // A frame that exceeds the limit takes the whole budget, and is sent alone.
        let bytes = u32::try_from(frame_bytes).unwrap_or(u32::MAX).min(self.bytes_max);
        let Ok(bytes) = Arc::clone(&self.bytes).acquire_many_owned(bytes).await else {
            return Err(earlier_append_failed());
        };
        let Ok(append) = Arc::clone(&self.appends).acquire_owned().await else {
            return Err(earlier_append_failed());
        };
        Ok(Permits { _bytes: bytes, _append: append })
    }

    fn close(&self) {
        self.bytes.close();
        self.appends.close();
    }
}

impl Appender {
    /// Starts an appender to `stream`, or to the log if that is `None`. Its task ends when both
    /// halves are dropped.
    ///
    /// # Errors
    /// [`ClientError::Final`] if the system's random number generator fails.
    pub(super) fn start(
        cluster: Arc<Cluster>,
        stream: Option<&str>,
        options: AppendOptions,
    ) -> Result<Appender, ClientError> {
        let AppendOptions { ack, expected_lsn, numbering } = options;
        let sequence = match numbering {
            Numbering::Client => Some(Producers::create()?),
            Numbering::From(sequence) => Some(sequence),
            Numbering::Nobody => None,
        };
        let mut grouper = None;
        let destination = match stream {
            None => Destination::Log { next_header: AppendHeader { ack, expected_lsn, sequence } },
            Some(stream) => {
                let frames = FramesByForm::new(ack.into(), sequence, stream);
                grouper = Some(Grouper::new(frames.clone(), sequence, numbering));
                Destination::Stream { frames, form: RecordForm::Body }
            }
        };
        let sequence_offset = match &destination {
            Destination::Log { next_header } => next_header.sequence_offset(),
            Destination::Stream { frames, form } => frames.of(*form).sequence_offset(),
        };
        let producer = sequence.map(|_| AppenderProducer::new(sequence_offset, numbering));

        // The leader remembers a limited number of appends of one producer.
        let appends_max =
            if sequence.is_some() { APPENDS_IN_FLIGHT_MAX } else { Semaphore::MAX_PERMITS };
        let budget = InFlightBudget::new(cluster.config.in_flight_bytes_max, appends_max);

        let (submissions, submission_receiver) = mpsc::unbounded_channel();
        let (result_sender, results) = mpsc::unbounded_channel();
        let task = AppenderTask::new(
            Arc::clone(&cluster),
            budget.clone(),
            producer,
            grouper,
            submission_receiver,
            result_sender,
        );
        tokio::spawn(task.run());

        let submitter = AppendSubmitter {
            cluster,
            budget,
            destination,
            submissions,
            bytes_since_yield_point: 0,
        };
        let responses = AppendAnswers { results, received: Vec::new() };
        Ok(Appender { submitter, responses, in_flight: 0 })
    }

    /// Waits until the limit on appends in flight allows it, then sends the records as one atomic
    /// append. [`next`](Self::next) returns the result. Cancel safe: if the future is dropped,
    /// nothing was submitted.
    ///
    /// # Errors
    /// [`ClientError::Final`]: nothing was submitted, because the append exceeds a limit or the
    /// appender has ended.
    pub async fn submit<R: AsRef<[u8]>>(&mut self, records: &[R]) -> Result<(), ClientError> {
        self.submitter.submit(records).await?;
        self.in_flight += 1;
        Ok(())
    }

    /// Like [`submit`](Self::submit), for records with keys, headers or timestamps.
    ///
    /// # Errors
    /// As for [`submit`](Self::submit). Also if the appender does not append to a stream.
    pub async fn submit_whole(&mut self, records: &[NewRecord<'_>]) -> Result<(), ClientError> {
        self.submitter.submit_whole(records).await?;
        self.in_flight += 1;
        Ok(())
    }

    /// The result of the oldest append in flight, or `None` if there is none. Cancel safe.
    ///
    /// # Errors
    /// The append failed, and the appender has ended.
    pub async fn next(&mut self) -> Option<Result<Appended, ClientError>> {
        if self.in_flight == 0 {
            return None;
        }
        let result = self.responses.next().await;
        self.in_flight = if result.is_some() { self.in_flight - 1 } else { 0 };
        result
    }

    /// The number of appends whose results [`next`](Self::next) has not returned yet.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Splits the appender, so that one task can submit while another takes the results.
    #[must_use]
    pub fn split(self) -> (AppendSubmitter, AppendAnswers) {
        (self.submitter, self.responses)
    }
}

impl AppendSubmitter {
    /// Submits the records as one atomic append, like [`Appender::submit`].
    ///
    /// # Errors
    /// Those of [`Appender::submit`].
    pub async fn submit<R: AsRef<[u8]>>(&mut self, records: &[R]) -> Result<(), ClientError> {
        let (frame, form) = match &self.destination {
            Destination::Log { next_header } => (next_header.encode(records)?, RecordForm::Body),
            Destination::Stream { frames, form } => {
                let plain = records.iter().map(|record| (&[][..], record.as_ref()));
                check_limits(records.len(), frames.of(*form).frame_bytes(plain.clone()))?;
                (frames.of(*form).encode(plain), *form)
            }
        };
        self.send(frame, records.len(), form).await
    }

    /// Submits the records as one atomic append, like [`Appender::submit_whole`].
    ///
    /// # Errors
    /// Those of [`Appender::submit_whole`].
    pub async fn submit_whole(&mut self, records: &[NewRecord<'_>]) -> Result<(), ClientError> {
        let Destination::Stream { frames, form } = &mut self.destination else {
            return Err(ClientError::invalid(
                "cannot append keys, headers or timestamps without a stream: use `stream_appender`",
            ));
        };
        let mut part = StreamAppend::default();
        for record in records {
            part.push_whole(record);
        }
        if part.has_envelopes() {
            *form = RecordForm::Whole;
        }
        let form = *form;
        let envelopes = (0..records.len()).map(|index| part.envelope_bytes(index));
        let whole = envelopes.zip(records.iter().map(NewRecord::body));
        check_limits(records.len(), frames.of(form).frame_bytes(whole.clone()))?;
        let frame = frames.of(form).encode(whole);
        self.send(frame, records.len(), form).await
    }

    /// Waits for the budget, and passes an encoded append to the task.
    async fn send(
        &mut self,
        frame: Vec<u8>,
        record_count: usize,
        form: RecordForm,
    ) -> Result<(), ClientError> {
        self.bytes_since_yield_point += frame.len().max(COUNTED_BYTES_MIN);
        let permits = if self.bytes_since_yield_point < YIELD_POINT_BYTES {
            unconstrained(self.budget.acquire(frame.len())).await?
        } else {
            self.bytes_since_yield_point = 0;
            self.budget.acquire(frame.len()).await?
        };
        let deadline = self.cluster.deadline();
        let submission = Submission { frame, record_count, form, deadline, permits };
        self.submissions.send(submission).map_err(|_| earlier_append_failed())?;
        if let Destination::Log { next_header } = &mut self.destination {
            *next_header = next_header.after(record_count);
        }
        Ok(())
    }
}

impl AppendAnswers {
    /// The next result, in the order of submission. `None` when the submitter was dropped and every
    /// result was returned. Cancel safe.
    ///
    /// # Errors
    /// The append failed, and the appender has ended.
    pub async fn next(&mut self) -> Option<Result<Appended, ClientError>> {
        if self.received.is_empty() {
            self.results.recv_many(&mut self.received, RESULTS_PER_RECEIVE_MAX).await;
            self.received.reverse();
        }
        self.received.pop()
    }
}
