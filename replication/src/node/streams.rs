//! What appends and reads of streams need besides the log.
//!
//! Invariants
//!  W1. The log gets its first stream only when every other node has said that it knows streams.
//!      `switch_on_streams`
//!  W2. A log begins a stream, or calls it missing, only if no older log has it. `Log::elsewhere`

use std::collections::BTreeSet;
use std::sync::Arc;

use cairnlog_engine::streams::{LogList, ReplicaStreams, StreamAppend, StreamError};

use super::read::look::Stopped;
use super::{Log, failure};
use crate::admission::{Append, Content, Rejection};
use crate::client::error::ClientError;
use crate::driver::node_status::list_of;
use crate::protocol::node_id::NodeId;
use crate::transport::STREAMS_VERSION;
use crate::wire::request::{Ack, Failure, Outcome, Reason, Response, Visibility};

/// Whether this says that the log does not have a stream.
fn is_missing(error: &StreamError) -> bool {
    use StreamError::{Deleted, Expired, InLog, Unknown};
    matches!(error, Unknown(_) | Deleted(_) | Expired(_) | InLog { .. })
}

/// More than a list of logs takes.
const LIST_BYTES: usize = 16 << 10;

impl Log {
    /// Looks up what the appends need to know, in a thread that may wait for the disk.
    pub(super) async fn prepare<'a>(
        self: &Arc<Self>,
        appends: &[StreamAppend<'a>],
    ) -> Result<Vec<StreamAppend<'a>>, Failure> {
        let invalid = |text: String| failure(Outcome::Final, Reason::Invalid, text);
        // The thread gets copies without the records.
        let described = appends.iter().map(|append| StreamAppend::described(&append.description()));
        let mut described: Vec<StreamAppend<'static>> =
            described.collect::<Result<_, _>>().map_err(invalid)?;
        let prepared = self.with_streams(move |streams| {
            streams.prepare(&mut described)?;
            Ok(described)
        });
        let with_records = |(prepared, append): (StreamAppend<'a>, &StreamAppend<'a>)| {
            append.record_bytes().iter().fold(prepared, |part, record| part.record(*record))
        };
        Ok(prepared.await?.into_iter().zip(appends).map(with_records).collect())
    }

    /// The failure for an error that is not the fault of the request.
    pub(crate) fn not_done(&self, error: &StreamError) -> Failure {
        self.failure_of(&Rejection::of_stream_table(error.clone()))
    }

    /// The committed list of logs, as this log has it.
    pub(crate) fn logs(&self) -> Option<Arc<LogList>> {
        self.streams.get().map(ReplicaStreams::logs)
    }

    /// The same on the leader, and whether this is the newest list that the log had.
    pub(crate) async fn newest_logs(self: &Arc<Self>) -> Result<(LogList, bool), Failure> {
        let look = |streams: &ReplicaStreams| (streams.has_newest_logs(), streams.expires().1);
        let Some(is_newest) = self.settled(look).await? else {
            return Ok((LogList::default(), true));
        };
        // Only after the wait: a list that was in flight, also one of the last leader, is committed
        // now. A change that is derived from the list before it would be refused.
        let list = self.logs().unwrap_or_default();
        Ok((LogList::clone(&list), is_newest))
    }

    /// Whether this log must get the list before it begins further streams.
    pub(crate) fn needs_logs(&self, list: &LogList) -> bool {
        let (own, is_newest) = &*self.site.logs.borrow();
        !is_newest || own.version < list.version
    }

    /// Stores the list of logs in this one.
    pub(crate) async fn set_logs(self: &Arc<Self>, list: &LogList) -> Result<(), Failure> {
        let content = [StreamAppend::set_logs(self.site.endpoint.log(), list)];
        let ack = Ack::Quorum;
        let content = Content::Streams(&content);
        let append = Append { ack, sequence: None, content, bytes: LIST_BYTES };
        match self.append(self.responder(), append).await {
            Response::Failed(failure) => Err(failure),
            Response::StreamRefused(text) => Err(failure(Outcome::Final, Reason::Invalid, text)),
            _ => Ok(()),
        }
    }

    /// Whether the log has a stream, as far as this node knows.
    pub(crate) fn has_stream(&self, name: &str) -> bool {
        self.streams.get().is_some_and(|streams| streams.has(name))
    }

    /// What to answer about a stream that this log lacks: the log that has it, or would begin it.
    /// `None` if that is this one.
    async fn elsewhere(self: &Arc<Self>, name: &str) -> Result<Option<StreamError>, Failure> {
        if !self.has_streams() {
            // A new log gets the list soon. Until then, an older one may have the stream.
            let is_first = self.site.endpoint.log() == 1;
            return is_first.then_some(None).ok_or_else(|| self.not_done(&StreamError::OldList));
        }
        // Then the list is known, too.
        self.led_streams().await?;
        if self.has_stream(name) {
            return Ok(None);
        }
        let own = self.site.endpoint.log();
        let (list, is_newest) = self.site.logs.borrow().clone();
        if !is_newest {
            return Err(self.not_done(&StreamError::OldList));
        }
        let mut has_it = Some(list.log_of(name)).filter(|log| *log < own);
        // The table names a newer log itself, unless it has this very append.
        let older = list.logs_with(name).into_iter().skip(1).filter(|_| list.log_of(name) == own);
        for log in older {
            if has_it.is_none() && self.is_in(log, name).await? {
                has_it = Some(log);
            }
        }
        Ok(has_it.map(|log| StreamError::InLog { name: name.to_owned(), log }))
    }

    /// Prepares the log for an append that may begin streams. Returns why it must not: an older log
    /// has one of them.
    pub(super) async fn begin_streams(
        self: &Arc<Self>,
        content: Content<'_>,
    ) -> Result<Option<StreamError>, Failure> {
        let Content::Streams(appends) = content else { return Ok(None) };
        for append in appends.iter().filter(|append| append.may_begin_streams()) {
            self.led().ok_or_else(|| self.not_leading())?;
            self.switch_on_streams().await?;
            // Log 1 has no older ones.
            if let Some(name) = append.stream_name().filter(|_| self.site.endpoint.log() > 1)
                && let Some(error) = self.elsewhere(name).await?
            {
                return Ok(Some(error));
            }
        }
        Ok(None)
    }

    /// Whether an older log has a stream.
    async fn is_in(&self, log: u32, name: &str) -> Result<bool, Failure> {
        let older =
            (self.site.siblings)(log).ok_or_else(|| self.not_done(&StreamError::OldList))?;
        if let Some(copy) = older.log().filter(|copy| copy.has_streams()) {
            let stream = name.to_owned();
            let led = copy.led();
            let looked = copy.with_streams(move |streams| {
                streams.follow()?;
                Ok(streams.info(&stream))
            });
            // If the copy has the list that gave the name away, what is absent there stays absent.
            if let Ok((Err(StreamError::InLog { log: newer, .. }), lsn)) = looked.await
                && newer > log
                && copy.wait_for(lsn, Visibility::Committed).await
                && copy.led() == led
            {
                return Ok(false);
            }
        }
        let why = match older.leader_has(name).await {
            Err(ClientError::Stream(StreamError::InLog { log: newer, .. })) if newer > log => {
                return Ok(false);
            }
            Err(ClientError::Stream(error)) if !is_missing(&error) => return Ok(true),
            Ok(()) => return Ok(true),
            Err(error) => error,
        };
        let text = format!("it is not known yet whether log {log} has {name:?}: {why}");
        Err(failure(Outcome::Retryable, Reason::Busy, text))
    }

    /// What a request gets that a stream refuses. A stream that this log lacks may be in another
    /// one.
    pub(super) async fn refusal_of(
        self: &Arc<Self>,
        error: StreamError,
    ) -> Result<StreamError, Failure> {
        use StreamError::{Deleted, Expired, Unknown};
        let (Unknown(name) | Deleted(name) | Expired(name)) = &error else { return Ok(error) };
        Ok(self.elsewhere(name).await?.unwrap_or(error))
    }

    pub(super) fn stopped(&self, error: StreamError) -> Stopped {
        match error.is_refusal() {
            true => Stopped::Refused(error),
            false => Stopped::Failed(self.not_done(&error)),
        }
    }

    pub(crate) fn has_streams(&self) -> bool {
        ReplicaStreams::are_on(self.storage.replica())
    }

    /// Runs something with the streams in a thread that may wait for the disk.
    pub(crate) async fn with_streams<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&ReplicaStreams) -> Result<T, StreamError> + Send + 'static,
    ) -> Result<T, Stopped> {
        // They are there soon after the log is open, or has got its first stream.
        self.wait_until(|| Ok(self.streams.get().map(|_| ()))).await?;
        let worked = self.in_thread(|log| work(log.streams.get().expect("they are open")));
        worked.await?.map_err(|error| self.stopped(error))
    }

    /// Checks that all other nodes but one have said that they have this version, which knows
    /// `what`.
    pub(crate) fn require_version(
        &self,
        version: u8,
        except: Option<NodeId>,
        what: &str,
    ) -> Result<(), Failure> {
        let config = &self.site.config;
        let mut others: BTreeSet<NodeId> = self.handle.status().members.into_iter().collect();
        others.extend(config.peers.keys());
        others.retain(|node| *node != config.node && Some(*node) != except);
        let silent = self.site.peers.without(version, others.into_iter());
        if silent.is_empty() {
            return Ok(());
        }
        let text = format!(
            "the log cannot have {what} yet: {} must be connected, with a version that knows {what}. Start or upgrade what is \
             missing, then try again",
            list_of(&silent)
        );
        Err(failure(Outcome::Final, Reason::Busy, text))
    }

    /// Lets the log have streams. From then on, versions without them cannot open it, nor join.
    async fn switch_on_streams(self: &Arc<Self>) -> Result<(), Failure> {
        if self.has_streams() {
            return Ok(());
        }
        self.require_version(STREAMS_VERSION, self.site.config.witness, "streams")?;
        let switched = self.in_thread(|log| ReplicaStreams::switch_on(log.storage.replica()));
        let refused = |error| failure(Outcome::Retryable, Reason::Storage, format!("{error}"));
        switched.await?.map_err(refused)?;
        self.streams_on.notify_one();
        Ok(())
    }
}
