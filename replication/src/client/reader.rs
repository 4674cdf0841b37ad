//! Reads records in order, and continues at another server when a lane breaks. `cursor` decides
//! which records the caller gets.
//!
//! Invariants
//!  R1. After a change of server, no record is missing or returned twice.
//!                                      tests `a_reader_survives_broken_lanes`,
//!                                      `a_follower_goes_on_elsewhere`
//!  R2. A reader never continues in a log without the records it returned. tests
//!      `a_reader_does_not_go_on_in_another_log`,
//!                                                                              `a_reader_knows_its_log`
//!
//! [`Reader`] is what programs have. `Fetcher` does the work, for `next_record` and for the
//! `Stream` alike.
//!
//! Bounds: the records of one frame, and the frames that wait on a lane.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_core::Stream;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::cluster::{Cluster, decode_answer};
use super::cursor::{Cursor, Misfit};
use super::error::{ClientError, Why};
use super::net::{Lane, Wait};
use super::options::ReadOptions;
use super::retry::Route;
use crate::wire::request::{Outcome, Reason, Request, Response, WireRecord};
use crate::wire::request_codec::encode_request;
use crate::{Epoch, Lsn};

/// A record that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// Its LSN.
    pub lsn: Lsn,
    /// The epoch of the leader that appended it.
    pub epoch: Epoch,
    /// When it was appended, in milliseconds since 1970, by the clock of that leader.
    pub time_ms: u64,
    /// Its content. It shares memory with the records next to it, about 512 KiB: copy it to keep it
    /// for long.
    pub data: Bytes,
}

impl Record {
    /// The content.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.data
    }
}

impl Deref for Record {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.bytes()
    }
}

impl AsRef<[u8]> for Record {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

impl From<WireRecord> for Record {
    fn from(record: WireRecord) -> Record {
        let WireRecord { lsn, epoch, time_ms, data } = record;
        Record { lsn, epoch, time_ms, data }
    }
}

impl From<Record> for WireRecord {
    fn from(record: Record) -> WireRecord {
        let Record { lsn, epoch, time_ms, data } = record;
        WireRecord { lsn, epoch, time_ms, data }
    }
}

/// Reads records in order. Continues at another server if the connection breaks.
///
/// It is also a [`Stream`] of the same records, which ends after a [`ClientError::Final`]. For the
/// methods of streams, use a crate such as `futures`.
pub struct Reader {
    /// `None` while the stream waits for the next record: then `polled` has it.
    fetcher: Option<Box<Fetcher>>,
    polled: Option<Polled>,
    has_stream_ended: bool,
}

/// The next record, for which a stream waits. The position of the reader does not change until
/// then.
struct Polled {
    /// The mutex is never locked. It makes the reader `Sync`.
    next: Mutex<Wait<'static, (Box<Fetcher>, Next)>>,
    next_lsn: Option<Lsn>,
    log_id: Option<u128>,
}

type Next = Result<Option<Record>, ClientError>;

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
            came: VecDeque::new(),
            trimmed: 0,
            log_id: options.log_id,
            is_log_named: options.log_id.is_some(),
            strange: 0,
            cursor: Cursor::new(options),
        };
        Ok(Reader { fetcher: Some(Box::new(fetcher)), polled: None, has_stream_ended: false })
    }

    /// The next record, or `None` at the end of the log or of the requested records. With
    /// [`ReadOptions::follows`] it waits at the end of the log for new records, as long as it
    /// takes. Cancel safe: if the future is dropped, the next call returns the same record.
    ///
    /// # Errors
    /// After an error the next call continues at the same record. [`ClientError::Final`]: the
    /// record was trimmed, or the request is invalid, or the servers have another log, or an
    /// operator continued the log without records that this reader returned; then start another
    /// reader. Other errors: no server sent the record before the deadline.
    pub async fn next_record(&mut self) -> Result<Option<Record>, ClientError> {
        match &mut self.fetcher {
            Some(fetcher) => fetcher.next().await,
            None => poll_fn(|context| self.poll_waiting(context)).await,
        }
    }

    /// The same as [`next_record`](Self::next_record).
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
            Some(fetcher) => fetcher.cursor.left.from,
            None => self.polled.as_ref().and_then(|polled| polled.next_lsn),
        }
    }

    /// The id of the log that this reader reads. `None` before the first record, or if the server
    /// is too old to tell. See [`ReadOptions::log_id`].
    #[must_use]
    pub fn log_id(&self) -> Option<u128> {
        match &self.fetcher {
            Some(fetcher) => fetcher.log_id,
            None => self.polled.as_ref().and_then(|polled| polled.log_id),
        }
    }

    /// Waits for the next record in a future that outlives this call.
    fn poll_waiting(&mut self, context: &mut Context<'_>) -> Poll<Next> {
        if let Some(mut fetcher) = self.fetcher.take() {
            let next_lsn = fetcher.cursor.left.from;
            let log_id = fetcher.log_id;
            let next: Wait<'static, _> = Box::pin(async move {
                let next = fetcher.next().await;
                (fetcher, next)
            });
            self.polled = Some(Polled { next: Mutex::new(next), next_lsn, log_id });
        }
        let polled = self.polled.as_mut().expect("it has the fetcher");
        let (fetcher, next) = ready!(polled.next.get_mut().as_mut().poll(context));
        self.fetcher = Some(fetcher);
        self.polled = None;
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
        // A record that has arrived needs no future on the heap. `next` is cancel safe.
        let arrived = match &mut reader.fetcher {
            Some(fetcher) if !fetcher.came.is_empty() => pin!(fetcher.next()).poll(context),
            _ => Poll::Pending,
        };
        let next = match arrived {
            Poll::Ready(next) => next,
            Poll::Pending => ready!(reader.poll_waiting(context)),
        };
        reader.has_stream_ended = matches!(next, Ok(None) | Err(ClientError::Final(_)));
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

/// The lane of a read. After a failure, the next one leads to another server.
#[derive(Debug)]
pub(super) struct ReadLane {
    pub(super) cluster: Arc<Cluster>,
    pub(super) route: Route,
    /// With the time since when it is open.
    open: Option<(Lane, Instant)>,
}

impl ReadLane {
    /// # Errors
    /// No server can be reached.
    pub(super) async fn start(cluster: Arc<Cluster>) -> Result<ReadLane, ClientError> {
        let mut route = cluster.route_anywhere();
        cluster.reach(&mut route, cluster.deadline()).await?;
        Ok(ReadLane { cluster, route, open: None })
    }

    /// Opens a lane if there is none, which then needs the request. Returns whether it is new.
    pub(super) async fn open(&mut self, deadline: Instant) -> Result<bool, ClientError> {
        if self.open.is_some() {
            return Ok(false);
        }
        let lane = self.cluster.lane(self.route.target(), deadline).await?;
        self.open = Some((lane, Instant::now()));
        Ok(true)
    }

    pub(super) fn send(&self, request: &Request) -> Result<(), ClientError> {
        let frame = encode_request(request);
        self.cluster.check_version(self.route.target(), &frame)?;
        // A broken lane is noticed when the answer is read.
        let _ = self.open.as_ref().map(|(lane, _)| lane.frames.send(frame));
        Ok(())
    }

    /// The next response. Without a deadline, waits as long as it takes.
    pub(super) async fn response(
        &mut self,
        deadline: Option<Instant>,
    ) -> Result<Response, ClientError> {
        let (lane, _) = self.open.as_mut().expect("it is open");
        let answer = match deadline {
            Some(deadline) => {
                let late = || ClientError::late("no record came in time");
                self.cluster.within(deadline, lane.answer()).await.ok_or_else(late)?
            }
            None => lane.answer().await,
        };
        let broke = |text| ClientError::retryable(format!("the lane broke: {text}"));
        // Reading again changes nothing.
        decode_answer(answer.map_err(broke)?).map_err(ClientError::into_undone)
    }

    /// Leaves the lane after a failure, and pauses before the next one. `follows`: as in the
    /// request.
    ///
    /// # Errors
    /// The failure, if it is final or the deadline comes first.
    pub(super) async fn leave(
        &mut self,
        error: ClientError,
        follows: bool,
        deadline: &mut Instant,
    ) -> Result<(), ClientError> {
        let since = self.open.take().map(|(_, since)| since);
        if error.outcome() == Outcome::Final {
            return Err(error);
        }
        // If the lane worked for long, earlier failures no longer count.
        let long = self.cluster.config.backoff_max;
        if follows && since.is_some_and(|since| since.elapsed() > long) {
            *deadline = self.cluster.deadline();
            self.route.worked();
        }
        self.cluster.pause(&mut self.route, error, deadline).await
    }

    pub(super) fn close(&mut self) {
        self.open = None;
    }
}

/// Fetches records from the servers.
#[derive(Debug)]
struct Fetcher {
    cursor: Cursor,
    lane: ReadLane,
    /// Received records that were not returned yet.
    came: VecDeque<WireRecord>,
    /// Number of consecutive nodes that have trimmed the next record.
    trimmed: usize,
    /// The id of the log, if it is known.
    log_id: Option<u128>,
    /// The caller named the log, so a server must say which one it has.
    is_log_named: bool,
    /// Number of consecutive nodes with another log.
    strange: usize,
}

impl Fetcher {
    /// See [`Reader::next_record`].
    async fn next(&mut self) -> Next {
        let mut deadline = self.lane.cluster.deadline();
        let mut is_renewed = false;
        loop {
            let error = match self.step(deadline).await {
                Ok(Some(record)) => return Ok(Some(record.into())),
                Ok(None) if self.cursor.is_done() => {
                    self.lane.close();
                    return Ok(None);
                }
                Ok(None) => {
                    // The last record may have been sent again, which takes as long as the next
                    // one.
                    if !self.came.is_empty() && !is_renewed {
                        deadline = self.lane.cluster.deadline();
                        is_renewed = true;
                    }
                    continue;
                }
                Err(error) => error,
            };
            self.came.clear();
            self.lane.leave(error, self.cursor.left.follows, &mut deadline).await?;
        }
    }

    /// Checks that the server has the log that this reader reads.
    fn check_log(&mut self) -> Result<(), ClientError> {
        let server = self.lane.route.target();
        let Some(found) = self.lane.cluster.log_of(server) else {
            let text = format!("{server} does not say which log it has: try again, or upgrade it");
            return if self.is_log_named { Err(ClientError::retryable(text)) } else { Ok(()) };
        };
        let known = *self.log_id.get_or_insert(found);
        if known == found {
            self.strange = 0;
            return Ok(());
        }
        let text = format!(
            "{server} has another log than the one that was read before: it was emptied and begun again, or belongs \
             to another cluster. Its id is {found:032x}, not {known:032x}"
        );
        self.strange += 1;
        let is_everywhere = self.strange >= self.lane.cluster.config.servers.len();
        let outcome = if is_everywhere { Outcome::Final } else { Outcome::Retryable };
        Err(ClientError::Final(Why { reason: Some(Reason::AnotherLog(found)), text })
            .with_outcome(outcome))
    }

    /// Returns a record that has arrived, or makes progress towards one.
    async fn step(&mut self, deadline: Instant) -> Result<Option<WireRecord>, ClientError> {
        while let Some(record) = self.came.pop_front() {
            if let Some(record) = self.cursor.take(record).map_err(misfit)? {
                self.lane.route.worked();
                self.trimmed = 0;
                return Ok(Some(record));
            }
        }
        if self.cursor.is_done() {
            return Ok(None);
        }
        if self.lane.open(deadline).await? {
            self.check_log()?;
            self.lane.send(&self.cursor.request())?;
        }
        let deadline = (!self.cursor.left.follows).then_some(deadline);
        match self.lane.response(deadline).await {
            Ok(Response::Records(records)) => self.came = records.into(),
            Ok(Response::End(lsn)) if self.cursor.end(lsn) => {}
            Ok(Response::End(_)) => {
                return Err(ClientError::retryable("the server ended the records too early"));
            }
            Ok(_) => return Err(ClientError::retryable("the answer is none to a read")),
            Err(error) => return Err(self.judge(error)),
        }
        Ok(None)
    }

    /// The error, retryable if another node may have the record.
    fn judge(&mut self, error: ClientError) -> ClientError {
        let is_final = error.outcome() == Outcome::Final;
        let mut is_elsewhere =
            self.cursor.is_behind(error.reason()) || self.may_be_kept_elsewhere(&error);
        if !is_elsewhere && is_final && self.cursor.leaves_out_last(error.reason()) {
            // This node may have the next record, so ask it again.
            is_elsewhere = true;
            self.trimmed = 0;
        }
        if is_elsewhere { error.with_outcome(Outcome::Retryable) } else { error }
    }

    /// Whether another node may have records that this one has trimmed: nodes trim independently.
    fn may_be_kept_elsewhere(&mut self, error: &ClientError) -> bool {
        let is_trimmed = self.cursor.is_trimmed(error.reason());
        self.trimmed += usize::from(is_trimmed);
        is_trimmed && self.trimmed < self.lane.cluster.config.servers.len()
    }
}

fn misfit(misfit: Misfit) -> ClientError {
    match misfit {
        Misfit::Gap => ClientError::retryable("the server left records out"),
        Misfit::Replaced(lsn) => ClientError::over(format!(
            "LSN {lsn} is another record than the one that was read: the log went on without that, \
             and perhaps without others in front of it"
        )),
    }
}

#[cfg(test)]
mod tests;
