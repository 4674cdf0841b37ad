//! Describes many streams at once, with one request to the leader of each log.
//!
//! Invariants
//!  DESCRIPTIONS-1. The results equal those of `look` for each stream. Test:
//!      `many_streams_read_like_single_ones` in tests/node_streams.
//!  DESCRIPTIONS-2. A stream is left out only if its last description still holds. Test:
//!      `a_connection_sees_each_change_of_its_partitions` in cli/tests/kafka.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_client::client::error::ClientError;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_engine::streams::server::{
    ChangeMark, ConsumerFilter, ReplicaStreams, StreamUse, is_server_stream,
};
use cairnlog_format::lsn_map::LsnMap;

use super::NodeStreams;
use super::log_handle::request_permit;
use super::node_streams::search_log_of;
use super::route::{Need, local_log, with_time_limit};

/// What [`NodeStreams::look_at_changed`] remembers from one call to the next, for each log, so that
/// it can leave out unchanged streams. The default leaves out none.
#[derive(Debug, Default)]
pub struct LastLook(BTreeMap<u32, WatchedStreams>);

/// The requested streams that are in one log. An index is a position in the caller's list of names.
#[derive(Debug, Default)]
struct WatchedStreams {
    indices: Arc<Vec<usize>>,
    /// The point in the table of streams up to which changes were already taken.
    mark: Option<ChangeMark>,
    index_by_id: LsnMap<usize>,
}

/// Results by their index among the names. A result is `None` if this node's replica cannot
/// describe the stream on its own.
type Found<T> = Vec<(usize, Option<Result<T, ClientError>>)>;

/// What a caller wants to know.
#[derive(Clone)]
struct Question<F> {
    names: Arc<Vec<String>>,
    kind: StreamUse,
    consumers: ConsumerFilter,
    may_be_brief: fn(&str) -> bool,
    summarize: F,
}

impl WatchedStreams {
    /// Returns the indices of the streams that may have changed since `mark`, and advances `mark`.
    fn take_changed(&mut self, streams: &ReplicaStreams) -> Vec<usize> {
        let (ids, mark) = streams.changed_since(self.mark.as_ref());
        self.mark = Some(mark);
        let Some(ids) = ids else {
            self.index_by_id.clear();
            return self.indices.to_vec();
        };
        let mut indices: Vec<usize> =
            ids.iter().filter_map(|id| self.index_by_id.remove(id)).collect();
        // Sorting these is cheaper than sorting the descriptions.
        indices.sort_unstable();
        indices
    }

    /// Whether the id of every requested stream is known. Changes are reported by id, so only then
    /// can the next call leave out unchanged streams.
    fn is_complete(&self) -> bool {
        self.mark.is_some() && self.index_by_id.len() == self.indices.len()
    }
}

impl<F> Question<F> {
    /// Describes a stream from this node's replica. `None` if the replica alone cannot tell.
    fn describe(
        &self,
        streams: &ReplicaStreams,
        name: &str,
        is_only_log: bool,
    ) -> Option<Result<StreamInfo, ClientError>> {
        let is_use = self.kind != StreamUse::Look;
        let described = if (self.may_be_brief)(name) {
            streams.brief_info(name)
        } else {
            streams.info_with(name, &self.consumers).0
        };
        match described {
            _ if is_server_stream(name) => None,
            // Streams that can expire are left to the leader, which checks their deadline, and must
            // learn of each use that postpones an idle expiry.
            Ok(info) if info.settings.expire_at_ms.is_some() => None,
            Ok(info) if is_use && info.settings.expire_idle_seconds.is_some() => None,
            Ok(info) => Some(Ok(info)),
            Err(error) if is_only_log && error.is_refusal() => {
                Some(Err(ClientError::Stream(error)))
            }
            Err(_) => None,
        }
    }
}

impl NodeStreams {
    /// Describes each stream as [`look`](Self::look) does, and returns what `summarize` makes of
    /// the descriptions, in the order of the names. `summarize` may run in another thread.
    pub async fn look_many<T: Send + 'static>(
        &self,
        names: &[String],
        kind: StreamUse,
        summarize: impl Fn(StreamInfo) -> T + Clone + Send + Sync + 'static,
    ) -> Vec<Result<T, ClientError>> {
        let names = Arc::new(names.to_vec());
        let (results, _) =
            self.look_at_changed(names, LastLook::default(), kind, |_| false, summarize).await;
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Like [`look_many`](Self::look_many), but may leave out the streams that have not changed
    /// since the `last` look at the same names. Each result has the index of its name. The
    /// descriptions of the names that `may_be_brief` accepts may lack their consumers and notes.
    pub async fn look_at_changed<T: Send + 'static>(
        &self,
        names: Arc<Vec<String>>,
        last: LastLook,
        kind: StreamUse,
        may_be_brief: fn(&str) -> bool,
        summarize: impl Fn(StreamInfo) -> T + Clone + Send + Sync + 'static,
    ) -> (Vec<(usize, Result<T, ClientError>)>, LastLook) {
        let mut logs = if last.0.is_empty() { self.group_by_log(&names) } else { last.0 };
        let consumers = self.consumers.clone();
        let question = Question { names, kind, consumers, may_be_brief, summarize };
        let mut found: Found<T> = Vec::new();
        for (number, watched) in &mut logs {
            let indices = Arc::clone(&watched.indices);
            let described =
                self.describe_in_replica(*number, std::mem::take(watched), question.clone());
            match with_time_limit(described).await {
                Ok(Some((results, next))) if found.is_empty() => {
                    found = results;
                    *watched = next;
                }
                Ok(Some((results, next))) => {
                    found.extend(results);
                    *watched = next;
                }
                Ok(None) => found.extend(indices.iter().map(|index| (*index, None))),
                Err(error) => {
                    found.extend(indices.iter().map(|index| (*index, Some(Err(error.clone())))));
                }
            }
        }
        if !logs.values().all(WatchedStreams::is_complete) {
            logs.clear();
        }
        found.sort_unstable_by_key(|(index, _)| *index);

        let mut results = Vec::with_capacity(found.len());
        let mut failure: Option<ClientError> = None;
        for (index, result) in found {
            let result = match (result, &failure) {
                (Some(result), _) => result,
                // An earlier `look` has failed. Repeat its error, because each further one would
                // wait for a leader again.
                (None, Some(error)) => Err(error.clone()),
                (None, None) => {
                    let result = self.look(&question.names[index], kind).await;
                    let is_failure =
                        |error: &&ClientError| !matches!(error, ClientError::Stream(_));
                    failure = result.as_ref().err().filter(is_failure).cloned();
                    result.map(&question.summarize)
                }
            };
            results.push((index, result));
        }
        (results, LastLook(logs))
    }

    /// False if this node's replica has the stream, and it is no topic with several partitions.
    /// This is cheap enough for every append. A follower that lags can miss new partitions.
    #[must_use]
    pub fn may_have_partitions(&self, stream: &str) -> bool {
        let Ok(process) = self.process() else { return true };
        let node = process.node_of(search_log_of(stream, &process).log);
        !local_log(&node, Need::Streams).is_some_and(|log| log.is_unpartitioned(stream))
    }

    fn group_by_log(&self, names: &[String]) -> BTreeMap<u32, WatchedStreams> {
        let process = self.process();
        let mut logs: BTreeMap<u32, WatchedStreams> = BTreeMap::new();
        for (index, name) in names.iter().enumerate() {
            // If the server has stopped, any log reports that.
            let number = process.as_ref().map_or(1, |process| search_log_of(name, process).log);
            Arc::make_mut(&mut logs.entry(number).or_default().indices).push(index);
        }
        logs
    }

    /// Describes the streams of `watched` that may have changed, from this node's replica of log
    /// `number`. Also returns `watched`, updated for the next call. `None` if this node has no
    /// replica of the log that is up to date.
    async fn describe_in_replica<T: Send + 'static>(
        &self,
        number: u32,
        mut watched: WatchedStreams,
        question: Question<impl Fn(StreamInfo) -> T + Send + 'static>,
    ) -> Result<Option<(Found<T>, WatchedStreams)>, ClientError> {
        let log = self.log(number)?;
        let node = log.node()?;
        let _permit = request_permit(&node)?;
        let Some(replica) = local_log(&node, Need::Streams) else { return Ok(None) };
        if !replica.leads() && !log.catch_up(&node, replica, None).await?.is_complete {
            return Ok(None);
        }

        let knows_all_logs = number == 1 && replica.context.has_newest_logs();
        let described = replica.committed_view(move |streams| {
            let is_only_log = knows_all_logs && streams.logs().logs.is_empty();
            let changed = watched.take_changed(streams);
            let mut found = Vec::with_capacity(changed.len());
            for index in changed {
                let mut result = question.describe(streams, &question.names[index], is_only_log);
                if let Some(Ok(info)) = &mut result {
                    info.log = number;
                    watched.index_by_id.insert(info.id, index);
                }
                found.push((index, result.map(|result| result.map(&question.summarize))));
            }
            Ok((found, watched))
        });
        Ok(described.await?)
    }
}
