//! Routes requests to the log that stores a stream, by following redirects between logs.
//!
//! A log responds with a redirect if a stream belongs to another log. A `Cluster` holds the
//! connections for one log.
//!
//! Invariants
//!  CLIENT-LOGS-1. A request goes to another log only after the previous log has definitely
//!      rejected it. Test: `a_client_finds_the_log_of_a_stream` in `tests/logs.rs`.
//!
//! Bounds: one set of connections for each log, and `CACHED_STREAMS_MAX` cached stream names.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{LogList, StreamError, StreamInfo};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::Cluster;
use super::error::ClientError;
use super::handle::Client;
use super::net::Quic;
use crate::transport::{Endpoint, LOG_MAX};
use crate::wire::json::JsonRequest;
use crate::wire::streams::{LISTED_MAX, LogChange, LogLimits, NewLogs};

/// Capacity of the cache that maps stream names to logs.
const CACHED_STREAMS_MAX: usize = 1000;
/// Pause before a request returns to a log that has already redirected it.
const REDIRECT_CYCLE_PAUSE: Duration = Duration::from_millis(100);

/// The per-log connections and the routing cache, shared by all clones of a client.
#[derive(Debug)]
pub(super) struct Logs {
    endpoint: Endpoint,
    clusters: Mutex<HashMap<u32, Arc<Cluster>>>,
    /// The log of each stream that was found outside of the client's own log.
    streams: Mutex<HashMap<String, u32>>,
}

impl Logs {
    pub(super) fn new(endpoint: Endpoint, own: &Arc<Cluster>) -> Logs {
        let clusters = HashMap::from([(own.config.log, Arc::clone(own))]);
        Logs { endpoint, clusters: Mutex::new(clusters), streams: Mutex::default() }
    }

    /// The connections for `log`, created on first use with the settings of `own`.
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

    /// Caches the log of a stream. `None` removes the entry, so that the next request starts at the
    /// client's own log.
    fn remember_stream(&self, stream: &str, other_log: Option<u32>) {
        let mut streams = self.streams.lock();
        if streams.len() >= CACHED_STREAMS_MAX {
            // This is only a cache, and many entries may be stale, so start over.
            streams.clear();
        }
        streams.remove(stream);
        if let Some(log) = other_log {
            streams.insert(stream.to_owned(), log);
        }
    }
}

/// The numbers of the logs that may have streams whose names begin with `prefix`, starting with
/// log 1.
pub fn log_numbers_for_prefix(list: &LogList, prefix: &str) -> Vec<u32> {
    let overlaps_prefix =
        |folder: &String| folder.starts_with(prefix) || prefix.starts_with(folder.as_str());
    let others =
        list.logs.iter().filter(|entry| entry.folder.as_ref().is_some_and(overlaps_prefix));
    std::iter::once(1).chain(others.map(|entry| entry.number)).collect()
}

impl Client {
    /// A client for another log of the same cluster.
    fn for_log(&self, logs: &Logs, log: u32) -> Client {
        Client { cluster: logs.cluster(log, &self.cluster), logs: self.logs.clone() }
    }

    /// The client of a log. A client that is embedded in a node serves only its own log.
    pub(super) fn of_log(&self, log: u32) -> Client {
        self.logs.as_ref().map_or_else(|| self.clone(), |logs| self.for_log(logs, log))
    }

    /// Runs `request` with the client of the log that has the stream, or would create it.
    pub(super) async fn in_log_of_stream<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        stream: &str,
        request: impl Fn(Client) -> F,
    ) -> Result<T, ClientError> {
        let Some(logs) = &self.logs else { return request(self.clone()).await };
        let own_log = self.cluster.config.log;
        let first_log = logs.streams.lock().get(stream).copied().unwrap_or(own_log);

        let mut search = LogSearch::new(stream, first_log, self.cluster.deadline());
        loop {
            let log = search.log;
            let result = request(self.for_log(logs, log)).await;
            let Some(result) = search.follow(result).await else { continue };

            // After an error, drop the cache entry: the log may have been lost, and replaced by
            // another log for the same prefix.
            let is_in_other_log = result.is_ok() && log != own_log;
            logs.remember_stream(stream, is_in_other_log.then_some(log));
            return result;
        }
    }

    /// The clients of all logs that can have streams below a prefix, starting with a random one. If
    /// the program has chosen a log, only the client of that log.
    pub(super) async fn clients_for_prefix(&self, prefix: &str) -> Vec<Client> {
        let logs = match &self.logs {
            Some(logs) if self.cluster.config.log == 1 => logs,
            _ => return vec![self.clone()],
        };
        // If the list cannot be fetched, only log 1 is returned. The caller's request to that log
        // then reports the cause.
        let list = self.fetch_log_list().await.unwrap_or_default();

        let mut numbers = log_numbers_for_prefix(&list, prefix);
        let first = Cluster::random() % numbers.len() as u64;
        numbers.rotate_left(usize::try_from(first).unwrap_or(0));
        numbers.into_iter().map(|log| self.for_log(logs, log)).collect()
    }

    /// The numbers of all logs, according to the leader.
    ///
    /// # Errors
    /// There is no leader.
    pub async fn logs(&self) -> Result<Vec<u32>, ClientError> {
        let list = self.fetch_log_list().await?;
        Ok(std::iter::once(1).chain(list.logs.iter().map(|log| log.number)).collect())
    }

    /// The numbers of the logs that can have streams whose names begin with `prefix`. Log 1 is the
    /// first.
    ///
    /// # Errors
    /// Log 1, which has the list of logs, had no leader before the deadline.
    pub async fn logs_for_prefix(&self, prefix: &str) -> Result<Vec<u32>, ClientError> {
        Ok(log_numbers_for_prefix(&self.fetch_log_list().await?, prefix))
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
            let text = format!("there is no log {log}: log numbers range from 1 to {LOG_MAX}");
            return Err(ClientError::invalid(text));
        }
        let client = self.of_log(log);
        let max = max.min(LISTED_MAX);
        let mut streams = Vec::new();
        let mut after = after.map(str::to_owned);
        loop {
            let missing = max.saturating_sub(streams.len());
            let page = client.list_page(prefix.to_owned(), after, missing).await?;
            after = page.continue_after().map(str::to_owned);
            streams.extend(page.streams);
            if after.is_none() {
                break;
            }
        }
        for info in &mut streams {
            info.log = log;
        }
        Ok(streams)
    }

    /// Creates logs for a prefix of streams. A dry run only reports what that would do.
    ///
    /// # Errors
    /// The servers refuse the request, and report why. The same request may be retried, and then
    /// completes a partial change.
    pub async fn add_logs(&self, logs: &NewLogs) -> Result<LogChange, ClientError> {
        self.request_about_streams(&JsonRequest::AddLogs(logs.clone())).await
    }

    /// Changes the limits of a log. A dry run only reports what that would do.
    ///
    /// # Errors
    /// As for [`add_logs`](Self::add_logs).
    pub async fn set_log(&self, limits: &LogLimits) -> Result<LogChange, ClientError> {
        self.request_about_streams(&JsonRequest::SetLog(limits.clone())).await
    }

    /// Returns the connections for the target log, if `error` is a redirect to another log.
    pub(super) fn redirect_target(&self, error: &ClientError) -> Option<Arc<Cluster>> {
        let ClientError::Stream(StreamError::InLog { log, .. }) = error else { return None };
        Some(self.logs.as_ref()?.cluster(*log, &self.cluster))
    }
}

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// The client of the log that has a stream.
    ///
    /// # Errors
    /// As for [`stream_info`](Self::stream_info).
    pub async fn of_stream(&self, stream: &str) -> Result<Client, ClientError> {
        self.in_log_of_stream(stream, |client| async move {
            client.stream_info_in_this_log(stream).await?;
            Ok(client)
        })
        .await
    }

    /// The list of logs, according to the leader.
    pub async fn fetch_log_list(&self) -> Result<LogList, ClientError> {
        let (list, _is_newest): (LogList, bool) =
            self.request_about_streams(&JsonRequest::Logs).await?;
        Ok(list)
    }

    /// Waits up to `wait` until a log that can have streams with this prefix has another commit LSN
    /// than in `seen`, and updates `seen`. Returns false only if all their leaders have confirmed
    /// that nothing has changed.
    pub async fn wait_for_commit(
        &self,
        prefix: &str,
        seen: &mut BTreeMap<u32, Lsn>,
        wait: Duration,
    ) -> bool {
        let Ok(mut silent_logs) = self.logs_for_prefix(prefix).await else { return true };
        let deadline = Instant::now() + wait;
        let (sender, mut reports) = mpsc::unbounded_channel();
        let mut watches = JoinSet::new();
        for &log in &silent_logs {
            let client = self.of_log(log);
            let sender = sender.clone();
            watches.spawn(async move {
                // The send fails only after the wait has ended.
                client.watch_commits(|committed| _ = sender.send((log, committed.lsn))).await
            });
        }
        loop {
            tokio::select! {
                Some((log, lsn)) = reports.recv() => {
                    if seen.insert(log, lsn) != Some(lsn) {
                        return true;
                    }
                    silent_logs.retain(|silent| *silent != log);
                }
                _ = watches.join_next() => return true,
                () = sleep_until(deadline) => return !silent_logs.is_empty(),
            }
        }
    }
}

/// Follows the redirects of a request to the log that has a stream, or would create it.
pub struct LogSearch<'a> {
    stream: &'a str,
    /// The log to try next.
    pub log: u32,
    tried_logs: BTreeSet<u32>,
    deadline: Instant,
}

impl LogSearch<'_> {
    /// A search that begins at `log`.
    pub fn new(stream: &str, log: u32, deadline: Instant) -> LogSearch<'_> {
        LogSearch { stream, log, tried_logs: BTreeSet::new(), deadline }
    }

    /// Handles the result from [`LogSearch::log`]. Returns `None` after a redirect: the caller then
    /// tries the new log. Otherwise returns the final result of the request.
    pub async fn follow<T>(
        &mut self,
        result: Result<T, ClientError>,
    ) -> Option<Result<T, ClientError>> {
        let Err(ClientError::Stream(StreamError::InLog { name, log })) = result else {
            return Some(result);
        };
        if name != self.stream {
            let text =
                format!("{:?} is in log {}, but {name:?} is in log {log}", self.stream, self.log);
            return Some(Err(ClientError::Stream(StreamError::SeveralLogs(text))));
        }

        let is_cycle = !self.tried_logs.insert(self.log);
        if is_cycle {
            // One of the logs in the cycle does not have the newest list of logs yet.
            if Instant::now() > self.deadline {
                let text = format!(
                    "cannot find the stream's log yet: the cluster's logs (shards) disagree about \
                     which one has the stream, and redirect the request in a loop through log \
                     {log}"
                );
                return Some(Err(ClientError::retryable(text)));
            }
            sleep(REDIRECT_CYCLE_PAUSE).await;
        }
        self.log = log;
        None
    }
}
