//! Keeps this node's copy of a `ReplicatedState` up to date: restores the program's state machine
//! from a checkpoint if needed, and applies the records of its stream.
//!
//! The lock of the state moves into the thread that changes it. So a caller may drop its future at
//! any time: the next one waits for that thread, and continues where it has stopped.
//!
//! Invariants, with tests in tests/replicated_state.rs
//!  APPLIED-1. The state reflects exactly the committed records before `next_sequence`, each once.
//!      Test: `a_cancelled_read_applies_no_record_twice`.
//!  APPLIED-2. After a record that was not fully applied, the state is neither read nor saved.
//!      Test: `a_failed_state_serves_nothing`.
//!  APPLIED-3. The state stays with one stream, and never continues in a later one of that name.
//!      Test: `a_state_stays_with_its_stream`.
//!
//! Bounds: a state that is saved or restored is in memory a second time, as bytes.

use std::io;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::options::Ack;
use cairnlog_engine::streams::server::StreamUse;
use cairnlog_engine::streams::{StreamAppend, StreamInfo, StreamSettings};
use cairnlog_engine::{Lsn, StateMachine};
use cairnlog_protocol::history::{HistoryPosition, UNKNOWN_LINEAGE};
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard};
use tokio::task::spawn_blocking;

use super::checkpoints::{Checkpoint, Checkpoints, not_readable_yet};
use crate::frontend::log_handle::shutting_down;
use crate::frontend::{NodeStreams, ReadCursor, RecordView};
use crate::node::states::StateHealth;

/// Fails if the state can no longer be used. Appends call this without the lock of the state.
pub(super) fn check_health(health: &StateHealth) -> Result<(), ClientError> {
    health.failure().map_or(Ok(()), |reason| Err(failed_state(&reason)))
}

pub(super) fn failed_state(reason: &str) -> ClientError {
    ClientError::permanent(format!("the state of this node has failed: {reason}"))
}

/// A state machine, and how far it has come.
pub(super) struct Applied<S> {
    state: S,
    next_sequence: u64,
    /// A position after all applied records.
    position: HistoryPosition,
    health: Arc<StateHealth>,
}

type Locked<S> = OwnedMutexGuard<Applied<S>>;

impl<S: StateMachine> Applied<S> {
    pub(super) fn state(&self) -> &S {
        &self.state
    }

    fn apply(&mut self, record: RecordView<'_>) -> ControlFlow<()> {
        let sequence = self.next_sequence;
        let result = if record.sequence == sequence {
            without_panic(|| self.state.apply(&record.to_record_ref()))
        } else {
            Err(io::Error::other("it was removed by its key, or aborted"))
        };
        if let Err(error) = result {
            self.health.fail(format!("cannot apply the record at offset {sequence}: {error}"));
            return ControlFlow::Break(());
        }
        self.next_sequence += 1;
        ControlFlow::Continue(())
    }

    fn restore(&mut self, checkpoint: &Checkpoint) {
        let sequence = checkpoint.sequence;
        let mut input = checkpoint.bytes.as_slice();
        match without_panic(|| self.state.restore(&mut input)) {
            Ok(()) => self.next_sequence = sequence,
            Err(error) => self
                .health
                .fail(format!("cannot restore the checkpoint at offset {sequence}: {error}")),
        }
    }

    fn save(&self) -> Result<Checkpoint, ClientError> {
        check_health(&self.health)?;
        let mut bytes = Vec::<u8>::new();
        without_panic(|| self.state.save(&mut bytes))
            .map_err(|error| ClientError::permanent(format!("cannot save the state: {error}")))?;
        Ok(Checkpoint { sequence: self.next_sequence, bytes })
    }
}

/// Calls the program's state machine, and turns its panic into an error.
fn without_panic(call: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    catch_unwind(AssertUnwindSafe(call))
        .unwrap_or_else(|_| Err(io::Error::other("the state machine has panicked")))
}

/// The state of this node, with its stream.
pub(super) struct LocalState<S> {
    pub(super) streams: NodeStreams,
    pub(super) name: String,
    pub(super) health: Arc<StateHealth>,
    /// The first description of the stream, which identifies it (APPLIED-3).
    stream: OnceCell<StreamInfo>,
    applied: Arc<Mutex<Applied<S>>>,
}

impl<S: StateMachine + 'static> LocalState<S> {
    pub(super) fn new(streams: NodeStreams, name: &str, state: S) -> LocalState<S> {
        let health = Arc::new(StateHealth::new(name));
        if let Ok(process) = streams.process() {
            process.node.context.states.register(&health);
        }
        let position = HistoryPosition { writer: UNKNOWN_LINEAGE, next_lsn: Lsn::NONE };
        let applied = Applied { state, next_sequence: 0, position, health: Arc::clone(&health) };
        LocalState {
            streams,
            name: name.to_owned(),
            health,
            stream: OnceCell::new(),
            applied: Arc::new(Mutex::new(applied)),
        }
    }

    /// The cached first description of the stream: it identifies the stream, but its range is
    /// outdated. The first call that succeeds finds or creates the stream.
    pub(super) async fn stream(&self) -> Result<&StreamInfo, ClientError> {
        self.stream.get_or_try_init(|| Box::pin(self.find_or_create())).await
    }

    async fn find_or_create(&self) -> Result<StreamInfo, ClientError> {
        match self.streams.look(&self.name, StreamUse::Read).await {
            Err(ClientError::Stream(_)) => {}
            found => return found,
        }
        let create = StreamAppend::to(&self.name).creating(StreamSettings::default());
        self.streams.append(&[create], Ack::Quorum).await?;
        self.streams.look(&self.name, StreamUse::Read).await
    }

    /// Describes the stream, with all records that were acknowledged before the call.
    pub(super) async fn describe(&self) -> Result<StreamInfo, ClientError> {
        // With `StreamUse::Read`, a leader in degraded mode would leave out the records that it has
        // acknowledged alone.
        self.streams.look_again(self.stream().await?, StreamUse::Append).await
    }

    /// Brings the state at least to the end in `records`, and returns it locked.
    pub(super) async fn catch_up(&self, records: &StreamInfo) -> Result<Locked<S>, ClientError> {
        // The goal stays fixed. If it followed the appends, a node whose restore takes longer than
        // the interval between checkpoints would never reach it.
        let end_sequence = records.sequences.end;
        let mut records = records.clone();
        loop {
            let error = match Box::pin(self.try_catch_up(&records, end_sequence)).await {
                Err(error @ ClientError::Stream(_)) => error,
                result => return result,
            };
            // A newer checkpoint may have replaced the records or the checkpoint that were read.
            let current = self.describe().await?;
            if current.sequences.start == records.sequences.start {
                return Err(error);
            }
            records = current;
        }
    }

    /// One attempt of `catch_up`. Restores a checkpoint if the next record was trimmed, and then
    /// applies the records before `end_sequence`.
    async fn try_catch_up(
        &self,
        records: &StreamInfo,
        end_sequence: u64,
    ) -> Result<Locked<S>, ClientError> {
        let mut applied = Arc::clone(&self.applied).lock_owned().await;
        self.check_history(&mut applied, records).await?;
        check_health(&self.health)?;

        if applied.next_sequence < records.sequences.start.min(end_sequence) {
            let checkpoint = Checkpoints::of(&self.streams, records).read().await?;
            let restoring = spawn_blocking(move || {
                applied.restore(&checkpoint);
                applied
            });
            applied = restoring.await.map_err(|_| shutting_down())?;
            check_health(&self.health)?;
        }

        let mut cursor = ReadCursor::at(applied.next_sequence);
        cursor.end_before(end_sequence);
        while applied.next_sequence < end_sequence {
            let read =
                self.streams.read_records(records, &mut cursor, applied, |locked, record| {
                    locked.apply(record)
                });
            let (locked, progress) = read.await?;
            check_health(&self.health)?;
            if progress.last_lsn.is_none() {
                return Err(not_readable_yet(records));
            }
            applied = locked;
        }
        Ok(applied)
    }

    /// Fails the state if a restore, a rollback or a forced promotion has removed applied records,
    /// whose offsets new records may have now. Then advances the position that the next check uses
    /// to the end in `records`.
    async fn check_history(
        &self,
        applied: &mut Applied<S>,
        records: &StreamInfo,
    ) -> Result<(), ClientError> {
        let log = self.streams.log(records.log)?;
        if let Some(lsn) = log.divergence(applied.position).await? {
            self.health.fail(format!(
                "a restore, a rollback or a forced promotion has removed the records from LSN \
                 {lsn} on. Restart the program"
            ));
        }
        let next_lsn = records.last_lsn.next();
        if next_lsn > applied.position.next_lsn {
            applied.position = self.streams.position_before(records.log, next_lsn);
        }
        Ok(())
    }

    /// Saves the state as it is now. It is locked only until it is copied.
    pub(super) async fn save(&self) -> Result<Checkpoint, ClientError> {
        let applied = Arc::clone(&self.applied).lock_owned().await;
        spawn_blocking(move || applied.save()).await.map_err(|_| shutting_down())?
    }
}
