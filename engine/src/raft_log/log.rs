//! The log of a Raft node, for all versions of openraft: opens it, and stores typed values in its
//! [`Journal`].
//!
//! `v0_9` and `v0_10` implement the traits of openraft on top of this module. The two versions
//! differ in their types, and in how a vote is reported after a restart.
//!
//! Entries that are not in memory are read by a worker thread of the log. `save_committed` and
//! `purge` are written with the next record, so a restart may return older values.
//!
//! The application chooses how values are encoded. A log must be read with the codec that wrote it.

use std::fmt::Debug;
use std::io;
use std::marker::PhantomData;
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::codec::{Codec, Json};
use super::error::RaftLogError;
use super::journal::{EncodedEntry, Journal};
use crate::disk::Disk;
use crate::{Config, Log, RecoveryReport, Ticket};

/// The state that is stored besides the entries: a vote and log ids.
#[derive(Serialize, Deserialize)]
pub(super) struct State<V, I> {
    pub(super) vote: Option<V>,
    pub(super) committed: Option<I>,
    pub(super) purged: Option<I>,
}

/// The log of a Raft node in its own directory: entries, vote, and the committed and the purged log
/// id. The [`raft_log`](super) module has an example and the guarantees.
///
/// `C` is the application's type configuration, of openraft 0.9 or 0.10.
///
/// Clones share the log: openraft uses one, and others may read. After a write error, drop all
/// clones and open the log again.
pub struct RaftLog<C, K: Codec = Json> {
    shared: Arc<Shared>,
    types: PhantomData<fn() -> (C, K)>,
}

struct Shared {
    journal: Journal,
    /// Whether a vote was saved since the log was opened.
    has_new_vote: AtomicBool,
}

impl<C, K: Codec> Clone for RaftLog<C, K> {
    fn clone(&self) -> RaftLog<C, K> {
        RaftLog { shared: Arc::clone(&self.shared), types: PhantomData }
    }
}

impl<C, K: Codec> Debug for RaftLog<C, K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftLog").finish_non_exhaustive()
    }
}

impl<C, K: Codec> RaftLog<C, K> {
    /// Opens or creates the log in a directory. Leave retention and checkpoints in the [`Config`]
    /// at their defaults, because openraft decides which entries to remove.
    ///
    /// # Errors
    /// See [`RaftLogError`]. A directory with another kind of log is not changed. Values are
    /// decoded when openraft reads them, so a wrong codec is detected only then.
    pub fn open(
        directory: impl AsRef<Path>,
        config: Config,
    ) -> Result<(RaftLog<C, K>, RecoveryReport), RaftLogError> {
        let (log, report) = Log::open(directory, config.clone())?;
        Ok((RaftLog::new(log, &config)?, report))
    }

    /// Opens the log on any disk, without background threads, like [`Log::open_on`]. For simulated
    /// disks.
    ///
    /// # Errors
    /// As for [`RaftLog::open`].
    pub fn open_on(
        disk: Arc<dyn Disk>,
        config: Config,
    ) -> Result<(RaftLog<C, K>, RecoveryReport), RaftLogError> {
        let (log, report) = Log::open_on(disk, config.clone())?;
        Ok((RaftLog::new(log, &config)?, report))
    }

    /// Opens the log on any disk, with the threads that [`RaftLog::open`] has.
    ///
    /// # Errors
    /// As for [`RaftLog::open`].
    pub fn open_with_threads_on(
        disk: Arc<dyn Disk>,
        config: Config,
    ) -> Result<(RaftLog<C, K>, RecoveryReport), RaftLogError> {
        let (log, report) = Log::open_with_threads_on(disk, config.clone())?;
        Ok((RaftLog::new(log, &config)?, report))
    }

    fn new(log: Log, config: &Config) -> Result<RaftLog<C, K>, RaftLogError> {
        let journal = Journal::new(log, config)?;
        let shared = Shared { journal, has_new_vote: AtomicBool::new(false) };
        Ok(RaftLog { shared: Arc::new(shared), types: PhantomData })
    }

    /// A view of the log that uses the vote, log id and entry types of one openraft version.
    pub(super) fn typed<V, I, E>(&self) -> Typed<'_, V, I, E, K> {
        Typed { shared: &self.shared, types: PhantomData }
    }
}

/// # For servers
///
/// These methods may change in any release.
impl<C, K: Codec> RaftLog<C, K> {
    /// On a full disk, lets this log take the space of its segments from the reserves of the
    /// replicas on its file system. Without votes, they could elect no leader to free the disk.
    pub fn share_reserves(&self) {
        self.shared.journal.hold_votes();
    }
}

/// Stores votes `V`, log ids `I` and entries `E`, encoded by `K`.
pub(super) struct Typed<'a, V, I, E, K> {
    shared: &'a Shared,
    types: PhantomData<(V, I, E, K)>,
}

impl<V, I, E, K> Typed<'_, V, I, E, K>
where
    V: Serialize + DeserializeOwned,
    I: Serialize + DeserializeOwned,
    E: Serialize + DeserializeOwned,
    K: Codec,
{
    pub(super) fn state(&self) -> Result<State<V, I>, RaftLogError> {
        let bytes = self.shared.journal.state();
        if bytes.is_empty() {
            return Ok(State { vote: None, committed: None, purged: None });
        }
        Ok(K::decode(&bytes)?)
    }

    /// Whether a vote was saved since the log was opened.
    #[cfg(feature = "openraft")]
    pub(super) fn has_new_vote(&self) -> bool {
        self.shared.has_new_vote.load(Ordering::Acquire)
    }

    /// Saves a vote. It is durable when this returns.
    pub(super) async fn save_vote(&self, vote: V) -> Result<(), RaftLogError> {
        let state = K::encode(&State { vote: Some(vote), ..self.state()? })?;
        let ticket = self.shared.journal.write_state(state).await?;
        self.shared.has_new_vote.store(true, Ordering::Release);
        ticket.await?;
        Ok(())
    }

    pub(super) fn save_committed(&self, committed: Option<I>) -> Result<(), RaftLogError> {
        let state = State { committed, ..self.state()? };
        self.shared.journal.set_state(K::encode(&state)?);
        Ok(())
    }

    /// Appends entries with their indexes. They are durable when [`wait_until_durable`] returns.
    pub(super) async fn append(
        &self,
        entries: impl Iterator<Item = (u64, E)>,
    ) -> Result<Option<Ticket>, RaftLogError> {
        let mut encoded = Vec::new();
        for (index, entry) in entries {
            let bytes = K::encode(&entry)?;
            if K::READS_BACK {
                // Reject the entry now if it does not round-trip. Once stored, it would keep the
                // node from restarting.
                K::decode::<E>(&bytes)?;
            }
            encoded.push(EncodedEntry { index, bytes });
        }
        self.shared.journal.append(encoded).await
    }

    /// Removes the entries from `index` on. That is durable when this returns.
    pub(super) async fn truncate(&self, index: u64) -> Result<(), RaftLogError> {
        let ticket = self.shared.journal.truncate(index).await?;
        ticket.await?;
        Ok(())
    }

    /// Removes the entries up to and including `index`, which is the index of the log id `id`.
    pub(super) async fn purge(&self, index: u64, id: I) -> Result<(), RaftLogError> {
        let state = K::encode(&State { purged: Some(id), ..self.state()? })?;
        // The journal expects the first index to keep.
        self.shared.journal.purge(state, index + 1).await
    }

    pub(super) async fn last(&self) -> Result<Option<E>, RaftLogError> {
        match self.shared.journal.last().await? {
            Some(bytes) => Ok(Some(K::decode(&bytes)?)),
            None => Ok(None),
        }
    }

    /// Reads a size-limited prefix of a range, which has at least one entry if the range has any.
    pub(super) async fn first_entries(&self, range: Range<u64>) -> Result<Vec<E>, RaftLogError> {
        let entries = self.shared.journal.read(range).await?;
        Ok(entries.iter().map(|bytes| K::decode(bytes)).collect::<io::Result<_>>()?)
    }

    /// Reads all entries of a range.
    pub(super) async fn entries(
        &self,
        range: impl RangeBounds<u64>,
        index_of: impl Fn(&E) -> u64,
    ) -> Result<Vec<E>, RaftLogError> {
        let mut next = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let mut entries = Vec::new();
        while next < end {
            let chunk = self.first_entries(next..end).await?;
            let Some(last) = chunk.last() else { break };
            next = index_of(last) + 1;
            entries.extend(chunk);
        }
        Ok(entries)
    }
}

/// Waits until appended entries are durable.
pub(super) async fn wait_until_durable(ticket: Ticket) -> io::Result<()> {
    ticket.await.map_err(io::Error::other)?;
    Ok(())
}
