//! The background task of a `ReplicatedState`. Each round applies new records, so that a read has
//! little to catch up with, takes a checkpoint if one is due, and reports to the status of the
//! node. The leader of log 1 takes the checkpoints; a follower steps in if the leader does not.
//!
//! Bounds: a checkpoint is due only when the records after the last checkpoint, each with one block
//! of padding, are at least as large as that checkpoint. So while the state does not grow, each
//! record causes at most its own length and one block of checkpoint writes.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::wire::request::Outcome;
use cairnlog_engine::StateMachine;
use cairnlog_engine::replica::Job;
use cairnlog_engine::streams::StreamInfo;
use tokio::time::{Instant, sleep, timeout};

use super::applied::{LocalState, check_health};
use super::checkpoints::Checkpoints;
use super::takeover::Takeover;
use crate::events::{Event, EventKind};
use crate::frontend::StreamWatch;

/// The pause after a failed round doubles between these limits.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The longest wait for records. It makes a new leader notice a due checkpoint without any append.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The spacing is the pause between two checkpoints: this multiple of the time that the last one
/// took. It gives other nodes time to restore that checkpoint before the next one replaces it.
const SPACING_FACTOR: u32 = 9;
/// Limits the growth of the log after a checkpoint that has stalled.
const SPACING_MAX: Duration = Duration::from_secs(60);
/// A record that is appended alone is padded to a block.
const BLOCK_BYTES: u64 = 4 << 10;

pub(super) struct Background<S> {
    local: Arc<LocalState<S>>,
    checkpoint_every_bytes: u64,
    /// The length of the newest checkpoint that this task has seen.
    checkpoint_bytes: u64,
    /// No checkpoint begins before this time.
    next_checkpoint_at: Instant,
    /// Whether the state machine has failed to save its state at the last attempt.
    has_save_failed: bool,
    takeover: Takeover,
    /// Wakes this task when the stream changes.
    watch: Option<StreamWatch>,
}

/// Why a round has ended early.
enum RoundError {
    /// There is no leader, for example. The node reports that itself.
    Unavailable,
    Apply(ClientError),
    Checkpoint(ClientError),
}

impl RoundError {
    fn of_catch_up(error: ClientError) -> RoundError {
        match error.outcome() {
            Outcome::Retryable => RoundError::Unavailable,
            _ => RoundError::Apply(error),
        }
    }

    /// The text for operators. `name` is that of the stream.
    fn reason(&self, name: &str) -> Option<String> {
        match self {
            RoundError::Unavailable => None,
            RoundError::Apply(error) => Some(format!("cannot apply stream {name:?}: {error}")),
            RoundError::Checkpoint(error) => {
                Some(format!("cannot take a checkpoint of stream {name:?}: {error}"))
            }
        }
    }
}

impl<S: StateMachine + 'static> Background<S> {
    pub(super) fn new(local: Arc<LocalState<S>>, checkpoint_every_bytes: u64) -> Background<S> {
        let rank = local.streams.process().map_or(0, |process| {
            let config = &process.node.context.config;
            config.peers.range(..config.node).count()
        });
        Background {
            local,
            checkpoint_every_bytes,
            checkpoint_bytes: 0,
            next_checkpoint_at: Instant::now(),
            has_save_failed: false,
            takeover: Takeover::new(u32::try_from(rank).unwrap_or(0), SPACING_MAX),
            watch: None,
        }
    }

    /// Runs until the server is gone.
    pub(super) async fn run(mut self) {
        let mut pause = PAUSE_MIN;
        let mut has_warned_of_failure = false;
        while self.local.streams.process().is_ok() {
            let Err(error) = Box::pin(self.round()).await else {
                pause = PAUSE_MIN;
                continue;
            };
            // A failed state keeps reporting its error, so that its job counts as failing.
            self.report_round(Some(&error));
            if !has_warned_of_failure && let Some(reason) = error.reason(&self.local.name) {
                self.warn(reason);
                has_warned_of_failure = self.local.health.failure().is_some();
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    /// Catches up, takes a checkpoint if it is this node's turn, and waits for further records.
    async fn round(&mut self) -> Result<(), RoundError> {
        let local = Arc::clone(&self.local);
        check_health(&local.health).map_err(RoundError::Apply)?;
        let stream = local.stream().await.map_err(RoundError::of_catch_up)?;
        let changed = self.watch.get_or_insert_with(|| local.streams.watch(stream)).changed();

        let records = self.catch_up().await.map_err(RoundError::of_catch_up)?;
        let mut wait =
            self.time_until_checkpoint(&records).await.map_err(RoundError::Checkpoint)?;
        if wait.is_zero() {
            self.takeover.reset();
            self.checkpoint(&records).await.map_err(RoundError::Checkpoint)?;
            wait = WAIT_MAX;
        }
        self.report_round(None);
        let _ = timeout(wait.min(WAIT_MAX), changed).await;
        Ok(())
    }

    /// How long to wait before checking again. Zero if this node is to take a checkpoint now.
    async fn time_until_checkpoint(
        &mut self,
        records: &StreamInfo,
    ) -> Result<Duration, ClientError> {
        if !self.is_checkpoint_due(records) {
            self.takeover.reset();
            return Ok(WAIT_MAX);
        }
        let now = Instant::now();
        let spacing_left = self.next_checkpoint_at.saturating_duration_since(now);
        if self.leads() {
            return Ok(spacing_left);
        }
        self.takeover.handle_due(records.sequences.start, now);
        let wait = spacing_left.max(self.takeover.time_left(self.checkpoint_bytes, now));
        if !wait.is_zero() {
            return Ok(wait);
        }

        let survey = Checkpoints::of(&self.local.streams, records).survey().await?;
        self.checkpoint_bytes = survey.complete_bytes;
        if !self.is_checkpoint_due(records) {
            return Ok(WAIT_MAX);
        }
        self.takeover.handle_incomplete_parts(survey.incomplete_parts, now);
        Ok(self.takeover.time_left(self.checkpoint_bytes, now))
    }

    async fn catch_up(&self) -> Result<StreamInfo, ClientError> {
        let records = self.local.describe().await?;
        drop(self.local.catch_up(&records).await?);
        Ok(records)
    }

    fn leads(&self) -> bool {
        self.local.streams.led_epoch().is_some()
    }

    fn is_checkpoint_due(&self, records: &StreamInfo) -> bool {
        let count = records.kept_records();
        let bytes = records.bytes.saturating_add(count.saturating_mul(BLOCK_BYTES));
        count > 0 && bytes >= self.checkpoint_every_bytes.max(self.checkpoint_bytes)
    }

    /// Saves the state, writes it as a checkpoint, and calls `tidy`, which trims the records to the
    /// newest complete checkpoint and deletes all others. `records` describes the state's stream.
    async fn checkpoint(&mut self, records: &StreamInfo) -> Result<(), ClientError> {
        let local = Arc::clone(&self.local);
        let checkpoints = Checkpoints::of(&local.streams, records);
        if self.has_save_failed {
            // Fail before `tidy` if saving still fails. It would delete the incomplete checkpoint
            // that another node is writing instead of this one.
            local.save().await?;
        }
        // Another node may have left a checkpoint, complete or not.
        self.checkpoint_bytes = checkpoints.tidy().await?;
        let tidied_records = local.describe().await?;
        if !self.is_checkpoint_due(&tidied_records) {
            return Ok(());
        }

        let has_led = self.leads();
        let started = Instant::now();
        let saved = local.save().await;
        self.has_save_failed = saved.is_err();
        let checkpoint = saved?;
        if !has_led && local.describe().await?.sequences.start > tidied_records.sequences.start {
            // The records were trimmed meanwhile, so another node has taken the checkpoint.
            return Ok(());
        }
        let written = checkpoints.write(&checkpoint).await;
        // An incomplete checkpoint may have filled the disk, so the leader deletes it at once. A
        // follower leaves that to the next attempt, because it could delete the leader's own.
        if written.is_ok() || self.leads() {
            let tidied = checkpoints.tidy().await;
            self.checkpoint_bytes = written.and(tidied)?;
            let spacing = SPACING_MAX.min(SPACING_FACTOR * started.elapsed());
            self.next_checkpoint_at = Instant::now() + spacing;
            return Ok(());
        }
        written
    }

    fn report_round(&self, error: Option<&RoundError>) {
        let Ok(process) = self.local.streams.process() else { return };
        let Some(log) = process.node.log() else { return };
        if matches!(error, Some(RoundError::Unavailable)) {
            return log.jobs().record_progress(Job::ReplicatedState);
        }
        let reason = error.and_then(|error| error.reason(&self.local.name));
        process.node.context.states.record_round(log.jobs(), &self.local.health, reason.as_deref());
    }

    fn warn(&self, reason: String) {
        if let Ok(process) = self.local.streams.process() {
            let event = Event::new(EventKind::Warning).text("reason", reason);
            process.node.context.event_sink.emit(event);
        }
    }
}
