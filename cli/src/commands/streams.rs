//! One interface to the streams of a log, whether it is in a local directory or on servers.
//!
//! Bounds: memory holds one page of [`PAGE_STREAMS`] streams, and the readers' buffers.

use std::future::ready;
use std::ops::ControlFlow;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};

use cairnlog_engine::Config;
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::streams::{StreamReader, StreamRecords};
use cairnlog_kafka::topic_stream;
use cairnlog_replication::{
    AppendOptions, Client, ClientError, ConsumerInfo, ErrorKind, Outcome, StreamAppend,
    StreamError, StreamInfo, StreamReadOptions,
};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use super::new_history::FollowedDirectory;
use super::read::format::OutputRecord;
use super::{connecting, open};
use crate::args::Location;
use crate::exit::{Exit, Failure};

/// The number of streams in one page of a listing.
pub(super) const PAGE_STREAMS: usize = 1000;
/// Time between two [`ReadEvent::Idle`] events.
const IDLE_INTERVAL: Duration = Duration::from_millis(20);
/// A long read of a directory looks for deletions and trims this often.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a command waits for a description that it needs only for an optional hint.
pub(super) const GLANCE_TIMEOUT: Duration = Duration::from_secs(2);

/// The streams at a location.
pub(super) enum Streams<'a> {
    Directory(&'a Path),
    Servers { runtime: &'a Runtime, client: Client },
}

/// What a command does with the streams.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    /// The command reads records, possibly without end, so it connects as an ordinary client and
    /// not as an operator.
    Consume,
    /// The command appends, and closes its connection gracefully at the end.
    Append,
}

/// The records of a stream to read. The default is all records that the stream has now.
#[derive(Clone, Copy, Default)]
pub(super) struct ReadRange {
    /// The sequence number of the first record. If `None`, the read starts at the oldest record
    /// appended at or after `since_ms`.
    pub(super) from: Option<u64>,
    /// The exclusive end of the range.
    pub(super) end: Option<u64>,
    /// The earliest record time to read, in milliseconds since 1970. 0 means no limit.
    pub(super) since_ms: u64,
    /// Whether to wait for more records at the end of the stream.
    pub(super) follows: bool,
    /// Whether to stop before the first record of an open Kafka transaction, or with `follows` to
    /// wait there.
    pub(super) is_stable: bool,
    /// Whether a read of a directory leaves out the records that a failover can remove.
    pub(super) is_committed: bool,
}

/// What a read passes to its handler.
#[derive(Clone, Copy)]
pub(super) enum ReadEvent<'a> {
    Record(&'a OutputRecord<'a>),
    /// The next record has not arrived yet. The handler can flush its output, or end the read.
    Idle,
    /// The read has ended before this offset of the stream, because of an open transaction.
    OpenTransaction {
        stream: &'a str,
        offset: u64,
    },
}

/// What a read's callback returns. `Break` ends the read without an error.
pub(super) type HandlerResult = Result<ControlFlow<()>, Failure>;

impl Streams<'_> {
    /// Calls `work` with the streams at `location`, after connecting if they are on servers.
    pub(super) fn with<T>(
        location: &Location,
        access: Access,
        work: impl FnOnce(&Streams<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let cluster = match location {
            Location::Directory(directory) => return work(&Streams::Directory(directory)),
            Location::Servers(cluster) => cluster,
        };
        connecting::run_with(Builder::new_multi_thread().worker_threads(1), |runtime| {
            let client = match access {
                Access::Consume => runtime.block_on(connecting::connect_as_client(cluster))?,
                Access::Read | Access::Append => runtime.block_on(connecting::connect(cluster))?,
            };
            let result = work(&Streams::Servers { runtime, client: client.clone() })?;
            if access == Access::Append {
                runtime.block_on(client.close());
            }
            Ok(result)
        })
    }

    pub(super) fn info(&self, stream: &str) -> Result<StreamInfo, Failure> {
        self.look_up(stream).map_err(|failure| self.point_to_topic(stream, failure))
    }

    /// Describes the stream as a read sees it. `is_committed` is as in [`ReadRange::is_committed`].
    pub(super) fn info_for_read(
        &self,
        stream: &str,
        is_committed: bool,
    ) -> Result<StreamInfo, Failure> {
        let Streams::Directory(directory) = self else { return self.readable_info(stream) };
        let info = open::stream_reader_for(directory, is_committed)?.info(stream);
        info.map_err(|error| self.point_to_topic(stream, error.into()))
    }

    /// Like `info`, with only the records that readers can get. A leader without a quorum may have
    /// acknowledged others (`degrade_after`), which are not committed yet.
    pub(super) fn readable_info(&self, stream: &str) -> Result<StreamInfo, Failure> {
        let Streams::Servers { runtime, client } = self else { return self.info(stream) };
        let info = runtime.block_on(client.readable_stream_info(stream));
        info.map_err(|error| self.point_to_topic(stream, error.into()))
    }

    /// If `failure` says that the stream `name` is unknown, but a topic has that name, returns a
    /// failure that names the topic's stream instead.
    fn point_to_topic(&self, name: &str, failure: Failure) -> Failure {
        let Ok(stream) = topic_stream(name) else { return failure };
        let is_unknown = failure.message == Some(StreamError::Unknown(name.to_owned()).to_string());
        if !is_unknown || stream == name || self.look_up(&stream).is_err() {
            return failure;
        }
        Failure::no(format!(
            "there is no stream {name:?}, but a topic, whose partition 0 is the stream {stream:?}: \
             see `cairnlog topic describe {name}`"
        ))
    }

    /// Describes a stream for an optional hint. `None` unless that is possible at once: a node
    /// without a leader serves records, but no descriptions.
    pub(super) fn glance_at(&self, stream: &str) -> Option<StreamInfo> {
        let Streams::Servers { runtime, client } = self else { return self.look_up(stream).ok() };
        runtime.block_on(async {
            timeout(GLANCE_TIMEOUT, client.stream_info(stream)).await.ok()?.ok()
        })
    }

    fn look_up(&self, stream: &str) -> Result<StreamInfo, Failure> {
        Ok(match self {
            Streams::Directory(directory) => open::stream_reader(directory)?.info(stream)?,
            Streams::Servers { runtime, client } => runtime.block_on(client.stream_info(stream))?,
        })
    }

    /// The consumers of a stream, or of the whole log.
    pub(super) fn consumers(&self, stream: Option<&str>) -> Result<Vec<ConsumerInfo>, Failure> {
        Ok(match (self, stream) {
            (_, Some(stream)) => self.info(stream)?.consumers,
            (Streams::Directory(directory), None) => {
                open::stream_reader(directory)?.log_consumers()
            }
            (Streams::Servers { runtime, client }, None) => {
                runtime.block_on(client.log_consumers())?
            }
        })
    }

    /// Passes all streams whose names begin with `prefix` to `handle`, in pages, ordered by name.
    pub(super) fn list(
        &self,
        prefix: &str,
        handle: impl FnMut(&[StreamInfo]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        match self {
            Streams::Directory(directory) => {
                let reader = open::stream_reader(directory)?;
                for_each_page(|after| Ok(reader.list(prefix, after, PAGE_STREAMS)?), handle)
            }
            Streams::Servers { runtime, client } => for_each_page(
                |after| Ok(runtime.block_on(client.list_streams(prefix, after, PAGE_STREAMS))?),
                handle,
            ),
        }
    }

    /// Appends records, or an operation such as a trim or a deletion.
    pub(super) fn append(&self, append: StreamAppend<'_>) -> Result<(), Failure> {
        let stream = append.stream_name().unwrap_or_default().to_owned();
        self.store(append).map_err(|failure| self.point_to_topic(&stream, failure))
    }

    fn store(&self, append: StreamAppend<'_>) -> Result<(), Failure> {
        match self {
            Streams::Directory(directory) => {
                let mut config = Config::default();
                // Create a missing log only for an append that could create the first stream.
                config.create = append.stream_name().is_some() && append.may_begin_streams();
                let log = open::stream_log(directory, config)?;
                // Close the log even if the append fails.
                let appended = log.append_all(&[append]);
                log.close()?;
                appended?;
            }
            Streams::Servers { runtime, client } => {
                let options = AppendOptions::default();
                runtime.block_on(client.append_to_streams(&[append], options))?;
            }
        }
        Ok(())
    }

    /// Passes the records of a stream to `handle`.
    pub(super) fn read(
        &self,
        stream: &str,
        range: ReadRange,
        handle: impl FnMut(ReadEvent<'_>) -> HandlerResult,
    ) -> Result<(), Failure> {
        let result = match self {
            Streams::Directory(directory) => read_directory(directory, stream, range, handle),
            Streams::Servers { runtime, client } => {
                runtime.block_on(read_servers(client, stream, range, handle))
            }
        };
        result.map_err(|failure| self.point_to_topic(stream, failure))
    }
}

/// Whether an error says that there is no stream with the name.
pub(super) fn is_absent(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::Stream(
            StreamError::Unknown(_) | StreamError::Deleted(_) | StreamError::Expired(_)
        )
    )
}

/// Passes each page to `handle`. The argument of `fetch_page` is the last name of the previous
/// page.
pub(super) fn for_each_page(
    fetch_page: impl Fn(Option<&str>) -> Result<Vec<StreamInfo>, Failure>,
    mut handle: impl FnMut(&[StreamInfo]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut page = fetch_page(None)?;
    while let Some(last) = page.last() {
        handle(&page)?;
        page = fetch_page(Some(&last.name))?;
    }
    Ok(())
}

/// Passes the records of a stream in a directory to `handle`. Another process may append, trim or
/// compact meanwhile.
fn read_directory(
    directory: &Path,
    stream: &str,
    range: ReadRange,
    mut handle: impl FnMut(ReadEvent<'_>) -> HandlerResult,
) -> Result<(), Failure> {
    let followed = FollowedDirectory::at(directory);
    let mut reader = open::stream_reader_for(directory, range.is_committed)?;
    let first = if range.since_ms > 0 {
        let first_since = reader.sequence_at_time(stream, range.since_ms)?;
        first_since.max(range.from.unwrap_or(0))
    } else if let Some(from) = range.from {
        from
    } else {
        reader.info(stream)?.sequences.start
    };

    // The records end when their stream is deleted, even if a new stream gets the same name.
    let mut records = read_from(&reader, stream, first, range.is_stable)?;
    let end_in = |info: &StreamInfo| {
        let wanted = range.end.unwrap_or(u64::MAX);
        if range.follows { wanted } else { wanted.min(info.sequences.end) }
    };
    let mut info = reader.info(stream)?;
    let mut refreshed_at = Instant::now();
    while records.next_sequence() < end_in(&info) {
        if refreshed_at.elapsed() >= REFRESH_INTERVAL {
            refresh(directory, range, &info, &mut reader, &mut records)?;
            refreshed_at = Instant::now();
            // Compaction by key may have replaced records with ones beyond the earlier end, so move
            // the end. The reader can also learn of such a removal between two refreshes, from a
            // checkpoint.
            if let Ok(current) = reader.info(stream)
                && (current.options.keys.is_some() || current.revision != info.revision)
            {
                info = current;
            }
        }
        records.end_before(end_in(&info));
        let next = records.next_record();
        if matches!(next, Err(StreamError::Superseded { .. })) {
            refresh(directory, range, &info, &mut reader, &mut records)?;
            let current = reader.info(stream)?;
            if current.id == info.id && current.revision != info.revision {
                info = current;
                records = read_from(&reader, stream, records.next_sequence(), range.is_stable)?;
                continue;
            }
        }
        if let Some(record) = next? {
            if handle(ReadEvent::Record(&OutputRecord::from(&record)))?.is_break() {
                break;
            }
            continue;
        }
        if let Some(offset) = records.open_transaction().filter(|_| !range.follows) {
            return handle(ReadEvent::OpenTransaction { stream, offset }).map(drop);
        }
        let may_grow = range.follows && records.ended_at().is_none();
        if !may_grow || handle(ReadEvent::Idle)?.is_break() {
            break;
        }
        std::thread::sleep(IDLE_INTERVAL);
        followed.check_not_replaced()?;
        refresh(directory, range, &info, &mut reader, &mut records)?;
    }
    Ok(())
}

/// Reads a stream of a directory. `is_stable` is as in [`ReadRange`].
fn read_from(
    reader: &StreamReader,
    stream: &str,
    offset: u64,
    is_stable: bool,
) -> Result<StreamRecords, StreamError> {
    if is_stable { reader.read(stream, offset) } else { reader.read_unstable(stream, offset) }
}

/// Makes `records` see the new records of the stream of `info`. After a rollback, they continue
/// only if the stream has kept all records before their position.
fn refresh(
    directory: &Path,
    range: ReadRange,
    info: &StreamInfo,
    reader: &mut StreamReader,
    records: &mut StreamRecords,
) -> Result<(), Failure> {
    let cut_lsn = match reader.refresh() {
        Err(StreamError::Read(ReadError::Truncated { lsn, .. })) => lsn,
        result => return Ok(result?),
    };
    *reader = open::stream_reader_for(directory, range.is_committed)?;
    let name = &info.name;
    let current = reader.info(name)?;
    let is_same_stream = current.id == info.id && info.id < cut_lsn;
    let kept_end =
        if is_same_stream { reader.sequence_at(name, cut_lsn)? } else { current.sequences.start };
    if !is_same_stream || kept_end < records.next_sequence() {
        return Err(Failure::no(format!(
            "a rollback has changed the history of the log: the records of {name:?} that were read \
             from offset {kept_end} on may be gone, and new records may have their offsets. Resume \
             at offset {kept_end}"
        )));
    }
    *records = read_from(reader, name, records.next_sequence(), range.is_stable)?;
    Ok(())
}

async fn read_servers(
    client: &Client,
    stream: &str,
    range: ReadRange,
    mut handle: impl FnMut(ReadEvent<'_>) -> HandlerResult,
) -> Result<(), Failure> {
    if let (Some(from), Some(end)) = (range.from, range.end)
        && from >= end
    {
        return Ok(());
    }
    let mut options = StreamReadOptions::default().with_follow(range.follows);
    options.to = range.end;
    options.stable = range.is_stable;
    if let Some(from) = range.from {
        options = options.with_from(from);
    } else if range.since_ms > 0 {
        options = options.with_since_ms(range.since_ms);
    }
    let mut reader = client.read_stream(stream, options).await?;
    forward_records(async || reader.next_record().await, &mut handle).await?;
    // The read is complete, also if a deletion or a trim makes this check fail.
    match timeout(GLANCE_TIMEOUT, reader.open_transaction()).await {
        Ok(Ok(Some(offset))) => handle(ReadEvent::OpenTransaction { stream, offset }).map(drop),
        _ => Ok(()),
    }
}

/// Passes the records that `next` receives from servers to `handle`.
pub(super) async fn forward_records<R>(
    mut next: impl AsyncFnMut() -> Result<Option<R>, ClientError>,
    mut handle: impl FnMut(ReadEvent<'_>) -> HandlerResult,
) -> Result<(), Failure>
where
    for<'a> OutputRecord<'a>: From<&'a R>,
{
    loop {
        // Keep polling the same future, because a new call would restart its timeout.
        let mut next = pin!(next());
        let received = tokio::select! {
            biased;
            received = &mut next => received,
            // The next record is not ready yet: send idle events until it arrives.
            () = ready(()) => loop {
                if handle(ReadEvent::Idle)?.is_break() {
                    return Ok(());
                }
                tokio::select! {
                    received = &mut next => break received,
                    () = sleep(IDLE_INTERVAL) => {}
                }
            },
        };
        let Some(record) = received.map_err(read_failure)? else { return Ok(()) };
        if handle(ReadEvent::Record(&OutputRecord::from(&record)))?.is_break() {
            return Ok(());
        }
    }
}

/// Converts an error of a read from servers. Corruption gets exit code 1, as it does for a
/// directory, and so does a mismatch of the log id.
pub(super) fn read_failure(error: ClientError) -> Failure {
    let is_about_data = matches!(error.kind(), ErrorKind::Storage | ErrorKind::AnotherLog(_));
    if is_about_data && error.outcome() == Outcome::Final {
        Failure { exit: Exit::No, ..Failure::from(error) }
    } else {
        Failure::from(error)
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::streams::StreamLog;
    use cairnlog_replication::{KeyOptions, NewRecord, OptionsChange, StreamSettings};

    use super::*;

    #[test]
    fn a_read_of_a_directory_goes_on_to_the_record_that_supersedes() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("log");
        let open_log = || StreamLog::open(&directory, Config::with_segment_bytes(1 << 20)).unwrap();
        let update = || StreamAppend::to("a").whole(NewRecord::new("value").key("k"));
        let log = open_log();
        log.create("a", StreamSettings::default()).unwrap();
        let keys = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
        log.append_all(&[StreamAppend::to("a").configuring(keys)]).unwrap();
        log.append("a", &["first"]).unwrap();
        log.append_all(&[update().record("last")]).unwrap();
        log.close().unwrap();

        let mut offsets = Vec::new();
        let read = read_directory(&directory, "a", ReadRange::default(), |event| {
            if offsets.is_empty() {
                let log = open_log();
                log.append_all(&[update()]).unwrap();
                std::thread::sleep(REFRESH_INTERVAL);
                log.clean("a").unwrap();
                log.close().unwrap();
            }
            if let ReadEvent::Record(record) = event {
                offsets.push(record.sequence.unwrap());
            }
            Ok(ControlFlow::Continue(()))
        });
        read.unwrap();
        assert_eq!(offsets, [0, 2, 3]);
    }
}
