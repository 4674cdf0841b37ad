//! The state that compaction and erasure share with the rest of an open log: whether they are on,
//! and what they wait for. `streams::compaction` does the work, and `horizon` keeps its checkpoint.
//!
//! Threads: any. Only the methods about free space ask the file system.

use super::shared::LogShared;
use crate::directory::superblock::SuperblockStore;
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::{Config, Log, Lsn};

/// The undo window of a log that removes dead records although `undo_seconds` is not set.
const UNDO_SECONDS_DEFAULT: u64 = 24 * 3600;
/// A disk is nearly full if its free space is below the size of the log divided by this number. A
/// round may have to replay the whole log before it frees anything, while appends go on.
const NEARLY_FULL_DIVISOR: u64 = 8;
/// It is also nearly full with room for fewer segments than this, unless the log is even smaller.
const NEARLY_FULL_SEGMENTS: u64 = 4;

/// What the replication of a log still needs, so that compaction has to wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionHolds {
    /// The first segment that the backup has not copied. A full disk and an erasure do not wait.
    pub backup_segment: Option<u64>,
    /// The first segment that a connected replica is still receiving. A full disk and an erasure do
    /// not wait.
    pub replica_segment: Option<u64>,
    /// The segments whose digests differ from those of another replica.
    pub disputed_segments: Vec<u64>,
}

/// The state that compaction shares with the rest of an open log.
#[derive(Debug)]
pub(crate) struct CompactionControl {
    /// Whether the streams of the log have turned compaction on.
    pub(crate) is_on: AtomicBool,
    /// See [`Log::use_default_undo_window`].
    uses_default_undo_window: AtomicBool,
    /// The greatest `end_lsn` of a committed erasure.
    pub(crate) erase_lsn: AtomicU64,
    /// Compaction has had its turn at the segments before this LSN.
    pub(crate) visited_lsn: AtomicU64,
    /// Mirrors the value in the superblock.
    erased_lsn: AtomicU64,
    /// `None` until the application has said what its replicas need.
    pub(crate) holds: Mutex<Option<CompactionHolds>>,
}

impl Log {
    /// Until the log is closed, an unset [`Config::undo_seconds`] stands for a day.
    #[doc(hidden)]
    pub fn use_default_undo_window(&self) {
        self.shared.compaction.uses_default_undo_window.store(true, Ordering::Release);
    }
}

impl CompactionControl {
    pub(super) fn new(store: &SuperblockStore, awaits_holds: bool) -> CompactionControl {
        CompactionControl {
            is_on: AtomicBool::new(false),
            uses_default_undo_window: AtomicBool::new(false),
            erase_lsn: AtomicU64::new(0),
            visited_lsn: AtomicU64::new(0),
            erased_lsn: AtomicU64::new(store.compaction().erased_lsn.get()),
            holds: Mutex::new((!awaits_holds).then(CompactionHolds::default)),
        }
    }

    /// Copies the erased LSN from the superblock.
    pub(super) fn refresh(&self, store: &SuperblockStore) {
        self.erased_lsn.store(store.compaction().erased_lsn.get(), Ordering::SeqCst);
    }

    /// No file of the directory has a record that was dead at this LSN.
    pub(crate) fn erased_lsn(&self) -> Lsn {
        Lsn::new(self.erased_lsn.load(Ordering::SeqCst))
    }

    pub(super) fn is_erasure_pending(&self) -> bool {
        self.erase_lsn.load(Ordering::SeqCst) > self.erased_lsn().get()
    }

    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// How long deletions can be undone. `None` if dead records are never removed.
    pub(crate) fn undo_seconds(&self, config: &Config) -> Option<u64> {
        // A program that pauses compaction may not know the undo window of the log's owner.
        let compacts = self.is_on() && config.compact != Some(false);
        let has_default = compacts || self.uses_default_undo_window.load(Ordering::Acquire);
        config.undo_seconds.or(has_default.then_some(UNDO_SECONDS_DEFAULT))
    }

    /// Whether sealed segments are replaced by shorter files, which can free a full disk.
    pub(crate) fn shrinks_segments(&self, config: &Config) -> bool {
        config.pack || self.is_on()
    }
}

impl LogShared {
    /// `u64::MAX` if the disk does not tell.
    pub(crate) fn free_disk_bytes(&self) -> u64 {
        self.disk.space().map_or(u64::MAX, |space| space.free_bytes)
    }

    /// Whether compaction is on, and has to begin now if appends are not to be refused.
    pub(crate) fn is_nearly_full(&self) -> bool {
        if !self.compaction.is_on() || self.config.compact == Some(false) {
            return false;
        }
        let log_bytes = self.reads.segment_file_bytes();
        let bytes_min = log_bytes.min(NEARLY_FULL_SEGMENTS * self.config.segment_bytes);
        self.free_disk_bytes() < bytes_min.max(log_bytes / NEARLY_FULL_DIVISOR)
    }
}
