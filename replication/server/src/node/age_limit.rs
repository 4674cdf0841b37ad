//! Pauses the log's age limit (the server's `retain_seconds`) after a restore, so that retention
//! does not delete the restored records at once. The limit stays paused while the expiry of streams
//! is paused. Logs other than log 1 get their limits from the list of logs instead.
//!
//! In a log without streams, the limit is never paused: resuming would append an operation, which
//! would raise the log's format level.

use cairnlog_engine::Config;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::ReplicaStreams;

/// Keeps the age limit of the engine in step with the table of streams.
#[derive(Default)]
pub(super) struct AgeLimit {
    /// Whether expiry is known to be in effect. It then stays so until the log is closed, and
    /// `update` has nothing more to do.
    is_final: bool,
}

impl AgeLimit {
    /// Pauses the limit of a log that was just opened, until its table of streams is loaded.
    pub(super) fn await_streams(replica: &Replica, config: &Config) {
        if config.retain_seconds.is_some() && ReplicaStreams::are_on(replica) {
            set_paused(replica, config, true);
        }
    }

    /// Pauses or resumes the limit according to the table of streams. Call this before the table is
    /// saved in a checkpoint, which lets retention drop segments.
    pub(super) fn update(&mut self, replica: &Replica, config: &Config, streams: &ReplicaStreams) {
        if self.is_final || config.retain_seconds.is_none() {
            return;
        }
        let is_decided = streams.has_decided_expiry();
        // Undecided means that no leader has enabled or paused expiry yet. Until one does, pause
        // the limit if the log was restored or rolled back recently (`lineage_start`).
        let is_paused =
            if is_decided { !streams.expires().0 } else { streams.lineage_start().is_some() };
        self.is_final = is_decided && !is_paused;
        set_paused(replica, config, is_paused);
    }
}

fn set_paused(replica: &Replica, config: &Config, is_paused: bool) {
    // A paused log must still count as limited, because that restricts compaction by key.
    let retain_seconds = if is_paused { Some(u64::MAX) } else { config.retain_seconds };
    // This cannot fail, because the log was opened with these limits.
    let _ = replica.log().set_retention(config.retain_bytes, retain_seconds);
}
