//! Answers questions about streams.
//!
//! A follower may lack a stream or a record that the leader has, so only the leader refuses: others
//! direct the client there.
//!
//! Invariant L1. Answers rest on committed records only. see `settled`

use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::streams::{ReplicaStreams, StreamError, StreamInfo, StreamUse};
use cairnlog_engine::{Epoch, Lsn};

use crate::admission::AckTarget;
use crate::client::error::ClientError;
use crate::node::{Log, failure};
use crate::wire::request::{Ack, Failure, Outcome, Reason, Response};
use crate::wire::streams::{Committed, LISTED_MAX, StreamRefusal, StreamRequest};

/// A new leader commits a record of its own within this time.
const COMMIT_WAIT: Duration = Duration::from_secs(1);

/// Why something was not done.
#[derive(Debug)]
pub(crate) enum Stopped {
    /// This node cannot do it.
    Failed(Failure),
    /// A stream refuses it.
    Refused(StreamError),
}

impl From<Failure> for Stopped {
    fn from(failure: Failure) -> Stopped {
        Stopped::Failed(failure)
    }
}

impl From<Stopped> for Failure {
    fn from(stopped: Stopped) -> Failure {
        match stopped {
            Stopped::Failed(failure) => failure,
            Stopped::Refused(error) => failure(Outcome::Final, Reason::Storage, error.to_string()),
        }
    }
}

impl From<Stopped> for ClientError {
    fn from(stopped: Stopped) -> ClientError {
        match stopped {
            Stopped::Failed(failure) => failure.into(),
            Stopped::Refused(error) => ClientError::Stream(error),
        }
    }
}

impl From<Stopped> for Response {
    fn from(stopped: Stopped) -> Response {
        match stopped {
            Stopped::Failed(failure) => Response::Failed(failure),
            Stopped::Refused(error) => {
                Response::StreamRefused(json(&StreamRefusal::from(error.shortened())))
            }
        }
    }
}

pub(crate) fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("it has only texts and numbers")
}

impl Log {
    /// Answers a question of a client.
    pub(crate) async fn ask(self: &Arc<Self>, request: StreamRequest) -> Result<Response, Stopped> {
        Ok(Response::Json(match request {
            StreamRequest::Info { stream } => json(&self.look(&stream, StreamUse::Look).await?),
            StreamRequest::Look { stream, kind } => json(&self.look(&stream, kind).await?),
            StreamRequest::List { prefix, after, max } => {
                let list = move |streams: &ReplicaStreams| match streams.list(
                    &prefix,
                    after.as_deref(),
                    max.min(LISTED_MAX),
                ) {
                    Ok((found, lsn)) => (Ok(found), lsn),
                    Err(error) => (Err(error), Lsn::NONE),
                };
                let found = self.settled(list).await?.transpose();
                json(&found.map_err(|error| self.not_done(&error))?.unwrap_or_default())
            }
            StreamRequest::CommitLsn { uses } => json(&self.committed(&uses).await?),
            StreamRequest::LogConsumers => {
                json(&self.settled(ReplicaStreams::log_consumers).await?.unwrap_or_default())
            }
            StreamRequest::Expires => {
                json(&self.settled(ReplicaStreams::expires).await?.unwrap_or(true))
            }
            StreamRequest::Logs => {
                // A new leader may not know yet that the newest list is committed.
                if !self.handle.ack_progress().borrow().has_committed {
                    self.commit_point().await?;
                }
                json(&self.newest_logs().await?)
            }
            StreamRequest::Claim { wanted, wait_ms } => {
                json(&self.claim(wanted, Duration::from_millis(wait_ms)).await?)
            }
            StreamRequest::KeepClaim(claim, seconds) => {
                json(&self.keep_claim(claim, seconds).await?)
            }
            StreamRequest::OpenClaims(stream) => json(&self.open_claims(stream).await?),
            // `server` answers them.
            _ => {
                let text = "this request has more than one answer";
                return Err(failure(Outcome::Final, Reason::Invalid, text).into());
            }
        }))
    }

    /// Describes a stream of this leader, and notes that it is used.
    pub(crate) async fn look(
        self: &Arc<Self>,
        stream: &str,
        kind: StreamUse,
    ) -> Result<StreamInfo, Stopped> {
        if self.has_streams() {
            self.note_uses(&[(stream.to_owned(), kind)]).await?;
        }
        let name = stream.to_owned();
        let found = self.settled(move |streams| streams.info(&name)).await?;
        let unknown = || Err(StreamError::Unknown(stream.to_owned()));
        match found.unwrap_or_else(unknown) {
            Err(error) => Err(self.stopped(self.refusal_of(error).await?)),
            Ok(info) => Ok(info),
        }
    }

    /// Notes on the leader that streams are used. Returns whether something was appended for that.
    async fn note_uses(&self, uses: &[(String, StreamUse)]) -> Result<bool, Failure> {
        let (epoch, streams) = self.led_streams().await?;
        let mut has_appended = false;
        for (stream, kind) in uses {
            let noted = streams.note_use(epoch, stream, *kind);
            has_appended |= noted.map_err(|error| self.not_done(&error))?;
        }
        if has_appended {
            self.handle.tell_appended();
        }
        Ok(has_appended)
    }

    /// How far this leader has committed, with all records that any node has acknowledged at
    /// `quorum` so far.
    async fn committed(
        self: &Arc<Self>,
        uses: &[(String, StreamUse)],
    ) -> Result<Committed, Failure> {
        let epoch = self.led().ok_or_else(|| self.not_leading())?;
        if self.has_streams() && self.note_uses(uses).await? {
            // A stream may have expired just now.
            self.settled(|streams| ((), streams.expires().1)).await?;
        }
        let mut progress = self.handle.ack_progress();
        let knows = progress.wait_for(|progress| progress.led.is_none() || progress.has_committed);
        if tokio::time::timeout(COMMIT_WAIT, knows).await.is_err() {
            // Records of the leader before may be missing.
            let text = "this leader has committed nothing yet";
            return Err(failure(Outcome::Retryable, Reason::Busy, text));
        }
        let lsn = self.committed_lsn();
        self.confirm().await?;
        Ok(Committed { node: self.site.config.node.get(), epoch: epoch.get(), lsn })
    }

    /// The streams of this leader. A new one knows all of them only when its table goes to the end
    /// of the log.
    pub(in crate::node) async fn led_streams(&self) -> Result<(Epoch, &ReplicaStreams), Failure> {
        let epoch = self.led().ok_or_else(|| self.not_leading())?;
        let ready = || match self.led() == Some(epoch) {
            true => Ok(self.streams.get().filter(|streams| streams.led() == epoch)),
            false => Err(self.not_leading()),
        };
        Ok((epoch, self.wait_until(ready).await?))
    }

    /// What the leader knows about its streams, when all of that is committed. `None` if the log
    /// has none.
    pub(crate) async fn settled<T: Send + 'static>(
        self: &Arc<Self>,
        look: impl FnOnce(&ReplicaStreams) -> (T, Lsn) + Send + 'static,
    ) -> Result<Option<T>, Failure> {
        if !self.has_streams() {
            self.confirm().await?;
            return Ok(None);
        }
        let (epoch, _) = self.led_streams().await?;
        let looked = self.with_streams(move |streams| {
            // Takes back what the log has refused.
            streams.follow()?;
            Ok(look(streams))
        });
        let (found, lsn) = looked.await?;
        let target = AckTarget::records_before(lsn, Ack::Quorum, epoch);
        if let Err(failure) = self.wait_for_level(&target).await {
            return Err(Failure { outcome: Outcome::Retryable, ..failure });
        }
        if !self.handle.ack_progress().borrow().degraded {
            self.confirm().await?;
        }
        Ok(Some(found))
    }

    /// On a leader: waits until all records so far are committed, and returns the commit LSN. No
    /// append that was acknowledged before the call has a record at or after it.
    pub(crate) async fn commit_point(self: &Arc<Self>) -> Result<Lsn, Failure> {
        self.settled(|streams| ((), streams.table_lsn())).await?;
        Ok(self.committed_lsn())
    }

    /// What the streams of this node show, on a leader or a follower, if all of it is committed.
    /// `None` if the log has no streams here, or if this node has begun or stopped to lead.
    pub(crate) async fn committed_view<T: Send + 'static>(
        self: &Arc<Self>,
        look: impl FnOnce(&ReplicaStreams) -> Result<T, StreamError> + Send + 'static,
    ) -> Result<Option<T>, Stopped> {
        let found = if self.led().is_some() {
            match self.settled(|streams| (look(streams), streams.table_lsn())).await {
                Err(_) if self.led().is_none() => None,
                settled => settled?,
            }
        } else if self.has_streams() {
            let looked = self.with_streams(|streams| {
                streams.follow()?;
                let found = look(streams);
                let is_committed = streams.table_lsn() <= streams.committed_lsn();
                Ok(is_committed.then_some(found))
            });
            looked.await?
        } else {
            None
        };
        found.transpose().map_err(|error| self.stopped(error))
    }

    /// How a read ends that cannot go on here.
    pub(crate) async fn refuse(self: &Arc<Self>, error: StreamError) -> Stopped {
        let settled = self.settled(|streams| ((), streams.expires().1)).await;
        match settled.map(|_| self.refusal_of(error)) {
            Ok(refusal) => refusal.await.map_or_else(Stopped::Failed, Stopped::Refused),
            Err(failure) => failure.into(),
        }
    }
}
