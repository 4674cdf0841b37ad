//! Reads records in order, and continues at another server when a lane breaks. `cursor` decides
//! which records the caller gets.
//!
//! Before it reads from a server, the reader checks that the server has the records that it has
//! returned. It compares the id of the log, and the history: the list of lineages, each begun by a
//! restore, a rollback or a forced promotion. A reader of uncommitted records also compares the
//! epochs (`seen_epochs`).
//!
//! Invariants
//!  CLIENT-READER-1. After a change of server, no record is missing or returned twice.
//!      Tests: `a_reader_survives_broken_lanes`, `a_follower_goes_on_elsewhere`.
//!  CLIENT-READER-2. A reader never continues in a log that is missing records that the reader has
//!      returned. Tests: `a_reader_does_not_go_on_in_another_log`, `a_reader_knows_its_log`, and
//!      those of `tests/history.rs` and `tests/uncommitted.rs`.
//!
//! [`Reader`] is the public type. It delegates to `Fetcher`, both in `next_record` and as an async
//! `Stream`.
//!
//! Bounds: the records of one frame, and the frames that wait on a lane.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::cluster::Cluster;
use super::cursor::{Cursor, RecordMismatch};
use super::error::{ClientError, Why};
use super::history::server_lacks_history;
use super::options::{ReadOptions, Visibility};
use super::read_lane::{AtEnd, ReadLane};
pub use super::record::Record;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::history::History;

use super::seen_epochs::SeenEpochs;
use crate::boxed::BoxFuture;
use crate::wire::gaps::gap_of;
use crate::wire::history::{failed_over_message, log_changed_message};
use crate::wire::messages::{Request, Response};
use crate::wire::request::{Outcome, Reason, WireRecord};

/// Reads records in order. Continues at another server if the connection breaks.
///
/// It is also a [`Stream`] of the same records, which ends after a [`ClientError::Final`] or a
/// [`ClientError::Removed`]. For stream combinators, use a crate such as `futures`.
pub struct Reader {
    /// `None` while the [`Stream`] waits for the next record: then `pending` owns the fetcher.
    fetcher: Option<Box<Fetcher>>,
    pending: Option<PendingFetch>,
    has_stream_ended: bool,
}

/// A fetch that the [`Stream`] has started and not finished. The future owns the fetcher, so the
/// reader's position is copied here. The position does not change until the fetch ends.
struct PendingFetch {
    /// The mutex is never locked. It makes the reader `Sync`.
    future: Mutex<BoxFuture<'static, (Box<Fetcher>, FetchResult)>>,
    next_lsn: Option<Lsn>,
    log_id: Option<u128>,
    skipped_records: u64,
}

type FetchResult = Result<Option<Record>, ClientError>;

/// One entry of a response.
#[derive(Debug)]
enum Received {
    Record(Record),
    /// Records that compaction has removed.
    Removed(LsnRange),
}

impl Reader {
    /// Opens a reader with its first lane.
    ///
    /// # Errors
    /// No server can be reached.
    pub(super) async fn start(
        cluster: Arc<Cluster>,
        options: ReadOptions,
    ) -> Result<Reader, ClientError> {
        let fetcher = Fetcher {
            lane: ReadLane::start(cluster).await?,
            received: VecDeque::new(),
            nodes_without_record: 0,
            log_id: options.log_id,
            is_log_specified: options.log_id.is_some(),
            nodes_with_other_log: 0,
            history: History::default(),
            epochs: (options.visibility == Visibility::Durable).then(SeenEpochs::default),
            cursor: Cursor::new(options),
        };
        Ok(Reader { fetcher: Some(Box::new(fetcher)), pending: None, has_stream_ended: false })
    }

    /// The next record, or `None` at the end of the log or of the requested records. With
    /// [`ReadOptions::follows`] it waits at the end of the log for new records, as long as it
    /// takes. Cancel safe: if the future is dropped, the next call returns the same record.
    ///
    /// # Errors
    /// After an error the next call continues at the same record. [`ClientError::Final`]: the
    /// record was trimmed, or the request is invalid, or the servers have another log, or the
    /// log has continued without records that this reader returned
    /// ([`ErrorKind::HistoryChanged`](crate::ErrorKind::HistoryChanged)); then start another
    /// reader. [`ClientError::Removed`]: compaction has removed the record. Other errors: no server
    /// sent the record before the deadline.
    pub async fn next_record(&mut self) -> Result<Option<Record>, ClientError> {
        match &mut self.fetcher {
            Some(fetcher) => fetcher.next().await,
            None => poll_fn(|context| self.poll_fetch(context)).await,
        }
    }

    /// An alias of [`next_record`](Self::next_record).
    ///
    /// # Errors
    /// As for [`next_record`](Self::next_record).
    pub async fn next(&mut self) -> Result<Option<Record>, ClientError> {
        self.next_record().await
    }

    /// The LSN of the next record. `None` if the reader starts at the oldest record and has
    /// returned none yet.
    #[must_use]
    pub fn next_lsn(&self) -> Option<Lsn> {
        match &self.fetcher {
            Some(fetcher) => fetcher.cursor.next_lsn(),
            None => self.pending.as_ref().and_then(|pending| pending.next_lsn),
        }
    }

    /// The id of the log that this reader reads. `None` before the first record. See
    /// [`ReadOptions::log_id`].
    #[must_use]
    pub fn log_id(&self) -> Option<u128> {
        match &self.fetcher {
            Some(fetcher) => fetcher.log_id,
            None => self.pending.as_ref().and_then(|pending| pending.log_id),
        }
    }

    /// The number of removed records that the reader has skipped: see
    /// [`ReadOptions::skips_removed`].
    #[must_use]
    pub fn skipped_records(&self) -> u64 {
        match &self.fetcher {
            Some(fetcher) => fetcher.cursor.skipped_records(),
            None => self.pending.as_ref().map_or(0, |pending| pending.skipped_records),
        }
    }

    /// Polls the pending fetch, and starts one if there is none.
    fn poll_fetch(&mut self, context: &mut Context<'_>) -> Poll<FetchResult> {
        if let Some(mut fetcher) = self.fetcher.take() {
            let next_lsn = fetcher.cursor.next_lsn();
            let log_id = fetcher.log_id;
            let skipped_records = fetcher.cursor.skipped_records();
            let future: BoxFuture<'static, _> = Box::pin(async move {
                let next = fetcher.next().await;
                (fetcher, next)
            });
            self.pending = Some(PendingFetch {
                future: Mutex::new(future),
                next_lsn,
                log_id,
                skipped_records,
            });
        }

        let pending = self.pending.as_mut().expect("the pending fetch owns the fetcher");
        let (fetcher, next) = ready!(pending.future.get_mut().as_mut().poll(context));
        self.fetcher = Some(fetcher);
        self.pending = None;
        Poll::Ready(next)
    }
}

impl Stream for Reader {
    type Item = Result<Record, ClientError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let reader = self.get_mut();
        if reader.has_stream_ended {
            return Poll::Ready(None);
        }
        // Fast path: return a buffered record without boxing a future. Dropping the future if it is
        // pending is fine, because `next` is cancel safe.
        let buffered = match &mut reader.fetcher {
            Some(fetcher) if !fetcher.received.is_empty() => pin!(fetcher.next()).poll(context),
            _ => Poll::Pending,
        };
        let next = match buffered {
            Poll::Ready(next) => next,
            Poll::Pending => ready!(reader.poll_fetch(context)),
        };
        reader.has_stream_ended =
            matches!(next, Ok(None) | Err(ClientError::Final(_) | ClientError::Removed { .. }));
        Poll::Ready(next.transpose())
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Reader");
        debug.field("next_lsn", &self.next_lsn()).field("log_id", &self.log_id());
        debug.finish_non_exhaustive()
    }
}

/// Fetches records from the servers.
#[derive(Debug)]
struct Fetcher {
    cursor: Cursor,
    lane: ReadLane,
    /// Received records that were not returned yet.
    received: VecDeque<Received>,
    /// Number of consecutive nodes that have trimmed or compacted the next record.
    nodes_without_record: usize,
    /// The id of the log, if it is known.
    log_id: Option<u128>,
    /// The caller specified the log, so a server must report which log it has.
    is_log_specified: bool,
    /// Number of consecutive nodes that reported a different log id.
    nodes_with_other_log: usize,
    /// The history to which the position of the cursor belongs.
    history: History,
    /// The epochs of the returned records. Only a reader of uncommitted records tracks them.
    epochs: Option<SeenEpochs>,
}

impl Fetcher {
    /// Implements [`Reader::next_record`].
    async fn next(&mut self) -> FetchResult {
        let mut deadline = self.lane.cluster().deadline();
        let mut is_deadline_extended = false;
        loop {
            let error = match self.step(deadline).await {
                Ok(Some(record)) => return Ok(Some(record)),
                Ok(None) if self.cursor.is_done() => {
                    self.lane.close();
                    return Ok(None);
                }
                // The read starts again, perhaps after a long wait for records.
                Ok(None) if !self.lane.is_open() => {
                    deadline = self.lane.cluster().deadline();
                    continue;
                }
                Ok(None) => {
                    // A new server first resends the last returned record, for comparison. That can
                    // take as long as sending the next record, so restart the deadline once.
                    if !self.received.is_empty() && !is_deadline_extended {
                        deadline = self.lane.cluster().deadline();
                        is_deadline_extended = true;
                    }
                    continue;
                }
                Err(error) => error,
            };
            self.received.clear();
            if let Some(seen) = &mut self.epochs {
                seen.note_failure();
            }
            let at_end = if self.cursor.follows() { AtEnd::Wait } else { AtEnd::Stop };
            self.lane.handle_failure(error, at_end, &mut deadline).await?;
        }
    }

    /// Checks that the server has the log that this reader reads.
    fn check_log(&mut self) -> Result<(), ClientError> {
        let server = self.lane.server();
        let Some(found) = self.lane.cluster().log_of(server) else {
            let text = format!("{server} did not report the ID of its log: it is still starting");
            return if self.is_log_specified { Err(ClientError::retryable(text)) } else { Ok(()) };
        };
        let expected = *self.log_id.get_or_insert(found);
        if expected == found {
            self.nodes_with_other_log = 0;
            return Ok(());
        }

        let text = format!(
            "cannot continue reading from {server}: its log ID is {found:032x}, not \
             {expected:032x}. The log was recreated, or the server belongs to another cluster"
        );
        let why = Why { reason: Some(Reason::AnotherLog(found)), text };
        self.nodes_with_other_log += 1;
        if self.nodes_with_other_log >= self.lane.server_count() {
            Err(ClientError::Final(why))
        } else {
            Err(ClientError::Retryable(why))
        }
    }

    /// Opens a lane and requests the next records, if the server has the reader's log and history.
    async fn start_read(&mut self, deadline: Instant) -> Result<(), ClientError> {
        let history = self.lane.open_with_history(deadline).await?;
        self.check_log()?;
        self.check_epochs(deadline, &history).await?;
        if let Some(next_lsn) = self.cursor.next_lsn()
            && history.divergence_from(&self.history, next_lsn).is_some()
        {
            // If this future is dropped, the next call must not wait for a response on the lane.
            self.lane.close();
            let cluster = self.lane.cluster();
            return Err(match cluster.divergence_at_leader(&self.history, next_lsn).await? {
                Some(lsn) => ClientError::permanent(log_changed_message(lsn)),
                None => server_lacks_history(),
            });
        }
        self.history.move_to(history, self.cursor.next_lsn().unwrap_or(Lsn::NONE));
        self.lane.send(&Request::ReadWithGaps(self.cursor.request()));
        Ok(())
    }

    /// Checks that no failover has removed returned records. `history` is that of the server.
    async fn check_epochs(
        &mut self,
        deadline: Instant,
        history: &History,
    ) -> Result<(), ClientError> {
        let Some(seen) = &mut self.epochs else { return Ok(()) };
        let list = self.lane.epochs_before_read(deadline).await?;
        let next_lsn = self.cursor.next_lsn();
        let lineage_lsn = next_lsn.and_then(|lsn| history.divergence_from(&self.history, lsn));
        match (seen.divergence_in(&list), lineage_lsn) {
            (Some(lsn), _) if lineage_lsn.is_none_or(|lineage_lsn| lsn < lineage_lsn) => {
                self.lane.close();
                let resume_lsn = seen.confirm_divergence(self.lane.cluster(), lineage_lsn).await?;
                return Err(ClientError::permanent(failed_over_message(resume_lsn)));
            }
            // The caller handles a new lineage.
            (_, Some(_)) => {}
            (_, None) => seen.continue_in(list),
        }
        Ok(())
    }

    /// Waits for the next response. `None` if the epochs of the server have changed meanwhile.
    async fn receive(&mut self, deadline: Instant) -> Result<Option<Response>, ClientError> {
        if !self.cursor.follows() {
            return self.lane.response(Some(deadline)).await.map(Some);
        }
        while let Some(seen) = &mut self.epochs
            && let Some(poll_at) = seen.poll_at()
        {
            if let Ok(response) = timeout_at(poll_at, self.lane.response(None)).await {
                return response.map(Some);
            }
            let cluster = self.lane.cluster();
            let list = Box::pin(cluster.epochs_of(self.lane.server(), cluster.deadline())).await?;
            if !seen.accepts_polled(&list) {
                return Ok(None);
            }
        }
        self.lane.response(None).await.map(Some)
    }

    /// Returns the next buffered record. If there is none, receives one response and returns
    /// `None`; the caller then calls again, unless the cursor is done.
    async fn step(&mut self, deadline: Instant) -> FetchResult {
        while let Some(received) = self.received.pop_front() {
            if let Received::Record(record) = &received
                && Some(record.lsn) >= self.cursor.next_lsn()
                && !self.knows_epoch_of(record)
            {
                self.received.clear();
                self.lane.close();
                return Ok(None);
            }
            let handled = match received {
                Received::Record(record) => self.cursor.handle_record(record),
                Received::Removed(range) => self.cursor.handle_removed(range).map(|()| None),
            };
            if let Some(record) = handled.map_err(|mismatch| self.mismatch_error(mismatch))? {
                self.lane.reset_backoff();
                self.nodes_without_record = 0;
                if let Some(seen) = &mut self.epochs {
                    seen.note_returned(record.lsn);
                }
                return Ok(Some(record));
            }
        }
        if self.cursor.is_done() {
            return Ok(None);
        }

        if !self.lane.is_open() {
            // Boxed, because this large future would otherwise be part of every call.
            Box::pin(self.start_read(deadline)).await?;
        }

        match self.receive(deadline).await {
            Ok(None) => self.lane.close(),
            Ok(Some(Response::Records(records))) => self.received = decode_records(records)?,
            Ok(Some(Response::End(lsn))) if self.cursor.handle_end(lsn) => {}
            Ok(Some(Response::End(_))) => {
                return Err(ClientError::retryable(
                    "the server ended the read before it had sent all records",
                ));
            }
            Ok(_) => {
                return Err(ClientError::retryable(
                    "the server sent an unexpected response to a read",
                ));
            }
            Err(error) => return Err(self.classify_refusal(error)),
        }
        Ok(None)
    }

    /// False if the read must start again, in order to learn the epoch of this record.
    fn knows_epoch_of(&mut self, record: &Record) -> bool {
        match &mut self.epochs {
            Some(seen) => seen.accepts(record),
            None => self.history.accepts_committed(record.lsn, record.epoch),
        }
    }

    /// Counts a node that lacks the next record. Nodes trim and compact independently, so returns
    /// whether there is another node that may still have it.
    fn try_another_node(&mut self) -> bool {
        self.nodes_without_record += 1;
        self.nodes_without_record < self.lane.server_count()
    }

    /// Makes an error retryable if another attempt may get the record.
    fn classify_refusal(&mut self, error: ClientError) -> ClientError {
        if self.cursor.is_node_lagging(error.reason()) {
            return error.with_outcome(Outcome::Retryable);
        }

        if self.cursor.is_trimmed(error.reason()) && self.try_another_node() {
            return error.with_outcome(Outcome::Retryable);
        }

        // This node may lack only the record that was requested again for comparison.
        if error.outcome() == Outcome::Final && self.cursor.try_omit_last_record(error.reason()) {
            self.nodes_without_record = 0;
            return error.with_outcome(Outcome::Retryable);
        }
        error
    }

    fn mismatch_error(&mut self, mismatch: RecordMismatch) -> ClientError {
        match mismatch {
            RecordMismatch::Gap => {
                ClientError::retryable("the server skipped records in its response")
            }
            RecordMismatch::Replaced(lsn) => {
                ClientError::permanent(match &self.epochs {
                    // The epochs did not reveal where the logs diverge, so any returned record may
                    // be gone.
                    Some(seen) => failed_over_message(seen.first_returned_lsn().unwrap_or(lsn)),
                    None => format!(
                        "the record at LSN {lsn} was replaced after it was read: a failover or \
                         rollback truncated that record, and possibly earlier ones"
                    ),
                })
            }
            RecordMismatch::Removed(range) => {
                let error = ClientError::Removed { range };
                if self.try_another_node() { error.with_outcome(Outcome::Retryable) } else { error }
            }
        }
    }
}

fn decode_records(records: Vec<WireRecord>) -> Result<VecDeque<Received>, ClientError> {
    let mut received = VecDeque::with_capacity(records.len());
    for record in records {
        received.push_back(match gap_of(&record) {
            Some(range) => Received::Removed(range),
            None => Received::Record(Record::decode(record)?),
        });
    }
    Ok(received)
}

#[cfg(test)]
mod tests;
