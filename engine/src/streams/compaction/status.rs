//! What compaction reports to operators.

use std::collections::BTreeMap;
use std::fmt;

use crate::Lsn;

/// The state of compaction in one directory; see [`Config::compact`](crate::Config::compact).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionStatus {
    /// Whether compaction was turned on for the log.
    pub is_on: bool,
    /// Records before this LSN may have been removed, so the log cannot be rolled back to them. 0
    /// until the first compaction.
    pub horizon_lsn: Lsn,
    /// What was dead at this LSN is to be erased. 0 if no erasure was requested.
    pub erase_lsn: Lsn,
    /// What was dead at this LSN is erased in this directory.
    pub erased_lsn: Lsn,
    /// The number of segments that the current round has finished.
    pub segments_done: u64,
    /// The number of segments in the current round; 0 between two rounds.
    pub segments_total: u64,
    /// The number of segments that wait, in the current round or behind it.
    pub backlog_segments: u64,
    /// Whether that number has grown although compaction works, and has stayed so for a minute.
    pub falls_behind: bool,
    /// The number of segment files that were rewritten since the log was opened.
    pub segments_compacted: u64,
    /// The length of these new files.
    pub written_bytes: u64,
    /// How much shorter they are than the old ones.
    pub freed_bytes: u64,
    /// Since the log was opened, a round has judged all segments that end at or before this LSN, by
    /// a checkpoint that reaches it.
    pub compacted_lsn: Lsn,
    /// What keeps compaction from going on.
    pub waits_for: Option<CompactionWait>,
}

/// What keeps compaction from going on. `Display` describes it for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompactionWait {
    /// [`Config::compact`](crate::Config::compact) is false.
    Paused,
    /// No checkpoint is older than [`Config::undo_seconds`](crate::Config::undo_seconds).
    UndoWindow,
    /// An erasure, or a compaction on request, needs a new checkpoint.
    Checkpoint,
    /// An erasure needs the segment that is still appended to.
    ActiveSegment,
    /// This consumer of the whole log has not read a segment.
    Consumer(String),
    /// The backup has not copied a segment.
    Backup,
    /// Another replica is still receiving a segment.
    Replica,
    /// This replica has not reached the checkpoint that it received from another one.
    CatchUp,
    /// The segment with this number is damaged.
    Damage(u64),
    /// The segment with this number differs from that of another replica.
    Disputed(u64),
    /// A repair has discarded records, and no operator has accepted that loss.
    LostRecords,
    /// The checkpoint at this LSN is not what the records before it result in.
    TableDiffers(Lsn),
    /// The disk needs about this many more free bytes for the new file of a segment.
    Space(u64),
    /// An erasure has left dead records, because they are compressed together with live ones, and
    /// the batch would be too long without them. Trim the streams, and erase again.
    Trims {
        /// The `end_lsn` of that erasure.
        erase_lsn: Lsn,
        /// The names of up to 100 streams, each with the offset before which to trim it.
        trims: BTreeMap<String, u64>,
    },
    /// The last attempt has failed with this error.
    Failure(String),
}

impl CompactionWait {
    /// A stable name for programs, such as `undo_window`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            CompactionWait::Paused => "paused",
            CompactionWait::UndoWindow => "undo_window",
            CompactionWait::Checkpoint => "checkpoint",
            CompactionWait::ActiveSegment => "active_segment",
            CompactionWait::Consumer(_) => "consumer",
            CompactionWait::Backup => "backup",
            CompactionWait::Replica => "replica",
            CompactionWait::CatchUp => "catch_up",
            CompactionWait::Damage(_) => "damage",
            CompactionWait::Disputed(_) => "disputed",
            CompactionWait::LostRecords => "lost_records",
            CompactionWait::TableDiffers(_) => "table_differs",
            CompactionWait::Space(_) => "space",
            CompactionWait::Trims { .. } => "trims",
            CompactionWait::Failure(_) => "failure",
        }
    }
}

impl fmt::Display for CompactionWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CompactionWait::Paused => f.write_str("compaction is paused here by compact = false"),
            CompactionWait::UndoWindow => {
                f.write_str("no checkpoint is older than the undo window (undo_seconds) yet")
            }
            CompactionWait::Checkpoint => f.write_str("the next checkpoint is not written yet"),
            CompactionWait::ActiveSegment => {
                f.write_str("the newest segment with dead records is not sealed yet")
            }
            CompactionWait::Consumer(name) => write!(
                f,
                "consumer {name} has not read these records: commit a later offset for it, or \
                 remove it"
            ),
            CompactionWait::Backup => f.write_str("the backup has not copied these records yet"),
            CompactionWait::Replica => f.write_str("another node is still copying these records"),
            CompactionWait::CatchUp => f.write_str("this node is still catching up"),
            CompactionWait::Damage(segment) => {
                write!(f, "segment {segment} is corrupt, and has to be repaired first")
            }
            CompactionWait::Disputed(segment) => {
                write!(f, "segment {segment} differs between nodes, and has to be repaired first")
            }
            CompactionWait::LostRecords => {
                f.write_str("a repair has discarded records: run `cairnlog stream accept-loss`")
            }
            CompactionWait::TableDiffers(lsn) => write!(
                f,
                "the checkpoint at LSN {lsn} does not match the records before it: run `cairnlog \
                 repair`"
            ),
            CompactionWait::Space(bytes) => {
                write!(f, "the disk is full: free {bytes} more bytes to rewrite a segment")
            }
            CompactionWait::Trims { trims, .. } => {
                f.write_str("a compressed batch would be too long without its erased records: ")?;
                for (stream, offset) in trims {
                    write!(f, "trim {stream:?} before offset {offset}, ")?;
                }
                f.write_str("and erase again")
            }
            CompactionWait::Failure(error) => write!(f, "the last attempt failed: {error}"),
        }
    }
}

/// How far one directory has come with an erasure.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Erasure {
    /// The erasure concerns everything that was dead at this LSN.
    pub end_lsn: Lsn,
    /// The progress, and what the erasure waits for.
    pub status: CompactionStatus,
    /// The names of forks and replaced files that may have such records. The log does not use them,
    /// but a fork may be the only copy of records that were acknowledged by one node.
    pub copies: Vec<String>,
}

impl Erasure {
    /// Whether no file of the directory has any of the dead records.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.status.erased_lsn >= self.end_lsn && self.copies.is_empty()
    }
}
