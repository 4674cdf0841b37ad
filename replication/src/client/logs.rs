//! The logs of a cluster: finds the one that has a stream, by the answers of the logs themselves.
//!
//! Invariant G1. A request goes to another log only after the last one has refused it for good.
//!                                                             test
//!                                                             `a_client_finds_the_log_of_a_stream`
//!                                                             in tests/logs.rs
//!
//! Bounds: one set of connections for each log, and [`STREAMS_MAX`] names.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::streams::{LogList, StreamError, StreamInfo};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use super::error::ClientError;
use super::handle::Client;
use super::net::Quic;
use crate::transport::{Endpoint, LOG_MAX};
use crate::wire::streams::{LISTED_MAX, LogChange, LogLimits, NewLogs, StreamRequest};

/// The places of so many streams are remembered.
const STREAMS_MAX: usize = 1000;
/// Pause before a log is asked again.
const PAUSE: Duration = Duration::from_millis(100);

/// What the clones of a client know about the logs.
#[derive(Debug)]
pub(super) struct Logs {
    endpoint: Endpoint,
    clusters: Mutex<HashMap<u32, Arc<Cluster>>>,
    /// Streams of other logs than the client's own.
    streams: Mutex<HashMap<String, u32>>,
}

impl Logs {
    pub(super) fn new(endpoint: Endpoint, own: &Arc<Cluster>) -> Logs {
        let clusters = HashMap::from([(own.config.log, Arc::clone(own))]);
        Logs { endpoint, clusters: Mutex::new(clusters), streams: Mutex::default() }
    }

    fn cluster(&self, log: u32, own: &Cluster) -> Arc<Cluster> {
        let mut clusters = self.clusters.lock();
        let cluster = clusters.entry(log).or_insert_with(|| {
            let config = own.config.clone().with_log(log);
            let endpoint = self.endpoint.for_log(log);
            let tls_folder = config.tls_folder.clone();
            Arc::new(Cluster::new(config, Box::new(Quic { endpoint, tls_folder })))
        });
        Arc::clone(cluster)
    }
}

/// The logs of a list that may have streams whose names begin so. Log 1 is the first.
pub(crate) fn numbers_below(list: &LogList, prefix: &str) -> Vec<u32> {
    let may_have =
        |folder: &String| folder.starts_with(prefix) || prefix.starts_with(folder.as_str());
    let others = list.logs.iter().filter(|entry| entry.folder.as_ref().is_some_and(may_have));
    std::iter::once(1).chain(others.map(|entry| entry.number)).collect()
}

impl Client {
    /// Has `ask` called with the client of the log that has the stream, or would begin it.
    pub(super) async fn by_name<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        stream: &str,
        ask: impl Fn(Client) -> F,
    ) -> Result<T, ClientError> {
        let Some(logs) = &self.logs else { return ask(self.clone()).await };
        let own = self.cluster.config.log;
        let known = logs.streams.lock().get(stream).copied();
        let mut way = Way::new(stream, known.unwrap_or(own), self.cluster.deadline());
        loop {
            let log = way.log;
            let client = Client { cluster: logs.cluster(log, &self.cluster), ..self.clone() };
            let Some(answer) = way.follow(ask(client).await).await else { continue };
            let mut streams = logs.streams.lock();
            if streams.len() >= STREAMS_MAX {
                // Most of them may be gone.
                streams.clear();
            }
            // After an error, the log may be lost, and another one have its folder.
            streams.remove(stream);
            if answer.is_ok() && log != own {
                streams.insert(stream.to_owned(), log);
            }
            return answer;
        }
    }

    /// The client of the log that has a stream.
    ///
    /// # Errors
    /// As for [`stream_info`](Self::stream_info).
    #[doc(hidden)]
    pub async fn of_stream(&self, stream: &str) -> Result<Client, ClientError> {
        let info = |log: Client| async move { log.info_here(stream).await.map(|_| log) };
        self.by_name(stream, info).await
    }

    /// The clients of all logs that can have streams below a prefix, each time in another order. If
    /// the program has chosen a log, only that.
    pub(super) async fn of_all_logs(&self, prefix: &str) -> Vec<Client> {
        let Some(logs) = self.logs.as_ref().filter(|_| self.cluster.config.log == 1) else {
            return vec![self.clone()];
        };
        let asked = self.ask_about_streams::<(LogList, bool)>(&StreamRequest::Logs).await;
        // A server of an older version has one log.
        let (list, _) = asked.unwrap_or_default();
        let mut numbers = numbers_below(&list, prefix);
        let first = self.cluster.roll() % numbers.len() as u64;
        numbers.rotate_left(usize::try_from(first).unwrap_or(0));
        let of_log = |log| Client { cluster: logs.cluster(log, &self.cluster), ..self.clone() };
        numbers.into_iter().map(of_log).collect()
    }

    /// The numbers of all logs, as the leader has them.
    ///
    /// # Errors
    /// There is no leader, or it has an older version.
    pub async fn logs(&self) -> Result<Vec<u32>, ClientError> {
        let (list, _): (LogList, bool) = self.ask_about_streams(&StreamRequest::Logs).await?;
        Ok(std::iter::once(1).chain(list.logs.iter().map(|log| log.number)).collect())
    }

    /// The numbers of the logs that can have streams whose names begin with `prefix`. Log 1 is the
    /// first.
    ///
    /// # Errors
    /// Log 1, which has the list of logs, had no leader before the deadline.
    pub async fn logs_for_prefix(&self, prefix: &str) -> Result<Vec<u32>, ClientError> {
        match self.ask_about_streams::<(LogList, bool)>(&StreamRequest::Logs).await {
            Ok((list, _)) => Ok(numbers_below(&list, prefix)),
            // A server of an older version has one log.
            Err(ClientError::Final(_)) => Ok(vec![1]),
            Err(error) => Err(error),
        }
    }

    /// As [`list_streams`](Self::list_streams), for one log. It works while other logs are down.
    ///
    /// # Errors
    /// This log had no leader before the deadline, or does not exist.
    pub async fn list_streams_in_log(
        &self,
        log: u32,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<StreamInfo>, ClientError> {
        if !(1..=LOG_MAX).contains(&log) {
            let text = format!("there is no log {log}: logs have numbers from 1 to {LOG_MAX}");
            return Err(ClientError::invalid(text));
        }
        let client = match &self.logs {
            Some(logs) => Client { cluster: logs.cluster(log, &self.cluster), ..self.clone() },
            // The client of a node has one log.
            None => self.clone(),
        };
        let request = StreamRequest::List {
            prefix: prefix.to_owned(),
            after: after.map(str::to_owned),
            max: max.min(LISTED_MAX),
        };
        let mut streams: Vec<StreamInfo> = client.ask_about_streams(&request).await?;
        streams.iter_mut().for_each(|info| info.log = log);
        Ok(streams)
    }

    /// Makes logs for a folder of streams, or only says what that would do.
    ///
    /// # Errors
    /// The servers refuse it, and say why. Then the same request may be repeated: it finishes what
    /// it has begun.
    pub async fn add_logs(&self, logs: &NewLogs) -> Result<LogChange, ClientError> {
        self.ask_about_streams(&StreamRequest::AddLogs(logs.clone())).await
    }

    /// Changes the limits of a log, or only says what that would do.
    ///
    /// # Errors
    /// As for [`add_logs`](Self::add_logs).
    pub async fn set_log(&self, limits: &LogLimits) -> Result<LogChange, ClientError> {
        self.ask_about_streams(&StreamRequest::SetLog(limits.clone())).await
    }

    /// The servers as those of the log that this answer names.
    pub(super) fn elsewhere(&self, answer: &ClientError) -> Option<Arc<Cluster>> {
        let ClientError::Stream(StreamError::InLog { log, .. }) = answer else { return None };
        Some(self.logs.as_ref()?.cluster(*log, &self.cluster))
    }
}

/// The way of a request to the log that has a stream, or would begin it.
pub(crate) struct Way<'a> {
    stream: &'a str,
    /// The log to ask.
    pub(crate) log: u32,
    asked: BTreeSet<u32>,
    deadline: Instant,
}

impl Way<'_> {
    pub(crate) fn new(stream: &str, log: u32, deadline: Instant) -> Way<'_> {
        Way { stream, log, asked: BTreeSet::new(), deadline }
    }

    /// Turns to the other log that an answer names. Returns all other answers.
    pub(crate) async fn follow<T>(
        &mut self,
        answer: Result<T, ClientError>,
    ) -> Option<Result<T, ClientError>> {
        let (name, log) = match answer {
            Err(ClientError::Stream(StreamError::InLog { name, log })) => (name, log),
            answer => return Some(answer),
        };
        if name != self.stream {
            let text = format!("{:?} is in log {}, {name:?} in log {log}", self.stream, self.log);
            return Some(Err(ClientError::Stream(StreamError::SeveralLogs(text))));
        }
        if !self.asked.insert(self.log) {
            // One of them does not have the newest list yet.
            if Instant::now() > self.deadline {
                let text = format!("log {log} does not have the newest list of logs yet");
                return Some(Err(ClientError::retryable(text)));
            }
            sleep(PAUSE).await;
        }
        self.log = log;
        None
    }
}
