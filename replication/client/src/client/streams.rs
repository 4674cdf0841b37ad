//! Appends to streams, and describes them. `stream_reader` reads them, and `claims` distributes
//! their records among workers.
//!
//! Bounds: an append must fit into one frame.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use cairnlog_engine::streams::server::{StreamPage, StreamUse};
use cairnlog_engine::streams::{
    ConsumerInfo, StreamAppend, StreamInfo, StreamPlace, StreamSettings,
};

use super::append::{
    Acknowledged, Acknowledgement, AppendAttempt, Appended, Completed, Origin, append_at_leader,
    send_to_leader, with_own_producer,
};
use super::appender::Appender;
use super::cluster::{check_response, decode_and_check};
use super::error::ClientError;
use super::handle::Client;
use super::options::{Ack, AppendOptions, Numbering};
use super::producers::UncommittedEnd;
use super::retry::Idempotence;
pub use super::stream_reader::{StreamReadOptions, StreamReader, StreamRecord};
use cairnlog_engine::LsnRange;
use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::node_id::NodeId;

use crate::wire::frame::{FRAME_BYTES_MAX, LENGTH_BYTES};
use crate::wire::json::JsonRequest;
use crate::wire::messages::{Request, Response, StreamsAppend};
use crate::wire::prefix::{Located, Scan, Scanned};
use crate::wire::request::{RECORDS_MAX, Sequence};
use crate::wire::request_codec::streams_append_frame_bytes;
use crate::wire::streams::{Committed, LISTED_MAX, StreamPart};
use crate::wire::timed::TimedAppended;

/// An append to streams uses one sequence number of its producer, however many records it has.
const SEQUENCES_PER_APPEND: usize = 1;

/// The result of an append to streams.
#[derive(Clone)]
pub struct AppendedToStreams {
    /// For each part, the position of its records in the stream.
    pub places: Vec<StreamPlace>,
    /// The LSNs of all records of the append, including those that change streams.
    pub lsns: LsnRange,
    /// The epoch of the leader that stored them.
    pub epoch: Epoch,
    /// The level that was reached: see [`Appended::ack`](field@crate::Appended::ack).
    pub ack: Ack,
    /// The replicas that have the records: see [`Appended::replicas`](crate::Appended::replicas).
    pub replicas: Vec<NodeId>,
    /// The log that has the streams, for programs in the process of a node. 0 means log 1.
    pub log: u32,
    /// When the records were appended, in milliseconds since 1970, if the leader has reported it.
    /// `PartialEq` and `Debug` ignore it.
    pub time_ms: Option<u64>,
    /// `None` if the append is not idempotent. `PartialEq` and `Debug` ignore it too.
    pub origin: Option<Origin>,
}

impl Acknowledgement for AppendedToStreams {
    fn uncommitted_end(&self) -> Option<UncommittedEnd> {
        UncommittedEnd::of(self.ack, self.epoch, &self.lsns)
    }

    fn set_origin(&mut self, origin: Option<Origin>) {
        self.origin = origin;
    }
}

/// For [`Client::lost_appends`]. The result has no [`Appended::sequences`].
impl From<AppendedToStreams> for Appended {
    fn from(appended: AppendedToStreams) -> Appended {
        let AppendedToStreams { lsns, epoch, ack, replicas, origin, .. } = appended;
        Appended { lsns, sequences: None, epoch, ack, replicas, origin }
    }
}

impl PartialEq for AppendedToStreams {
    fn eq(&self, other: &AppendedToStreams) -> bool {
        let AppendedToStreams { places, lsns, epoch, ack, replicas, log, time_ms: _, origin: _ } =
            self;
        *places == other.places
            && *lsns == other.lsns
            && *epoch == other.epoch
            && *ack == other.ack
            && *replicas == other.replicas
            && *log == other.log
    }
}

impl Eq for AppendedToStreams {}

impl fmt::Debug for AppendedToStreams {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AppendedToStreams { places, lsns, epoch, ack, replicas, log, time_ms: _, origin: _ } =
            self;
        formatter
            .debug_struct("AppendedToStreams")
            .field("places", places)
            .field("lsns", lsns)
            .field("epoch", epoch)
            .field("ack", ack)
            .field("replicas", replicas)
            .field("log", log)
            .finish()
    }
}

impl Client {
    /// Creates a stream.
    ///
    /// # Errors
    /// [`ClientError::Stream`] with [`StreamError::Exists`](crate::StreamError::Exists), or as for
    /// [`append_to_streams`](Self::append_to_streams).
    pub async fn create_stream(
        &self,
        stream: &str,
        settings: StreamSettings,
    ) -> Result<(), ClientError> {
        let create = StreamAppend::to(stream).creating_new(settings);
        self.append_to_streams(&[create], AppendOptions::default()).await.map(drop)
    }

    /// Appends records to a stream atomically, and waits until a majority of the replicas has
    /// them on disk. Returns their sequence numbers. To keep many appends in flight, in order, use
    /// [`stream_appender`](Self::stream_appender).
    ///
    /// ```no_run
    /// # use cairnlog_client::{Client, ClientError};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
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
        let position = appended.places.into_iter().next();
        Ok(position.map(|position| position.sequences).unwrap_or_default())
    }

    /// Appends to several streams of one log, and changes them, atomically. [`StreamAppend`] lists
    /// what an append can do: create, close, trim and delete streams, and commit the positions of
    /// consumers.
    ///
    /// Like [`append`](Self::append), this call finds the leader, retries until the deadline, and
    /// is idempotent. With [`AppendOptions::with_sequence`](crate::AppendOptions::with_sequence) an
    /// append uses one sequence number, however many records it has. An append that changes nothing
    /// has no LSNs, and uses no sequence number.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if a stream refuses its part. Other errors say whether the append
    /// may have been stored.
    pub async fn append_to_streams(
        &self,
        appends: &[StreamAppend<'_>],
        options: AppendOptions,
    ) -> Result<AppendedToStreams, ClientError> {
        reject_expected_lsn(options)?;

        // Sequence numbers of producers and positions in the log are valid in one log only. A
        // program that specifies one of them has also chosen the log.
        let is_log_chosen = matches!(options.numbering, Numbering::From(_))
            || appends.iter().any(|append| append.stream_name().is_none());
        if is_log_chosen {
            return self.append_in_this_log(appends, options).await;
        }

        let stream = appends.iter().find_map(StreamAppend::stream_name).unwrap_or_default();
        self.in_log_of_stream(stream, |client| async move {
            client.append_in_this_log(appends, options).await
        })
        .await
    }

    /// Starts a pipeline of appends to a stream: many in flight, stored in order and exactly once.
    /// [`Appended::sequences`] has the sequence numbers of the records.
    ///
    /// ```no_run
    /// # use cairnlog_client::{AppendOptions, Client, ClientError};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let mut appender = client.stream_appender("orders/eu", AppendOptions::default()).await?;
    /// for order in ["two apples", "a pear"] {
    ///     appender.submit(&[order]).await?;
    /// }
    /// while let Some(appended) = appender.next().await {
    ///     println!("stored as {:?}", appended?.sequences);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Appends that wait at the same time are sent and stored together, which is much faster. With
    /// [`AppendOptions::with_sequence`] or [`AppendOptions::without_idempotence`], each append is
    /// sent alone. With the former, each append uses one sequence number of the producer, and the
    /// stream must be in the log of this client.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if the stream does not exist. Other errors: no leader was found
    /// before the deadline, or `options` has an expected LSN.
    pub async fn stream_appender(
        &self,
        stream: &str,
        options: AppendOptions,
    ) -> Result<Appender, ClientError> {
        reject_expected_lsn(options)?;

        // An append without records finds the log and the leader of the stream. Unlike a request
        // to describe the stream, it needs no more replicas than the ack level does.
        let probe = |client: Client| async move {
            let probe_options = AppendOptions::default().with_ack(options.ack);
            client.append_in_this_log(&[StreamAppend::to(stream)], probe_options).await?;
            Ok::<Client, ClientError>(client)
        };
        let client = match options.numbering {
            // The sequence numbers of a producer are valid in one log only.
            Numbering::From(_) => probe(self.clone()).await?,
            Numbering::Client | Numbering::Nobody => self.in_log_of_stream(stream, probe).await?,
        };
        Appender::start(Arc::clone(&client.cluster), Some(stream), options)
    }

    async fn append_in_this_log(
        &self,
        appends: &[StreamAppend<'_>],
        options: AppendOptions,
    ) -> Result<AppendedToStreams, ClientError> {
        append_at_leader(
            &self.cluster,
            options.numbering,
            SEQUENCES_PER_APPEND,
            |sequence| {
                let append = checked_append(options.ack, sequence, appends)?;
                Ok(Request::AppendToStreams(append).encode())
            },
            decode_appended,
        )
        .await
    }

    /// Describes a stream. In degraded mode, this includes the records that only the leader has.
    /// The conditions of appends count them, but readers do not get them yet.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if the stream does not exist. Other errors: no leader was found
    /// before the deadline.
    pub async fn stream_info(&self, stream: &str) -> Result<StreamInfo, ClientError> {
        self.in_log_of_stream(stream, |client| async move {
            client.stream_info_in_this_log(stream).await
        })
        .await
    }

    pub(super) async fn stream_info_in_this_log(
        &self,
        stream: &str,
    ) -> Result<StreamInfo, ClientError> {
        self.request_about_streams(&JsonRequest::Info { stream: stream.to_owned() }).await
    }

    /// Describes up to `max` streams whose names begin with `prefix`, by name. To get the next
    /// ones, pass the last name as `after`. A call returns at most 10,000. A list of more than
    /// 2 MiB takes several requests, so it is not a snapshot of one moment.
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
        let own_log = self.cluster.config.log;
        let logs = if self.logs.is_some() && own_log == 1 {
            self.logs_for_prefix(prefix).await?
        } else {
            // The program has chosen a log.
            vec![own_log]
        };

        let mut streams = Vec::new();
        for log in logs {
            streams.extend(self.list_streams_in_log(log, prefix, after, max).await?);
        }
        Ok(first_by_name(streams, max))
    }

    /// The consumers that read the log as a whole. A stream's consumers are in
    /// [`stream_info`](Self::stream_info).
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn log_consumers(&self) -> Result<Vec<ConsumerInfo>, ClientError> {
        self.request_about_streams(&JsonRequest::LogConsumers).await
    }

    /// Whether expiry of streams and their records is enabled. After a restore it is suspended
    /// until [`StreamAppend::resuming_expiry`].
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn streams_expire(&self) -> Result<bool, ClientError> {
        self.request_about_streams(&JsonRequest::Expires).await
    }
}

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// Calls `append` with the next sequence number of a producer that no other call uses. Unlike
    /// in `Client::append`, the loss of an uncommitted append does not fail the next one, because
    /// the calls come from unrelated writers.
    pub async fn with_own_sequence<T, F: Future<Output = Result<Completed<T>, ClientError>>>(
        &self,
        append: impl Fn(Sequence) -> F,
    ) -> Result<T, ClientError> {
        with_own_producer(&self.cluster, SEQUENCES_PER_APPEND, append, |_| None).await
    }

    /// Forwards an append of a front end to the leader, and requests the time of its records.
    pub async fn forward_append(
        &self,
        appends: &[StreamAppend<'_>],
        ack: Ack,
        attempt: AppendAttempt,
    ) -> Result<Completed<AppendedToStreams>, ClientError> {
        let encode = |sequence| {
            let append = checked_append(ack, sequence, appends)?;
            Ok(Request::TimedAppend(append).encode())
        };
        send_to_leader(&self.cluster, attempt, encode, decode_timed_appended).await
    }

    /// Calls `on_commit` for each commit that the leader reports. Returns when the reports end.
    pub async fn watch_commits(&self, on_commit: impl Fn(Committed)) -> Result<(), ClientError> {
        let (route, _) = self.cluster.route_to_leader();
        let mut lane = self.cluster.open_lane(route.target(), self.cluster.deadline()).await?;

        lane.send(Request::json(JsonRequest::WatchCommits).encode());

        while let Ok(frame) = lane.receive().await {
            let Response::Json(text) = decode_and_check(frame)? else { break };
            let Ok(committed) = serde_json::from_str(&text) else { break };
            on_commit(committed);
        }
        Ok(())
    }

    /// Asks the leader to scan its log for the records of all streams under a prefix.
    pub async fn scan_at_leader(&self, scan: Scan) -> Result<Scanned<Located>, ClientError> {
        let request = Request::json(JsonRequest::ScanPrefix(scan));
        self.cluster.request_from_leader(&request, Idempotence::Idempotent, decode_json).await
    }

    /// Describes a stream, and records an access to it.
    pub async fn describe_and_touch_stream(
        &self,
        stream: &str,
        kind: StreamUse,
    ) -> Result<StreamInfo, ClientError> {
        self.request_about_streams(&JsonRequest::Look { stream: stream.to_owned(), kind }).await
    }

    /// Like [`stream_info`](Self::stream_info), with only the records that readers can get.
    pub async fn readable_stream_info(&self, stream: &str) -> Result<StreamInfo, ClientError> {
        self.in_log_of_stream(stream, |client| async move {
            let mut info = client.describe_and_touch_stream(stream, StreamUse::Look).await?;
            info.log = client.cluster.config.log;
            Ok(info)
        })
        .await
    }

    /// Requests one page of the streams with `prefix` from the leader of this client's log.
    pub async fn list_page(
        &self,
        prefix: String,
        after: Option<String>,
        max: usize,
    ) -> Result<StreamPage, ClientError> {
        self.request_about_streams(&JsonRequest::ListPage { prefix, after, max }).await
    }

    /// Sends a request to the leader of this client's log, and decodes the JSON in the response.
    pub async fn request_about_streams<T: for<'a> serde::Deserialize<'a>>(
        &self,
        request: &JsonRequest,
    ) -> Result<T, ClientError> {
        let idempotence = Idempotence::of_json(request);
        let request = Request::json(request.clone());
        self.cluster.request_from_leader(&request, idempotence, decode_json).await
    }
}

/// The first `max` of the streams of several logs.
pub(super) fn first_by_name(mut streams: Vec<StreamInfo>, max: usize) -> Vec<StreamInfo> {
    // If two logs have a stream with the same name, keep the one in the newer log: sort it
    // first, so that `dedup_by` drops the other.
    streams.sort_by(|a, b| a.name.cmp(&b.name).then(b.log.cmp(&a.log)));
    streams.dedup_by(|next, first| next.name == first.name);
    streams.truncate(max);
    streams
}

fn reject_expected_lsn(options: AppendOptions) -> Result<(), ClientError> {
    if options.expected_lsn.is_some() {
        return Err(ClientError::invalid(
            "cannot append to a stream with an expected LSN: specify the expected offset instead",
        ));
    }
    Ok(())
}

pub(super) fn decode_json<T: for<'a> serde::Deserialize<'a>>(
    response: Response,
) -> Result<T, ClientError> {
    match response {
        Response::Json(text) => serde_json::from_str(&text).map_err(|error| {
            ClientError::permanent(format!("cannot decode the server's response: {error}"))
        }),
        _ => {
            Err(ClientError::unknown("the server sent an unexpected response to a stream request"))
        }
    }
}

/// Builds the fields of an append to streams.
///
/// # Errors
/// The append is over a limit.
fn checked_append(
    ack: Ack,
    sequence: Option<Sequence>,
    appends: &[StreamAppend<'_>],
) -> Result<StreamsAppend, ClientError> {
    let records: usize = appends.iter().map(|append| append.record_bytes().len()).sum();
    if records > RECORDS_MAX {
        return Err(ClientError::invalid(format!(
            "an append of {records} records exceeds the limit of {RECORDS_MAX} records"
        )));
    }

    let parts = appends.iter().map(StreamPart::of).collect();
    let append = StreamsAppend { ack: ack.into(), sequence, parts };

    let bytes = streams_append_frame_bytes(&append) - LENGTH_BYTES;
    if bytes > FRAME_BYTES_MAX {
        let text =
            format!("an append of {bytes} bytes exceeds the limit of {FRAME_BYTES_MAX} bytes");
        return Err(ClientError::invalid(text));
    }
    Ok(append)
}

fn decode_appended(response: Response) -> Result<Acknowledged<AppendedToStreams>, ClientError> {
    let Response::AppendedToStreams { lsns, epoch, ack, replicas, places } = response else {
        return Err(ClientError::unknown(
            "the server sent an unexpected response to an append to streams",
        ));
    };
    let has_records = !lsns.is_empty();
    let appended = AppendedToStreams {
        places,
        lsns,
        epoch,
        ack: ack.into(),
        replicas,
        log: 0,
        time_ms: None,
        origin: None,
    };
    Ok(Acknowledged { appended, epoch, has_records })
}

/// Converts the response to an append of an [`Appender`], which has one part.
pub(super) fn decode_appended_to_stream(
    response: Response,
) -> Result<Acknowledged<Appended>, ClientError> {
    let Acknowledged { mut appended, epoch, has_records } = decode_appended(response)?;
    let Some(position) = appended.places.pop() else {
        return Err(ClientError::unknown(
            "the server's response lacks the offsets of the appended records",
        ));
    };
    let appended = Appended { sequences: Some(position.sequences), ..Appended::from(appended) };
    Ok(Acknowledged { appended, epoch, has_records })
}

/// Converts the response to a timed append. A leader that does not know the time sends the plain
/// response.
fn decode_timed_appended(
    response: Response,
) -> Result<Acknowledged<AppendedToStreams>, ClientError> {
    let Response::Json(text) = response else { return decode_appended(response) };
    let timed: TimedAppended = serde_json::from_str(&text).map_err(|error| {
        ClientError::unknown(format!("cannot decode the server's response: {error}"))
    })?;
    let time_ms = Some(timed.time_ms);
    let mut acknowledged = decode_appended(timed.into_plain())?;
    acknowledged.appended.time_ms = time_ms;
    Ok(acknowledged)
}

/// The result of an append, from the response of a node.
pub fn appended_from_response(response: Response) -> Result<AppendedToStreams, ClientError> {
    let response = check_response(response)?;
    Ok(decode_appended(response)?.appended)
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;

    use super::*;

    #[test]
    fn the_time_of_an_append_is_neither_compared_nor_shown() {
        let plain = AppendedToStreams {
            places: Vec::new(),
            lsns: Lsn::new(1)..Lsn::new(2),
            epoch: Epoch::new(1),
            ack: Ack::Quorum,
            replicas: Vec::new(),
            log: 0,
            time_ms: None,
            origin: None,
        };
        let timed = AppendedToStreams { time_ms: Some(7), ..plain.clone() };
        assert_eq!(timed, plain);
        assert_eq!(format!("{timed:?}"), format!("{plain:?}"));
        assert_ne!(AppendedToStreams { log: 2, ..timed }, plain);
    }
}
