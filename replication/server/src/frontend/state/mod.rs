//! [`ReplicatedState`]: a state machine on every node, which applies the records of one stream.
//!
//! `applied` keeps the state of this node up to date, `checkpoints` stores states in streams, and
//! `background` runs both while no caller does. `takeover` decides when a follower takes the
//! checkpoint that the leader owes.
//!
//! Invariants
//!  STATE-READ-1. A read sees every append that was acknowledged before it began, on any node.
//!      Test: `the_store_survives_kills` in tests/replicated_kv.rs.

mod applied;
mod background;
mod checkpoints;
mod takeover;

use std::fmt;
use std::sync::Arc;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::options::Ack;
use cairnlog_engine::StateMachine;
use cairnlog_engine::streams::StreamAppend;
use tokio::task::JoinSet;

use self::applied::{LocalState, check_health, failed_state};
use self::background::Background;
use super::NodeStreams;

/// A replicated state machine: the counterpart of [`StateLog`](cairnlog_engine::StateLog) in a
/// program that embeds a node. Clones are cheap and share the same state.
///
/// Every node starts one with the same name, and applies the records of the stream with that name
/// to its own [`StateMachine`]. The result of `apply` may depend only on the state and the record,
/// or the nodes diverge. A record whose effect depends on the state, such as a compare-and-set,
/// stores its result in the state, where a [`read`](Self::read) finds it.
///
/// The leader saves checkpoints in streams below `NAME/checkpoints/`, and trims the records that
/// they cover. If it does not, another node does. Nothing else may trim or delete these streams, so
/// do not set retention limits. The disk space of trimmed records is freed after
/// [`Config::undo_seconds`](cairnlog_engine::Config::undo_seconds), or a day if that is not set. A
/// full disk frees it at once. That applies to all streams of this node.
///
/// `examples/replicated_kv.rs` is a complete key-value store.
pub struct ReplicatedState<S> {
    local: Arc<LocalState<S>>,
    /// Runs [`Background::run`] until the last clone is dropped.
    background: Arc<JoinSet<()>>,
}

impl<S: StateMachine + 'static> ReplicatedState<S> {
    /// Starts to apply the stream `name` to `state`, which must be empty. Creates the stream if
    /// there is none. Does not wait for a leader.
    ///
    /// A checkpoint is due when the records after the last one take `checkpoint_every_bytes`, and
    /// at least as much as that checkpoint. Each record counts with a block of 4 KiB, which it
    /// fills if it is appended alone. After a checkpoint, the leader waits nine times as long as it
    /// took, up to 60 s, so that other nodes can restore it. One that fails is reported as a
    /// [warning](crate::EventKind::Warning), and is retried.
    ///
    /// # Panics
    /// If it is called outside of a Tokio runtime.
    #[must_use]
    pub fn start(
        streams: NodeStreams,
        name: &str,
        state: S,
        checkpoint_every_bytes: u64,
    ) -> ReplicatedState<S> {
        let local = Arc::new(LocalState::new(streams, name, state));
        let mut background = JoinSet::new();
        background.spawn(Background::new(Arc::clone(&local), checkpoint_every_bytes).run());
        ReplicatedState { local, background: Arc::new(background) }
    }

    /// Appends a record, and waits until a majority has it on disk. Every later
    /// [`read`](Self::read) sees its effect. It is stored once, even if the leader changes.
    ///
    /// A leader that continues alone, as with `degrade_after`, acknowledges from its own disk.
    ///
    /// # Errors
    /// As for [`NodeStreams::append`]: after [`ClientError::Unknown`], the record may or may not be
    /// applied. [`ClientError::Final`] if [`StateMachine::check_record`] refuses the record, or if
    /// the state of this node has failed.
    pub async fn append(&self, record: impl AsRef<[u8]>) -> Result<(), ClientError> {
        self.health()?;
        S::check_record(record.as_ref()).map_err(|error| {
            ClientError::invalid(format!("the state machine refuses the record: {error}"))
        })?;
        let stream = self.local.stream().await?;
        let part = StreamAppend::to(&stream.name).identified(stream.id).record(record.as_ref());
        self.local.streams.append(&[part], Ack::Quorum).await.map(drop)
    }

    /// Runs `query` on the state, once that reflects every append that was acknowledged before the
    /// call, on any node. Queries run one at a time, and wait while this node saves its state.
    ///
    /// # Errors
    /// Retryable if no leader was found before the deadline. [`ClientError::Stream`] if something
    /// else has trimmed or deleted the streams. [`ClientError::Final`] if the state of this node
    /// has failed: `apply` or `restore` has returned an error or has panicked, or a rollback has
    /// removed applied records. It then stays failed until the program starts it again.
    pub async fn read<T>(&self, query: impl FnOnce(&S) -> T) -> Result<T, ClientError> {
        let records = self.local.describe().await?;
        let applied = self.local.catch_up(&records).await?;
        Ok(query(applied.state()))
    }

    /// Checks that the state of this node has not failed. Uses neither the disk nor the network.
    /// The node is not ready while the program has a failed state.
    ///
    /// # Errors
    /// [`ClientError::Final`] with the cause; see [`read`](Self::read).
    pub fn health(&self) -> Result<(), ClientError> {
        check_health(&self.local.health)
    }

    /// Waits until the state of this node has failed, and returns the error of
    /// [`health`](Self::health). Await it beside [`Server::ended`](crate::Server::ended).
    pub async fn failed(&self) -> ClientError {
        failed_state(&self.local.health.failed().await)
    }
}

impl<S> Clone for ReplicatedState<S> {
    fn clone(&self) -> ReplicatedState<S> {
        ReplicatedState { local: Arc::clone(&self.local), background: Arc::clone(&self.background) }
    }
}

impl<S> fmt::Debug for ReplicatedState<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplicatedState").field("name", &self.local.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read, Write};
    use std::time::Duration;

    use cairnlog_engine::RecordRef;
    use cairnlog_engine::streams::StreamSettings;
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::{Server, ServerConfig};

    struct Nothing;

    impl StateMachine for Nothing {
        fn apply(&mut self, _: &RecordRef<'_>) -> io::Result<()> {
            Ok(())
        }

        fn save(&self, _: &mut dyn Write) -> io::Result<()> {
            Ok(())
        }

        fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_state_turns_on_the_removal_of_dead_records() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = ServerConfig::new(folder.path().join("log"));
        config.listen = "127.0.0.1:0".parse().unwrap();
        let server = Server::start(config).await.unwrap();
        let streams = server.streams();
        let create = StreamAppend::to("a").creating(StreamSettings::default());
        streams.append(&[create], Ack::Quorum).await.unwrap();
        let removes_dead_records =
            || streams.process().unwrap().node.log().unwrap().removes_dead_records();
        assert!(!removes_dead_records());

        let state = ReplicatedState::start(streams.clone(), "a", Nothing, 1);
        let deadline = Instant::now() + Duration::from_secs(60);
        while !removes_dead_records() {
            assert!(Instant::now() < deadline);
            sleep(Duration::from_millis(10)).await;
        }
        drop(state);
        server.shutdown().await.unwrap();
    }
}
