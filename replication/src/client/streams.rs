//! Streams: append to them, ask about them, and read them. `claims` shares them among workers.
//!
//! Invariants
//!  T1. A reader gets every record of its stream once, in order, also after a change of server.
//!                                                        test `a_reader_survives_failover` in
//!                                                        tests/streams.rs
//!
//! Bounds: those of a frame, and the records of one frame for a reader.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use cairnlog_engine::streams::{
    ConsumerInfo, StreamAppend, StreamError, StreamInfo, StreamPlace, StreamSettings, StreamUse,
};
use tokio::time::Instant;

use super::append::{Converted, append, send, send_as_client};
use super::cluster::{checked, decode_answer};
use super::error::ClientError;
use super::handle::Client;
use super::options::{Ack, AppendOptions, Numbering};
use super::reader::{ReadLane, Record};
use crate::protocol::node_id::NodeId;
use crate::setters::setters;
use crate::wire::frame::{FRAME_BYTES_MAX, LENGTH_BYTES};
use crate::wire::prefix::{Located, PrefixRequest, Scan, Scanned};
use crate::wire::request::{RECORDS_MAX, Request, Response, Sequence};
use crate::wire::request_codec::encode_request;
use crate::wire::streams::{
    Committed, LISTED_MAX, StreamPart, StreamRead, StreamReadBegins, StreamRequest, StreamStart,
};
use crate::wire::timed::{TimedAppended, request_time};
use crate::{Epoch, Lsn, LsnRange};

/// A stream moves from log to log only if it is deleted and created again.
const MOVES_MAX: u32 = 12;

/// The result of an append to streams.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppendedToStreams {
    /// For each part, where its records are in the stream.
    pub places: Vec<StreamPlace>,
    /// The LSNs of all records of the append, including those that change streams.
    pub lsns: LsnRange,
    /// The epoch of the leader that stored them.
    pub epoch: Epoch,
    /// As [`Appended::ack`](crate::Appended::ack).
    pub ack: Ack,
    /// As [`Appended::replicas`](crate::Appended::replicas).
    pub replicas: Vec<NodeId>,
    /// The log that has the streams, for programs in the process of a node. 0: log 1.
    #[doc(hidden)]
    pub log: u32,
    /// When the records were appended, in milliseconds since 1970, if the leader has reported it.
    pub(crate) time_ms: Option<u64>,
}

impl Client {
    /// Creates a stream.
    ///
    /// The first stream of a log makes it unreadable for versions that know no streams. So it is
    /// refused until all nodes are connected, with a version that does.
    ///
    /// # Errors
    /// [`ClientError::Stream`] with [`StreamError::Exists`], or as for
    /// [`append_to_streams`](Self::append_to_streams).
    pub async fn create_stream(
        &self,
        stream: &str,
        settings: StreamSettings,
    ) -> Result<(), ClientError> {
        let create = StreamAppend::to(stream).creating_new(settings);
        self.append_to_streams(&[create], AppendOptions::default()).await.map(drop)
    }

    /// Appends records to a stream, all or none, and waits until a majority of the replicas has
    /// them on disk. Returns their sequence numbers.
    ///
    /// ```no_run
    /// # async fn example(client: cairnlog_replication::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.create_stream("orders/eu", Default::default()).await?;
    /// let sequences = client.append_to_stream("orders/eu", &["two apples", "a pear"]).await?;
    /// println!("the first one has number {}", sequences.start);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`append_to_streams`](Self::append_to_streams).
    pub async fn append_to_stream<R: AsRef<[u8]>>(
        &self,
        stream: &str,
        records: &[R],
    ) -> Result<Range<u64>, ClientError> {
        let append = StreamAppend::to(stream).records(records);
        let appended = self.append_to_streams(&[append], AppendOptions::default()).await?;
        let place = appended.places.into_iter().next();
        Ok(place.map(|place| place.sequences).unwrap_or_default())
    }

    /// Appends to several streams of one log, and changes them, all or nothing. [`StreamAppend`]
    /// says what an append can do: create, close, trim and delete streams, and commit the positions
    /// of consumers. Like [`append`](Self::append) it finds the leader, retries until the deadline,
    /// and stores everything once. With
    /// [`AppendOptions::with_sequence`](crate::AppendOptions::with_sequence) an append takes one
    /// number, however many records it has. An append that changes nothing has no LSNs, and takes
    /// no number.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if a stream refuses its part. Other errors say whether the append
    /// may have been stored.
    pub async fn append_to_streams(
        &self,
        appends: &[StreamAppend<'_>],
        options: AppendOptions,
    ) -> Result<AppendedToStreams, ClientError> {
        if options.expected_lsn.is_some() {
            return Err(ClientError::invalid("a stream expects a sequence number, not an LSN"));
        }
        let first = appends.iter().find_map(StreamAppend::stream_name).unwrap_or_default();
        let send = |client: Client| async move {
            let encode = |sequence| encode(options.ack, sequence, appends);
            let answer = append(&client.cluster, (options.numbering, 1), encode, appended).await;
            client.corrected(appends, answer).await
        };
        // Numbers of producers and positions in the log count in each log. So the program chooses
        // it.
        let is_own = matches!(options.numbering, Numbering::From(_))
            || appends.iter().any(|append| append.stream_name().is_none());
        if is_own { send(self.clone()).await } else { self.by_name(first, send).await }
    }

    /// Has `append` called with a number that no other call uses.
    pub(crate) async fn numbered<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        append: impl Fn(Sequence) -> F,
    ) -> Result<T, ClientError> {
        send_as_client(&self.cluster.producers, 1, append).await
    }

    /// Forwards an append of a front end to the leader, under this number, and requests the time of
    /// its records. `is_in_doubt`: the append may have been stored already.
    pub(crate) async fn append_as(
        &self,
        appends: &[StreamAppend<'_>],
        ack: Ack,
        sequence: Option<Sequence>,
        is_in_doubt: bool,
    ) -> Result<AppendedToStreams, ClientError> {
        let encode = |sequence| {
            let mut frame = encode(ack, sequence, appends)?;
            request_time(&mut frame);
            Ok(frame)
        };
        let answer = send(&self.cluster, encode, sequence, appended_with_time, is_in_doubt).await;
        self.corrected(appends, answer).await
    }

    /// Asks the leader to tell each commit. Returns when it stops telling.
    pub(crate) async fn watch_commits(&self, tell: impl Fn(Committed)) -> Result<(), ClientError> {
        let (route, _) = self.cluster.route_to_leader();
        let mut lane = self.cluster.lane(route.target(), self.cluster.deadline()).await?;
        let frame = encode_request(&Request::Streams(json(&StreamRequest::WatchCommits)));
        self.cluster.check_version(route.target(), &frame)?;
        // A broken lane is noticed when the answer is read.
        let _ = lane.frames.send(frame);
        while let Ok(answer) = lane.answer().await {
            let Response::Json(text) = decode_answer(answer)? else { break };
            match serde_json::from_str(&text) {
                Ok(committed) => tell(committed),
                Err(_) => break,
            }
        }
        Ok(())
    }

    /// Has the leader search its log for the records below a prefix.
    pub(crate) async fn scan_at_leader(&self, scan: Scan) -> Result<Scanned<Located>, ClientError> {
        let request = Request::Streams(json(&PrefixRequest::ScanPrefix(scan)));
        self.cluster.ask_leader((&request, true), decode_json).await
    }

    /// Describes a stream, and notes that it is used.
    pub(crate) async fn look_at_stream(
        &self,
        stream: &str,
        kind: StreamUse,
    ) -> Result<StreamInfo, ClientError> {
        self.ask_about_streams(&StreamRequest::Look { stream: stream.to_owned(), kind }).await
    }

    /// Describes a stream.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if there is none, or no leader was found before the deadline.
    pub async fn stream_info(&self, stream: &str) -> Result<StreamInfo, ClientError> {
        self.by_name(stream, |log| async move { log.info_here(stream).await }).await
    }

    pub(super) async fn info_here(&self, stream: &str) -> Result<StreamInfo, ClientError> {
        self.ask_about_streams(&StreamRequest::Info { stream: stream.to_owned() }).await
    }

    /// Describes up to `max` streams whose names begin with `prefix`, by name. To get the next
    /// ones, pass the last name as `after`. The server sends at most 10,000.
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn list_streams(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<StreamInfo>, ClientError> {
        let max = max.min(LISTED_MAX);
        let own = self.cluster.config.log;
        let logs = match self.logs {
            Some(_) if own == 1 => self.logs_for_prefix(prefix).await?,
            // The program has chosen a log.
            _ => vec![own],
        };
        let mut all = Vec::new();
        for log in logs {
            all.extend(self.list_streams_in_log(log, prefix, after, max).await?);
        }
        // If two logs have a stream with the same name, the newer one counts.
        all.sort_by(|a, b| a.name.cmp(&b.name).then(b.log.cmp(&a.log)));
        all.dedup_by(|next, first| next.name == first.name);
        all.truncate(max);
        Ok(all)
    }

    /// The consumers of the whole log. Those of a stream are in [`stream_info`](Self::stream_info).
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn log_consumers(&self) -> Result<Vec<ConsumerInfo>, ClientError> {
        self.ask_about_streams(&StreamRequest::LogConsumers).await
    }

    /// Whether streams and their records expire, as their settings say. After a restore they do
    /// not, until [`StreamAppend::resuming_expiry`].
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn streams_expire(&self) -> Result<bool, ClientError> {
        self.ask_about_streams(&StreamRequest::Expires).await
    }

    /// Reads a stream from any server. The reader continues at another one if the connection
    /// breaks.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] if no server answered before the deadline. With a consumer also
    /// as for [`stream_info`](Self::stream_info).
    pub async fn read_stream(
        &self,
        stream: &str,
        options: StreamReadOptions,
    ) -> Result<StreamReader, ClientError> {
        let lane = ReadLane::start(Arc::clone(&self.cluster)).await?;
        let StreamReadOptions { start: mut from, mut id, consumer, min_lsn, count, follows } =
            options;
        let mut missing = None;
        if let Some(consumer) = consumer {
            // The leader knows the newest position.
            let info = self.stream_info(stream).await?;
            from = StreamStart::Sequence(info.next_of(&consumer));
            id = Some(info.id);
            missing = info.missing_of(&consumer);
        }
        let stream = stream.to_owned();
        let left = StreamRead { stream, id, from, count, min_lsn, follows };
        Ok(StreamReader {
            client: self.clone(),
            moves: 0,
            lane,
            left,
            missing,
            came: VecDeque::new(),
            coming: None,
            has_ended: false,
        })
    }

    pub(crate) async fn ask_about_streams<T: for<'a> serde::Deserialize<'a>>(
        &self,
        request: &StreamRequest,
    ) -> Result<T, ClientError> {
        // A lost claim has locked records.
        let may_repeat = !matches!(request, StreamRequest::Claim { .. });
        let request = Request::Streams(json(request));
        self.cluster.ask_leader((&request, may_repeat), decode_json).await
    }
}

pub(super) fn decode_json<T: for<'a> serde::Deserialize<'a>>(
    answer: Response,
) -> Result<T, ClientError> {
    match answer {
        Response::Json(text) => serde_json::from_str(&text)
            .map_err(|error| ClientError::over(format!("a strange answer: {error}"))),
        _ => Err(ClientError::unknown("the answer is none about streams")),
    }
}

pub(super) fn json(request: &impl serde::Serialize) -> String {
    serde_json::to_string(request).expect("it has only texts and numbers")
}

/// Encodes an append to streams as a frame.
///
/// # Errors
/// The append is over a limit.
pub(super) fn encode(
    ack: Ack,
    sequence: Option<Sequence>,
    appends: &[StreamAppend<'_>],
) -> Result<Vec<u8>, ClientError> {
    let records: usize = appends.iter().map(|append| append.record_bytes().len()).sum();
    if records > RECORDS_MAX {
        return Err(ClientError::invalid(format!("{records} records are more than {RECORDS_MAX}")));
    }
    let part = |append: &StreamAppend<'_>| StreamPart {
        description: append.description(),
        records: append.record_bytes().iter().map(|record| record.to_vec()).collect(),
    };
    let parts = appends.iter().map(part).collect();
    let frame = encode_request(&Request::AppendToStreams { ack: ack.into(), sequence, parts });
    let bytes = frame.len() - LENGTH_BYTES;
    if bytes > FRAME_BYTES_MAX {
        let text = format!("an append of {bytes} bytes is over {FRAME_BYTES_MAX}");
        return Err(ClientError::invalid(text));
    }
    Ok(frame)
}

fn appended(response: Response) -> Converted<AppendedToStreams> {
    let Response::AppendedToStreams { lsns, epoch, ack, replicas, places } = response else {
        return Err(ClientError::unknown("the answer is none to an append to streams"));
    };
    let ack = ack.into();
    Ok((AppendedToStreams { places, lsns, epoch, ack, replicas, log: 0, time_ms: None }, epoch))
}

/// Converts the response to a timed append. A leader that is older, or that does not know the time,
/// sends the plain response.
fn appended_with_time(response: Response) -> Converted<AppendedToStreams> {
    let Response::Json(text) = response else { return appended(response) };
    let timed: TimedAppended = serde_json::from_str(&text)
        .map_err(|error| ClientError::unknown(format!("the response is malformed: {error}")))?;
    let time_ms = Some(timed.time_ms);
    let (plain, epoch) = appended(timed.into_plain())?;
    Ok((AppendedToStreams { time_ms, ..plain }, epoch))
}

/// The result of an append, from the answer of a node.
pub(crate) fn appended_of(response: Response) -> Result<AppendedToStreams, ClientError> {
    checked(response).and_then(appended).map(|(appended, _)| appended)
}

/// What to read of a stream. The default reads all committed records that are kept.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct StreamReadOptions {
    pub(crate) start: StreamStart,
    pub(crate) id: Option<Lsn>,
    pub(crate) consumer: Option<String>,
    pub(crate) min_lsn: Option<Lsn>,
    /// Read at most this many records. Default: `None`.
    pub count: Option<u64>,
    /// Wait for more records at the end, until the stream is closed. Default: false.
    pub follows: bool,
}

impl StreamReadOptions {
    setters! {
        with_count(count: u64 => Some(count)),
        with_follow(follows: bool),
    }

    /// Reads from a server that has the record with this LSN.
    pub(crate) fn after(mut self, last_lsn: Lsn) -> StreamReadOptions {
        self.min_lsn = Some(last_lsn.next());
        self
    }

    /// Reads only the stream with this id, and not a later one of the same name.
    pub(crate) fn identified(mut self, id: Lsn) -> StreamReadOptions {
        self.id = Some(id);
        self
    }

    /// Begins with the record with this number.
    #[must_use]
    pub fn with_from(mut self, sequence: u64) -> StreamReadOptions {
        self.start = StreamStart::Sequence(sequence);
        self
    }

    /// Begins with the first record that was appended at or after this time, in milliseconds
    /// since 1970.
    #[must_use]
    pub fn with_since_ms(mut self, time_ms: u64) -> StreamReadOptions {
        self.start = StreamStart::TimeMs(time_ms);
        self
    }

    /// Begins where this consumer continues: with the first record that it has not processed, or
    /// the oldest one. See [`StreamReader::missing`].
    #[must_use]
    pub fn with_consumer(mut self, consumer: impl Into<String>) -> StreamReadOptions {
        self.consumer = Some(consumer.into());
        self
    }

    /// Begins behind the newest record.
    #[must_use]
    pub fn at_end(mut self) -> StreamReadOptions {
        self.start = StreamStart::End;
        self
    }
}

/// A record of a stream.
pub type StreamRecord = cairnlog_engine::streams::StreamRecord<Record>;

/// Reads the records of a stream in order. Continues at another server if the connection breaks.
#[derive(Debug)]
pub struct StreamReader {
    client: Client,
    /// How often another log was named as that of the stream.
    moves: u32,
    lane: ReadLane,
    /// What is left to read.
    left: StreamRead,
    missing: Option<Range<u64>>,
    /// Received records that were not returned yet.
    came: VecDeque<StreamRecord>,
    /// The number of the next record on the lane; `None` before its first answer.
    coming: Option<u64>,
    has_ended: bool,
}

impl StreamReader {
    /// The number of the next record. `None` if the reader has not begun yet, unless it begins at a
    /// number.
    #[must_use]
    pub fn next_sequence(&self) -> Option<u64> {
        match self.left.from {
            StreamStart::Sequence(sequence) => Some(sequence),
            _ => None,
        }
    }

    /// Records that were removed before the consumer had processed them, when the read began.
    /// `None` if it has missed none, and without [`StreamReadOptions::with_consumer`].
    #[must_use]
    pub fn missing(&self) -> Option<Range<u64>> {
        self.missing.clone()
    }

    /// The next record, or `None` at the end of the stream or of the requested records. With
    /// [`StreamReadOptions::follows`] it waits for new records, as long as it takes, until the
    /// stream is closed. Cancel safe: if the future is dropped, the next call returns the same
    /// record.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if there is no such stream or record. After other errors the next
    /// call continues at the same record: no server sent it before the deadline.
    pub async fn next_record(&mut self) -> Result<Option<StreamRecord>, ClientError> {
        let mut deadline = self.lane.cluster.deadline();
        loop {
            if let Some(next) = self.came.pop_front() {
                self.left.from = StreamStart::Sequence(next.sequence + 1);
                self.left.count = self.left.count.map(|count| count.saturating_sub(1));
                self.left.min_lsn = Some(next.record.lsn.next());
                self.lane.route.worked();
                return Ok(Some(next));
            }
            if self.has_ended || self.left.count == Some(0) {
                self.lane.close();
                return Ok(None);
            }
            let Err(error) = self.step(deadline).await else { continue };
            match self.client.elsewhere(&error).filter(|_| self.moves < MOVES_MAX) {
                Some(cluster) => {
                    self.lane = ReadLane::start(cluster).await?;
                    self.moves += 1;
                }
                None => self.lane.leave(error, self.left.follows, &mut deadline).await?,
            }
        }
    }

    /// Makes progress towards the next record.
    async fn step(&mut self, deadline: Instant) -> Result<(), ClientError> {
        if self.lane.open(deadline).await? {
            self.coming = None;
            let request = StreamRequest::Read(self.left.clone());
            self.lane.send(&Request::Streams(json(&request)))?;
        }
        let waits = self.left.follows && self.coming.is_some();
        match self.lane.response((!waits).then_some(deadline)).await? {
            Response::Json(begins) => self.begin(&begins)?,
            Response::Records(records) => {
                let early = || ClientError::retryable("a record came too early");
                let next = self.coming.as_mut().ok_or_else(early)?;
                self.came.extend(records.into_iter().map(|record| {
                    *next += 1;
                    StreamRecord::new(*next - 1, record.into())
                }));
            }
            Response::End(_) => self.has_ended = true,
            _ => return Err(ClientError::retryable("the answer is none to a read")),
        }
        Ok(())
    }

    /// Takes the first answer of a server.
    fn begin(&mut self, begins: &str) -> Result<(), ClientError> {
        let strange = || ClientError::retryable("the server began with another record");
        let begins: StreamReadBegins = serde_json::from_str(begins).map_err(|_| strange())?;
        if self.next_sequence().is_some_and(|next| next != begins.first_sequence) {
            return Err(strange());
        }
        if self.left.id.is_some_and(|id| id != begins.id) {
            return Err(ClientError::Stream(StreamError::Deleted(self.left.stream.clone())));
        }
        // Ids and LSNs count in each log, so from now on it stays in this one.
        self.moves = MOVES_MAX;
        self.left.id = Some(begins.id);
        self.left.from = StreamStart::Sequence(begins.first_sequence);
        self.coming = Some(begins.first_sequence);
        Ok(())
    }
}
