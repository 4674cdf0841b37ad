//! Pauses the log's age limit (the server's `retain_seconds`) after a restore, a rollback or a
//! forced promotion, so that retention does not delete the restored records at once. Logs other
//! than log 1 get their limits from the list of logs instead.
//!
//! The pause is a file in the log's directory, which the nodes copy from each other
//! (`peers::expiry`). Once a table of streams has enabled or paused expiry, that table decides.

use std::io;
use std::sync::Arc;

use cairnlog_backup::has_log;
use cairnlog_client::status::streams::StreamsStatus;
use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use cairnlog_datadir::expiry_pause::{self, Expiry};
use cairnlog_engine::streams::StreamsSummary;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::{Config, Lsn};
use parking_lot::Mutex;

use super::{Log, NodeContext, failure};
use crate::driver::storage::Storage;
use crate::events::{Event, EventKind};

/// Keeps the age limit of the engine in step with the pause.
pub(crate) struct AgeLimit {
    context: Arc<NodeContext>,
    storage: Arc<Storage>,
    /// The state in the directory. Locked while that changes.
    stored: Mutex<Option<Expiry>>,
    limit: Mutex<Limit>,
}

/// The state of the age limit in the engine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Limit {
    Suspended,
    Applied,
    /// The table of streams has enabled expiry, which holds until the log is closed.
    AppliedForGood,
}

impl AgeLimit {
    /// Reads the pause of a log whose event loop has not started, so that nothing was dropped yet.
    /// The limit is suspended until the first [`AgeLimit::update`].
    pub(super) fn open(context: &Arc<NodeContext>, storage: &Arc<Storage>) -> io::Result<AgeLimit> {
        let stored = expiry_pause::load(&context.config.directory)?;
        context.peers.set_stored_expiry(storage.identity().lineage_id, stored);
        let age_limit = AgeLimit {
            context: Arc::clone(context),
            storage: Arc::clone(storage),
            stored: Mutex::new(stored),
            limit: Mutex::new(Limit::Applied),
        };
        age_limit.set_limit(Limit::Suspended);
        Ok(age_limit)
    }

    fn config(&self) -> &Config {
        &self.context.config.engine
    }

    /// Whether the log has an age limit, and a pause that no operator has ended.
    pub(super) fn is_paused(&self) -> bool {
        self.config().retain_seconds.is_some()
            && self.context.peers.expiry() == Some(Expiry::Paused)
    }

    /// Stores what the other nodes have reported, and suspends or applies the limit. `streams` is
    /// the table of a log that has one. Call this before each checkpoint, which lets retention drop
    /// segments. May wait for the disk.
    pub(super) fn update(&self, streams: Option<&ReplicaStreams>) {
        // A new node hears of a pause only before its first record, so this is read first.
        let is_empty = self.storage.replica().log().durable_lsn() <= Lsn::FIRST;
        if let Some(expiry) = self.context.peers.expiry() {
            // After a failure, the state in memory holds, and the next update tries again.
            let _ = self.store(expiry);
        }
        if self.config().retain_seconds.is_none() || *self.limit.lock() == Limit::AppliedForGood {
            return;
        }
        let is_paused = self.is_paused();
        let limit = match streams {
            Some(streams) if streams.has_decided_expiry() => {
                let (expires, _) = streams.expires();
                if expires { Limit::AppliedForGood } else { Limit::Suspended }
            }
            Some(streams) => {
                streams.inherit_pause(is_paused);
                // A log that 0.1.5 has just restored has no file.
                let waits = is_paused || is_empty || streams.lineage_start().is_some();
                if waits { Limit::Suspended } else { Limit::Applied }
            }
            None if is_paused || is_empty => Limit::Suspended,
            None => Limit::Applied,
        };
        self.set_limit(limit);
    }

    fn set_limit(&self, limit: Limit) {
        let Config { retain_bytes, retain_seconds, .. } = *self.config();
        let previous = std::mem::replace(&mut *self.limit.lock(), limit);
        if retain_seconds.is_none() || previous == limit {
            return;
        }
        // A paused log must still count as limited, because that restricts compaction by key.
        let retain_seconds =
            if limit == Limit::Suspended { Some(u64::MAX) } else { retain_seconds };
        // This cannot fail, because the log was opened with these limits.
        let _ = self.storage.replica().log().set_retention(retain_bytes, retain_seconds);
    }

    /// Raises the state in the directory to `expiry`, and then reports it to the other nodes.
    fn store(&self, expiry: Expiry) -> io::Result<()> {
        let mut stored = self.stored.lock();
        if *stored >= Some(expiry) {
            return Ok(());
        }
        let directory = &self.context.config.directory;
        // If the directory was emptied or its disk unmounted, do not create a file in it.
        if !has_log(directory) {
            return Err(io::ErrorKind::NotFound.into());
        }
        expiry_pause::store(directory, expiry)?;
        *stored = Some(expiry);
        self.context.peers.announce_expiry(expiry);
        Ok(())
    }

    /// On the leader: ends the pause. Returns whether the log has streams, whose table needs an
    /// operation too.
    pub(crate) async fn resume(log: &Arc<Log>) -> Result<bool, Failure> {
        log.confirm_leadership().await?;
        if log.context.peers.expiry().is_some() {
            let stored = log.run_blocking(|log| log.age_limit.store(Expiry::Resumed)).await?;
            stored.map_err(|error| {
                let text = format!("cannot store that expiry is resumed: {error}");
                failure(Outcome::Retryable, Reason::Storage, text)
            })?;
        }
        Ok(log.has_streams())
    }

    /// Whether the limit is paused in a log without streams. The table reports any other pause.
    fn is_paused_without_streams(&self) -> bool {
        self.is_paused() && !ReplicaStreams::are_on(self.storage.replica())
    }

    /// Call this when the node begins to lead.
    pub(super) fn warn_if_paused(&self) {
        if self.is_paused_without_streams() {
            self.context.event_sink.emit(Event::new(EventKind::ExpiryPaused));
        }
    }

    /// What a log without streams reports about them: nothing, unless its limit is paused.
    pub(super) fn status_without_streams(&self) -> Option<StreamsStatus> {
        self.is_paused_without_streams().then(|| {
            let mut summary = StreamsSummary::default();
            summary.expiry_paused = true;
            summary.log_retain_seconds = self.config().retain_seconds;
            StreamsStatus::from(summary)
        })
    }
}
