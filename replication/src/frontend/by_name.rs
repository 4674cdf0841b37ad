//! Finds the log that has a stream. Its name decides which log begins it.
//!
//! Invariants
//!  N1. A stream is missing only if each log that can have it says so.
//!  N2. An append stays with its log until that has refused it for good.
//!      test `one_append_reaches_one_log` in tests/logs.rs
//!
//! Without a list of logs, every call goes to log 1 at once.

use std::sync::{Arc, Weak};

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{StreamAppend, StreamInfo, StreamUse};
use tokio::time::Instant;

use super::horizon::copy_up_to;
use super::{APPENDS_BYTES_MAX, DEADLINE, NodeStreams, in_time, stopping};
use crate::client::error::ClientError;
use crate::client::logs::{Way, numbers_below};
use crate::client::options::Ack;
use crate::client::streams::AppendedToStreams;
use crate::server::Process;
use crate::server::handle::Server;
use crate::wire::streams::StreamRequest;

impl Server {
    /// The streams of the cluster, for a program in this process.
    #[doc(hidden)]
    #[must_use]
    pub fn streams(&self) -> NodeStreams {
        NodeStreams::new(&self.process.node, Arc::downgrade(&self.process))
    }
}

impl NodeStreams {
    pub(super) fn process(&self) -> Result<Arc<Process>, ClientError> {
        self.0.process.upgrade().ok_or_else(stopping)
    }

    /// The streams of a log.
    pub(super) fn of(&self, log: u32) -> Result<NodeStreams, ClientError> {
        if log <= 1 {
            return Ok(self.clone());
        }
        let _runtime = self.0.runtime.enter();
        let node = self.process()?.node_of(log);
        node.check_open()?;
        let mut used = self.0.used.lock();
        // A log that has failed gets another node.
        if let Some(of_log) = used.get(&log).filter(|of| of.0.node.as_ptr() == Arc::as_ptr(&node)) {
            return Ok(of_log.clone());
        }
        let of_log = NodeStreams::new(&node, Weak::new());
        used.insert(log, of_log.clone());
        Ok(of_log)
    }

    /// As [`Client::append_to_streams`](crate::Client::append_to_streams).
    ///
    /// # Errors
    /// The same. Also if the streams are in several logs.
    pub async fn append(
        &self,
        appends: &[StreamAppend<'_>],
        ack: Ack,
    ) -> Result<AppendedToStreams, ClientError> {
        let process = self.process()?;
        let first = appends.iter().find_map(StreamAppend::stream_name).unwrap_or_default();
        let mut way = way_to(first, &process);
        let bytes = appends.iter().flat_map(StreamAppend::record_bytes).map(|record| record.len());
        let permits = u32::try_from(bytes.sum::<usize>()).unwrap_or(u32::MAX);
        loop {
            let log = way.log;
            let of_log = self.of(way.log)?;
            let has_others = !process.logs.list().logs.is_empty();
            let room = has_others.then(|| of_log.0.room.try_acquire_many(permits)).transpose();
            let _room = room.map_err(|_| {
                ClientError::retryable(format!(
                    "too many requests wait for the disks of log {log}: they may take {} MiB. Try again",
                    APPENDS_BYTES_MAX >> 20
                ))
            })?;
            if let Some(appended) = way.follow(of_log.append_here(appends, ack).await).await {
                return appended.map(|done| AppendedToStreams { log, ..done });
            }
        }
    }

    /// Describes a stream with everything that was acknowledged before, and notes that it is used.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if there is none, or no leader was found before the deadline.
    pub async fn look(&self, stream: &str, kind: StreamUse) -> Result<StreamInfo, ClientError> {
        let mut way = way_to(stream, &*self.process()?);
        loop {
            let log = way.log;
            let of_log = self.of(way.log)?;
            if let Some(mut looked) = way.follow(of_log.look_here(stream, kind).await).await {
                looked.iter_mut().for_each(|info| info.log = log);
                return looked;
            }
        }
    }

    /// Lists streams with everything that was acknowledged before, and with nothing that is not
    /// committed; see [`Client::list_streams`](crate::Client::list_streams).
    ///
    /// # Errors
    /// A log that may have such a stream is closed, or has no leader before the deadline.
    pub async fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<StreamInfo>, ClientError> {
        let horizon = self.horizon(prefix).await?;
        let numbers = numbers_below(&horizon.logs, prefix);
        let has_others = numbers.len() > 1;
        let mut found = Vec::new();
        for log in numbers {
            let of_log = self.of(log)?;
            let mut more = in_time(of_log.list_here(horizon.of(log), prefix, after, max)).await?;
            if log > 1 {
                more.iter_mut().for_each(|info| info.log = log);
            }
            found.append(&mut more);
        }
        if has_others {
            // If two logs have a stream with the same name, the newer one counts.
            found.sort_by(|a, b| a.name.cmp(&b.name).then(b.log.cmp(&a.log)));
            found.dedup_by(|next, first| next.name == first.name);
            found.truncate(max);
        }
        Ok(found)
    }

    /// Lists streams of this log, with all records before `lsn`.
    async fn list_here(
        &self,
        lsn: Lsn,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Result<Vec<StreamInfo>, ClientError> {
        let node = self.node()?;
        let prefix = prefix.to_owned();
        let after = after.map(str::to_owned);
        let request = StreamRequest::List { prefix: prefix.clone(), after: after.clone(), max };
        if let Some(log) = copy_up_to(&node, lsn) {
            let listed = log
                .committed_view(move |streams| Ok(streams.list(&prefix, after.as_deref(), max)?.0));
            if let Some(found) = listed.await? {
                return Ok(found);
            }
        }
        node.client().ask_about_streams(&request).await
    }

    /// The logs that may have streams whose names begin so. Log 1 is the first.
    pub(super) async fn logs_below(&self, prefix: &str) -> Result<Vec<u32>, ClientError> {
        let node = Arc::clone(&self.process()?.node);
        // A node without streams may still get them.
        if let Some(list) = node.log().and_then(|log| log.logs()) {
            return Ok(numbers_below(&list, prefix));
        }
        let (list, _) = node.newest_logs().await.ok_or_else(|| node.not_leading())?;
        Ok(numbers_below(&list, prefix))
    }
}

/// Begins with the log that has the stream as far as this node knows, else with the newest that can
/// have it.
fn way_to<'a>(stream: &'a str, process: &Process) -> Way<'a> {
    let logs = process.logs.list().logs_with(stream);
    let has_stream =
        |log: &&u32| process.node_of(**log).log().is_some_and(|log| log.has_stream(stream));
    let known = logs.iter().find(|log| logs.len() > 1 && has_stream(log));
    Way::new(stream, *known.unwrap_or(&logs[0]), Instant::now() + DEADLINE)
}
