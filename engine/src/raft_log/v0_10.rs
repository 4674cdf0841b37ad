//! `RaftLogStorage` of openraft 0.10.
//!
//! Invariants
//!  RAFT-0-10-1. A restart returns the vote as it was saved. openraft 0.10.2 itself makes a
//!     restarted leader start an election, and a restarted follower respects the lease of the
//!     leader only if the vote is committed.
//!     Test: `a_restart_keeps_the_vote` in tests/raft_log/v0_10/mod.rs.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;

use openraft_0_10::entry::RaftEntry;
use openraft_0_10::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft_0_10::type_config::TypeConfigExt;
use openraft_0_10::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use openraft_0_10::{OptionalSend, RaftTypeConfig};

use super::codec::Codec;
use super::log::{RaftLog, Typed, wait_until_durable};

fn typed<C: RaftTypeConfig, K: Codec>(
    log: &RaftLog<C, K>,
) -> Typed<'_, VoteOf<C>, LogIdOf<C>, EntryOf<C>, K> {
    log.typed()
}

impl<C: RaftTypeConfig, K: Codec> RaftLogReader<C> for RaftLog<C, K> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<EntryOf<C>>> {
        typed(self).entries(range, |entry| entry.index()).await.map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<C>>> {
        // Unlike for openraft 0.9, the vote is returned unchanged (RAFT-0-10-1).
        Ok(typed(self).state().map_err(io::Error::other)?.vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<EntryOf<C>>> {
        typed(self).first_entries(start..end).await.map_err(io::Error::other)
    }
}

impl<C: RaftTypeConfig, K: Codec> RaftLogStorage<C> for RaftLog<C, K> {
    type LogReader = RaftLog<C, K>;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let purged = typed(self).state().map_err(io::Error::other)?.purged;
        let last = typed(self).last().await.map_err(io::Error::other)?;
        let last = last.map(|entry| entry.log_id()).or_else(|| purged.clone());
        Ok(LogState { last_log_id: last, last_purged_log_id: purged })
    }

    async fn get_log_reader(&mut self) -> RaftLog<C, K> {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> io::Result<()> {
        typed(self).save_vote(vote.clone()).await.map_err(io::Error::other)
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        typed(self).save_committed(committed).map_err(io::Error::other)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        Ok(typed(self).state().map_err(io::Error::other)?.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<C>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(|entry| (entry.index(), entry));
        match typed(self).append(entries).await.map_err(io::Error::other)? {
            None => callback.io_completed(Ok(())),
            // Detach the task: it ends by itself when the write completes.
            Some(ticket) => drop(C::spawn(async move {
                callback.io_completed(wait_until_durable(ticket).await);
            })),
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> io::Result<()> {
        // `truncate` expects the first index to remove.
        let index = last.map_or(0, |id| id.index + 1);
        typed(self).truncate(index).await.map_err(io::Error::other)
    }

    async fn purge(&mut self, log_id: LogIdOf<C>) -> io::Result<()> {
        typed(self).purge(log_id.index, log_id).await.map_err(io::Error::other)
    }
}
