//! `RaftLogStorage` of openraft 0.9.
//!
//! Invariants
//!  RAFT-0-9-1. A leader that restarts does not continue to lead in the same term, although
//!     openraft 0.9 would let it. It may not know the last committed entry, and would serve reads
//!     without that entry.
//!     Test: `a_leader_that_restarts_starts_an_election` in tests/raft_log/v0_9/mod.rs.

use std::fmt::Debug;
use std::ops::RangeBounds;

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{
    AnyError, AsyncRuntime, OptionalSend, RaftLogId, RaftLogReader, RaftTypeConfig, StorageIOError,
};

use super::codec::Codec;
use super::error::RaftLogError;
use super::log::{RaftLog, Typed, wait_until_durable};

type Entry<C> = <C as RaftTypeConfig>::Entry;
type LogId<C> = openraft::LogId<<C as RaftTypeConfig>::NodeId>;
type Vote<C> = openraft::Vote<<C as RaftTypeConfig>::NodeId>;
type StorageError<C> = openraft::StorageError<<C as RaftTypeConfig>::NodeId>;

fn typed<C: RaftTypeConfig, K: Codec>(
    log: &RaftLog<C, K>,
) -> Typed<'_, Vote<C>, LogId<C>, Entry<C>, K> {
    log.typed()
}

fn write_error<C: RaftTypeConfig>(error: RaftLogError) -> StorageError<C> {
    StorageIOError::write_logs(AnyError::new(&error)).into()
}

fn read_error<C: RaftTypeConfig>(error: RaftLogError) -> StorageError<C> {
    StorageIOError::read_logs(AnyError::new(&error)).into()
}

impl<C: RaftTypeConfig, K: Codec> RaftLogReader<C> for RaftLog<C, K> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<C>>, StorageError<C>> {
        typed(self).entries(range, |entry| entry.get_log_id().index).await.map_err(read_error::<C>)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry<C>>, StorageError<C>> {
        typed(self).first_entries(start..end).await.map_err(read_error::<C>)
    }
}

impl<C: RaftTypeConfig, K: Codec> RaftLogStorage<C> for RaftLog<C, K> {
    type LogReader = RaftLog<C, K>;

    async fn get_log_state(&mut self) -> Result<LogState<C>, StorageError<C>> {
        let purged = typed(self).state().map_err(read_error::<C>)?.purged;
        let last = typed(self).last().await.map_err(read_error::<C>)?;
        let last = last.map(|entry| entry.get_log_id().clone()).or_else(|| purged.clone());
        Ok(LogState { last_log_id: last, last_purged_log_id: purged })
    }

    async fn get_log_reader(&mut self) -> RaftLog<C, K> {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<C>) -> Result<(), StorageError<C>> {
        let saved = typed(self).save_vote(vote.clone()).await;
        saved.map_err(|error| StorageIOError::write_vote(AnyError::new(&error)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<C>>, StorageError<C>> {
        let log = typed(self);
        let mut state =
            log.state().map_err(|error| StorageIOError::read_vote(AnyError::new(&error)))?;
        if let Some(vote) = &mut state.vote
            && !log.has_new_vote()
        {
            // The vote is from before the restart. Reporting it as not committed makes a former
            // leader start an election (RAFT-0-9-1).
            vote.committed = false;
        }
        Ok(state.vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId<C>>) -> Result<(), StorageError<C>> {
        typed(self).save_committed(committed).map_err(write_error::<C>)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<C>>, StorageError<C>> {
        Ok(typed(self).state().map_err(read_error::<C>)?.committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<C>,
    ) -> Result<(), StorageError<C>>
    where
        I: IntoIterator<Item = Entry<C>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(|entry| (entry.get_log_id().index, entry));
        match typed(self).append(entries).await.map_err(write_error::<C>)? {
            None => callback.log_io_completed(Ok(())),
            // Detach the task: it ends by itself when the write completes.
            Some(ticket) => drop(C::AsyncRuntime::spawn(async move {
                callback.log_io_completed(wait_until_durable(ticket).await);
            })),
        }
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<C>) -> Result<(), StorageError<C>> {
        typed(self).truncate(log_id.index).await.map_err(write_error::<C>)
    }

    async fn purge(&mut self, log_id: LogId<C>) -> Result<(), StorageError<C>> {
        typed(self).purge(log_id.index, log_id).await.map_err(write_error::<C>)
    }
}
