//! The streams of a log, behind the same functions for a directory and for servers. And how to open
//! a log in a directory.
//!
//! Bounds: [`PAGE`] streams, and the buffers of the readers.

use std::future::ready;
use std::iter::once;

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use cairnlog_engine::streams::{StreamLog, StreamReader};
use cairnlog_engine::{Config, Log, RecoveryReport, Verdict};
use cairnlog_replication::{
    AppendOptions, Client, ClientError, ConsumerInfo, ErrorKind, Outcome, StreamAppend,
    StreamError, StreamInfo, StreamReadOptions,
};

use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use super::connecting::{self, REQUEST_MAX};
use super::ownership::create_for_owner_of;
use super::read::format::Shown;
use super::server_logs;
use crate::args::{Cluster, Place};
use crate::exit::{Exit, Failure};
use crate::output::print_message;

/// Streams that are listed at once.
const PAGE: usize = 1000;
/// Interval between looks at a directory that another process writes, and at the reader of standard
/// output.
const PAUSE: Duration = Duration::from_millis(20);

/// The places of all logs, unless one was chosen. Log 1 is the first.
pub(super) fn of_all_logs(place: &Place) -> Result<Vec<(u32, Place)>, Failure> {
    let cluster = match place {
        Place::Directory(directory) => {
            let logs = server_logs::all_in(directory).into_iter();
            return Ok(logs.map(|log| (log.number, Place::Directory(log.directory))).collect());
        }
        Place::Servers(cluster) if cluster.log.is_some() => return Ok(vec![(1, place.clone())]),
        Place::Servers(cluster) => cluster,
    };
    let logs = connecting::run(async {
        let client = connecting::connect(cluster).await?;
        if let Ok(Ok(logs)) = timeout(REQUEST_MAX, client.logs()).await {
            return Ok(logs);
        }
        // Without a leader, any node has to do.
        let status = connecting::parse(&client.status().await?)?;
        if status["ready"] != true {
            print_message("there is no leader: logs that this server does not know are left out");
        }
        let others = status["logs"].as_array().into_iter().flatten();
        let others = others.filter_map(|log| u32::try_from(log["log"].as_u64()?).ok());
        Ok(once(1).chain(others).collect())
    });
    let of_log = |log| (log, Place::Servers(Cluster { log: Some(log), ..cluster.clone() }));
    Ok(logs?.into_iter().map(of_log).collect())
}

/// The streams at a place.
pub(super) enum Streams<'a> {
    Directory(&'a Path),
    Servers(&'a Runtime, Client),
}

/// The part of a stream to read. The default is everything that it has now.
#[derive(Clone, Copy, Default)]
pub(super) struct Part {
    /// The number of the first record. `None`: that of the oldest one which was appended at or
    /// after `since_ms`.
    pub(super) from: Option<u64>,
    /// The first number that is not wanted.
    pub(super) end: Option<u64>,
    pub(super) since_ms: u64,
    /// Whether to wait for more records at the end.
    pub(super) follows: bool,
}

impl Streams<'_> {
    /// Works with the streams at this place. After appends, waits until the servers know that the
    /// connection is closed.
    pub(super) fn with<T>(
        place: &Place,
        appends: bool,
        work: impl FnOnce(&Streams<'_>) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let cluster = match place {
            Place::Directory(directory) => return work(&Streams::Directory(directory)),
            Place::Servers(cluster) => cluster,
        };
        connecting::run_with(Builder::new_multi_thread().worker_threads(1), |runtime| {
            let client = runtime.block_on(connecting::connect(cluster))?;
            let done = work(&Streams::Servers(runtime, client.clone()))?;
            if appends {
                runtime.block_on(client.close());
            }
            Ok(done)
        })
    }

    pub(super) fn info(&self, stream: &str) -> Result<StreamInfo, Failure> {
        Ok(match self {
            Streams::Directory(directory) => read(directory)?.info(stream)?,
            Streams::Servers(runtime, client) => runtime.block_on(client.stream_info(stream))?,
        })
    }

    /// The consumers of a stream, or of the whole log.
    pub(super) fn consumers(&self, stream: Option<&str>) -> Result<Vec<ConsumerInfo>, Failure> {
        Ok(match (self, stream) {
            (_, Some(stream)) => self.info(stream)?.consumers,
            (Streams::Directory(directory), None) => read(directory)?.log_consumers(),
            (Streams::Servers(runtime, client), None) => {
                runtime.block_on(client.log_consumers())?
            }
        })
    }

    /// Passes on all streams whose names begin with `prefix`, by name.
    pub(super) fn list(
        &self,
        prefix: &str,
        take: impl Fn(&[StreamInfo]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        type After<'a> = Box<dyn Fn(Option<&str>) -> Result<Vec<StreamInfo>, Failure> + 'a>;
        let after: After<'_> = match self {
            Streams::Directory(directory) => {
                let reader = read(directory)?;
                Box::new(move |last| Ok(reader.list(prefix, last, PAGE)?))
            }
            Streams::Servers(runtime, client) => {
                Box::new(|last| Ok(runtime.block_on(client.list_streams(prefix, last, PAGE))?))
            }
        };
        let mut page = after(None)?;
        while let Some(last) = page.last() {
            take(&page)?;
            page = after(Some(&last.name))?;
        }
        Ok(())
    }

    /// Appends records or a change.
    pub(super) fn append(&self, append: StreamAppend<'_>) -> Result<(), Failure> {
        match self {
            Streams::Directory(directory) => {
                let mut config = Config::default();
                config.create = append.stream_name().is_some() && append.may_begin_streams();
                let log = open(directory, config)?;
                let appended = log.append_all(&[append]);
                log.close()?;
                appended?;
            }
            Streams::Servers(runtime, client) => {
                let options = AppendOptions::default();
                runtime.block_on(client.append_to_streams(&[append], options))?;
            }
        }
        Ok(())
    }

    /// Passes on records, until `take` returns false. It gets `None` again and again while the next
    /// record has not come.
    pub(super) fn read(
        &self,
        stream: &str,
        part: Part,
        mut take: impl FnMut(Option<&Shown<'_>>) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let Part { from, end, since_ms, follows } = part;
        let (runtime, client) = match self {
            Streams::Servers(runtime, client) => (runtime, client),
            Streams::Directory(directory) => {
                let mut reader = read(directory)?;
                let since = (since_ms > 0).then(|| reader.sequence_at_time(stream, since_ms));
                let first = match from.max(since.transpose()?) {
                    Some(first) => first,
                    None => reader.info(stream)?.sequences.start,
                };
                // They end with their stream, also if another one gets its name.
                let mut records = reader.read(stream, first)?;
                while end.is_none_or(|end| records.next_sequence() < end) {
                    match records.next_record()? {
                        Some(record) if take(Some(&Shown::from(&record)))? => {}
                        None if follows && records.ended_at().is_none() && take(None)? => {
                            std::thread::sleep(PAUSE);
                            reader.refresh()?;
                        }
                        _ => break,
                    }
                }
                return Ok(());
            }
        };
        if from.zip(end).is_some_and(|(from, end)| from >= end) {
            return Ok(());
        }
        let mut options = StreamReadOptions::default().with_follow(follows);
        if let Some(from) = from {
            options = options.with_from(from);
        } else if since_ms > 0 {
            options = options.with_since_ms(since_ms);
        }
        runtime.block_on(async {
            let mut reader = client.read_stream(stream, options).await?;
            pass_on(async || reader.next_record().await, take).await
        })
    }
}

/// Passes on the records that servers send, like [`Streams::read`].
pub(super) async fn pass_on<R>(
    mut next: impl AsyncFnMut() -> Result<Option<R>, ClientError>,
    mut take: impl FnMut(Option<&Shown<'_>>) -> Result<bool, Failure>,
) -> Result<(), Failure>
where
    for<'a> Shown<'a>: From<&'a R>,
{
    loop {
        // One future for the whole wait: each new call would start its time limit again.
        let mut next = pin!(next());
        let record = tokio::select! {
            biased;
            record = &mut next => record,
            () = ready(()) => loop {
                if !take(None)? {
                    return Ok(());
                }
                tokio::select! {
                    record = &mut next => break record,
                    () = sleep(PAUSE) => {}
                }
            },
        };
        match record.map_err(failure_of)? {
            Some(record) if take(Some(&Shown::from(&record)))? => {}
            _ => return Ok(()),
        }
    }
}

/// The failure for an error of a server. Damage is exit code 1, as with a directory, and so is
/// another log.
pub(super) fn failure_of(error: ClientError) -> Failure {
    let is_no = matches!(error.kind(), ErrorKind::Storage | ErrorKind::AnotherLog(_));
    let is_no = is_no && error.outcome() == Outcome::Final;
    let failure = Failure::from(error);
    if is_no { Failure { exit: Exit::No, ..failure } } else { failure }
}

/// Opens the streams in a directory for writing.
pub(super) fn open(directory: &Path, config: Config) -> Result<StreamLog, Failure> {
    create_for_owner_of(directory);
    StreamLog::open(directory, config).map_err(|error| of_directory(directory, error))
}

/// Opens the streams in a directory for reading, also while another process writes to them.
pub(super) fn read(directory: &Path) -> Result<StreamReader, Failure> {
    StreamReader::open(directory).map_err(|error| of_directory(directory, error))
}

fn of_directory(directory: &Path, error: StreamError) -> Failure {
    match error {
        StreamError::Open(error) => Failure::open(directory, &error),
        error => Failure::from(error),
    }
}

/// Opens the log. Prints a message if recovery changed something, or if io_uring is not available.
pub(super) fn open_log(directory: &Path, config: Config) -> Result<(Log, RecoveryReport), Failure> {
    create_for_owner_of(directory);
    let (log, report) =
        Log::open(directory, config).map_err(|error| Failure::open(directory, &error))?;
    if report.verdict != Verdict::Clean {
        print_message(format_args!("recovered: {}", report.verdict));
    }
    for note in &report.notes {
        print_message(format_args!("recovered: {note}"));
    }
    if !report.backend_reason.is_empty() {
        print_message(format_args!(
            "using the {} driver: {}",
            report.backend, report.backend_reason
        ));
    }
    Ok((log, report))
}
