//! Reads single streams from the backup of a log, without building that log.
//!
//! A *replay* follows the table of streams through the objects, and finds each generation of the
//! wanted streams: a name gets a new one when it is deleted and created again. An *extraction* then
//! reads the records of the chosen ones. Both continue after damage, and report it: the caller
//! decides whether it matters.
//!
//! Tests: cli/tests/backup/single_streams.rs.
//!
//! Bounds: those of `walk` and of [`StreamHistory`]. Nothing is written.

mod absent;
pub(super) mod period;
pub(super) mod salvage;
mod search;
mod walk;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use cairnlog_engine::streams::server::{
    AbsentRecords, Extraction, Generation, StreamHistory, UnseenCause,
};
use cairnlog_engine::streams::{StreamError, StreamRecord};
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_format::batch::BatchHeader;

use self::walk::{Piece, Visited, Walk};
use super::elements::ElementCursor;
use super::fetch::{is_manifest_damaged, read_checkpoint};
use super::index::Index;
use super::lacking::is_cut_at_checkpoint;
use super::logs::{LogStore, logs_in};
use super::manifest::{Checkpoint, Manifest, Object, Span};
use super::omitted::{Listing, load_listing};
use super::outline::Outline;
use super::restore::select::check_time;
use super::source::Source;
use super::store::Store;
use super::{BackupError, Progress, RestoreError, Target};

/// The size of one read from a server.
const SOURCE_READ_BYTES: usize = 4 << 20;
/// A replay names this many damaged ranges. The last one covers all further ones.
const DAMAGED_RANGES_MAX: usize = 1024;

/// The backup of one log.
pub struct LogBackup<'a> {
    /// The number of the log.
    pub log: u32,
    /// Whether the manifest is corrupt, and was rebuilt or replaced by an older copy.
    pub is_manifest_salvaged: bool,
    /// The records in intact objects that an outdated manifest omits. They are read too.
    pub omitted_lsns: Option<LsnRange>,
    /// The store's error, if it refuses the listing that reveals an outdated manifest.
    pub refused_listing: Option<String>,
    outline: Outline,
    store: LogStore<&'a dyn Store>,
}

/// The result of a replay.
pub struct Replayed {
    /// The streams at the target, and the ended generations.
    pub history: StreamHistory,
    /// The damaged records on the way, each range with a description of its object.
    pub damaged: Vec<(LsnRange, String)>,
    /// Whether the replay has seen every record since the first one of the log.
    pub is_whole: bool,
}

impl<'a> LogBackup<'a> {
    /// The logs of a backup, log 1 first.
    ///
    /// # Errors
    /// A manifest cannot be read.
    pub fn all(store: &'a dyn Store, salvages: bool) -> Result<Vec<LogBackup<'a>>, BackupError> {
        let mut backups = Vec::new();
        for (log, store) in logs_in(store)? {
            let Listing { outline, omitted, refusal } = load_listing(&store, salvages)?;
            backups.push(LogBackup {
                log,
                outline,
                is_manifest_salvaged: salvages && is_manifest_damaged(&store)?,
                omitted_lsns: omitted.filter(|omitted| omitted.is_outdated).map(|one| one.lsns),
                refused_listing: refusal.as_ref().map(ToString::to_string),
                store,
            });
        }
        Ok(backups)
    }

    /// Its manifest, without most of the old objects.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.outline.sparse
    }

    /// The LSN after the newest record.
    #[must_use]
    pub fn end_lsn(&self) -> Lsn {
        self.outline.sparse.end_place().map_or(Lsn::FIRST, |end| end.lsn)
    }

    /// The latest time that can be a target. It includes the newest record.
    #[must_use]
    pub fn end_ms(&self) -> u64 {
        let newest = self.objects().next_back();
        newest
            .map_or(0, |object| object.last_ms.saturating_add(1))
            .max(self.outline.sparse.complete_ms)
    }

    /// Checks that a time can be mapped to a position.
    ///
    /// # Errors
    /// Records that were dated ahead may have arrived before that time, or the store fails.
    pub fn check_time(&self, time_ms: u64) -> Result<(), RestoreError> {
        check_time(&self.store, self.log, &self.outline, time_ms)
    }

    /// Whether a prune may have removed live records: see [`is_cut_at_checkpoint`].
    ///
    /// # Errors
    /// A page of the manifest cannot be read.
    pub fn is_cut_at_checkpoint(&self) -> Result<bool, BackupError> {
        is_cut_at_checkpoint(&self.store, &self.outline, Lsn::FIRST)
    }

    /// The uncompressed size of the objects.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.outline.estimate_bytes(|_, _| true)
    }

    /// The objects whose entries are in memory. Most old ones are left out.
    fn objects(&self) -> impl DoubleEndedIterator<Item = &Object> {
        self.outline.sparse.spans.iter().flat_map(|span| &span.objects)
    }

    fn checkpoints(&self) -> impl DoubleEndedIterator<Item = &Checkpoint> {
        self.outline.sparse.spans.iter().flat_map(|span| &span.checkpoints)
    }

    /// The end of the last object before the one with this time; 0 if there is none.
    fn end_lsn_before(&self, time_ms: u64) -> Result<Lsn, BackupError> {
        let mut starts = self.manifest().spans.iter().map(Span::start_place);
        if let Some(object) = self.outline.object_at(&self.store, time_ms)?
            && starts.all(|start| start != object.start)
        {
            return Ok(object.start.lsn);
        }
        // The outline has both ends of each span.
        let earlier = self.objects().take_while(|object| object.last_ms < time_ms);
        Ok(earlier.last().map_or(Lsn::NONE, |object| object.end.lsn))
    }

    /// Returns the history in the newest intact checkpoint before the target, or else an empty one.
    /// A replay from a checkpoint is short, but does not see earlier deletions.
    ///
    /// # Errors
    /// The store fails.
    pub fn history_near(
        &self,
        target: Target,
        is_watched: impl Fn(&str) -> bool + Clone + Send + 'static,
    ) -> Result<StreamHistory, RestoreError> {
        let lsn_max = match target {
            Target::End => self.end_lsn(),
            Target::Lsn(lsn) => lsn,
            Target::Time(time_ms) => self.end_lsn_before(time_ms)?,
        };
        for checkpoint in self.checkpoints().rev().filter(|one| one.lsn <= lsn_max.get()) {
            let mut history = StreamHistory::new(is_watched.clone());
            // A table may be ahead of its checkpoint.
            if load(&self.store, checkpoint, &mut history)? && history.end_lsn() <= lsn_max {
                return Ok(history);
            }
        }
        Ok(StreamHistory::new(is_watched))
    }

    /// Continues a history up to the target, or to the end of the backup if that comes first.
    ///
    /// # Errors
    /// The store fails, or the log was written by a newer version.
    pub fn replay(
        &self,
        history: StreamHistory,
        target: Target,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Replayed, RestoreError> {
        let start_lsn = history.end_lsn();
        let replayed = Replayed { history, damaged: Vec::new(), is_whole: start_lsn == Lsn::FIRST };
        // The batch before the start has the time of the table.
        let first_lsn = Lsn::new(start_lsn.get().saturating_sub(1)).max(Lsn::FIRST);
        self.continue_replay(replayed, first_lsn, target, progress)
    }

    /// Continues a replay with the batches from `first_lsn` on.
    fn continue_replay(
        &self,
        replayed: Replayed,
        first_lsn: Lsn,
        target: Target,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Replayed, RestoreError> {
        let start_lsn = replayed.history.end_lsn();
        let mut replay = Replay {
            store: &self.store,
            checkpoints: self.checkpoints().rev().filter(|one| one.lsn > start_lsn.get()).collect(),
            end_lsn: self.end_lsn(),
            end_ms: u64::MAX,
            replayed,
        };
        let mut walk_end_lsn = self.end_lsn();
        match target {
            Target::End => {}
            Target::Lsn(lsn) => {
                replay.end_lsn = replay.end_lsn.min(lsn);
                walk_end_lsn = replay.end_lsn;
            }
            Target::Time(time_ms) => {
                replay.end_ms = time_ms;
                let last = self.outline.object_at(&self.store, time_ms)?;
                walk_end_lsn = last.map_or(walk_end_lsn, |object| object.end.lsn);
            }
        }
        self.walk(first_lsn..walk_end_lsn, &mut |piece| replay.visit(piece), progress)?;
        if replay.end_ms >= self.end_ms() {
            replay.load_checkpoints_up_to(replay.end_lsn)?;
        }
        Ok(replay.replayed)
    }

    /// Continues a history that has reached the end of the backup with the committed records of the
    /// log itself. Returns false if the log does not have all of them.
    ///
    /// # Errors
    /// The source fails.
    pub fn replay_beyond(
        &self,
        history: &mut StreamHistory,
        source: &mut dyn Source,
        progress: &mut dyn FnMut(Lsn, Lsn),
    ) -> Result<bool, RestoreError> {
        let commit_lsn = source.state().map_err(BackupError::from)?.commit_lsn;
        let Some(mut position) = self.outline.sparse.end_place() else { return Ok(false) };
        // A log that ends before the backup has another history.
        if commit_lsn < position.lsn {
            return Ok(false);
        }
        while position.lsn < commit_lsn {
            let read = source.read(position, SOURCE_READ_BYTES).map_err(BackupError::from)?;
            let Some(bytes) = read.filter(|bytes| !bytes.is_empty()) else { return Ok(false) };
            let mut cursor = ElementCursor::new(&bytes, position);
            while let Some(element) = cursor.next().map_err(BackupError::from)? {
                position = element.end;
                let Some(header) = &element.batch else { continue };
                let batch = &bytes[element.range];
                if header.lost.is_some() || !header.body_is_whole(batch) {
                    return Ok(false);
                }
                history.add(header, batch, commit_lsn).map_err(unreadable)?;
            }
            progress(position.lsn.min(commit_lsn), commit_lsn);
        }
        Ok(true)
    }

    /// Passes the records of these generations to `take` in the order of the log, each with the
    /// index of its generation. Returns the records that the backup lacks, for each generation.
    /// Skips the objects in which the index shows none of their records.
    ///
    /// # Errors
    /// As for [`LogBackup::replay`], or `take` fails.
    pub fn extract(
        &self,
        generations: &[&Generation],
        take: &mut dyn FnMut(usize, &StreamRecord) -> Result<(), RestoreError>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Vec<Vec<AbsentRecords>>, RestoreError> {
        let mut extraction = Extraction::new(generations);
        let Some(mut lsns) = extraction.lsns() else { return Ok(extraction.finish()) };
        let end_lsn = generations.iter().map(|one| one.end_lsn).min().unwrap_or(lsns.end);
        if let Some((first_lsn, cause)) = self.start_of_log_at(end_lsn) {
            extraction.skip(first_lsn, cause);
            lsns.start = lsns.start.max(first_lsn);
        }
        let stream_ids: BTreeSet<Lsn> = extraction.stream_ids().collect();
        let visit = &mut |piece: Piece<'_>| {
            match piece {
                Piece::Batch { header, bytes } => {
                    for (index, record) in extraction.add(header, bytes).map_err(unreadable)? {
                        take(index, &record)?;
                    }
                }
                Piece::Absent { lsns, cause } => extraction.skip(lsns.end, cause),
                Piece::Damaged { lsns, .. } => extraction.skip(lsns.end, UnseenCause::Damaged),
            }
            Ok(ControlFlow::Continue(()))
        };
        self.walk_streams(&stream_ids, end_lsn, lsns, visit, progress)?;
        Ok(extraction.finish())
    }

    /// Skips the objects in which the index shows no records of these streams. `end_lsn` is the end
    /// of the table that tells which of their records are alive.
    fn walk_streams(
        &self,
        stream_ids: &BTreeSet<Lsn>,
        end_lsn: Lsn,
        lsns: LsnRange,
        visit: &mut dyn FnMut(Piece<'_>) -> Visited,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), RestoreError> {
        let backup_index = Index::new(&self.store);
        // A loss, and compaction by a later checkpoint, explain why records are absent.
        let is_needless = |object: &Object| {
            object.horizon_lsn() <= end_lsn
                && backup_index.get(object).is_some_and(|contents| {
                    !contents.has_lost_range()
                        && contents.stream_ids().all(|id| !stream_ids.contains(&id))
                })
        };
        Walk { store: &self.store, lsns, visit, progress }.run_without(&self.outline, &is_needless)
    }

    fn walk(
        &self,
        lsns: LsnRange,
        visit: &mut dyn FnMut(Piece<'_>) -> Visited,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), RestoreError> {
        Walk { store: &self.store, lsns, visit, progress }.run(&self.outline)
    }

    /// Where a log begins that is restored up to `end_lsn`, and why it has no earlier records.
    fn start_of_log_at(&self, end_lsn: Lsn) -> Option<(Lsn, UnseenCause)> {
        self.outline.sparse.spans.iter().enumerate().rev().find_map(|(index, span)| {
            let checkpoint = span.checkpoints.iter().rfind(|one| one.lsn <= end_lsn.get())?;
            let first_lsn = Lsn::new(checkpoint.first_lsn.min(checkpoint.lsn));
            let follows_gap = index > 0 && first_lsn <= span.start_place().lsn;
            Some((first_lsn, if follows_gap { UnseenCause::Gap } else { UnseenCause::Dropped }))
        })
    }
}

/// A replay in progress.
struct Replay<'a> {
    store: &'a dyn Store,
    /// The checkpoints that are still ahead, the next one last.
    checkpoints: Vec<&'a Checkpoint>,
    /// The replay ends before this LSN, and before this time.
    end_lsn: Lsn,
    end_ms: u64,
    replayed: Replayed,
}

impl Replay<'_> {
    fn visit(&mut self, piece: Piece<'_>) -> Visited {
        let Replayed { history, damaged, is_whole } = &mut self.replayed;
        match piece {
            Piece::Batch { header, bytes } => return self.add(header, bytes),
            // The replay has reached the target time, so the absent records count as later than it.
            Piece::Absent { .. } if history.time_ms().saturating_add(1) >= self.end_ms => {
                return Ok(ControlFlow::Break(()));
            }
            Piece::Absent { lsns, cause } => history.skip(lsns, cause),
            Piece::Damaged { lsns, object, fault } => {
                history.skip(lsns.clone(), UnseenCause::Damaged);
                let is_full = damaged.len() >= DAMAGED_RANGES_MAX;
                match damaged.last_mut() {
                    Some((last, _)) if is_full => last.end = lsns.end,
                    _ => damaged.push((lsns, format!("the object {} is {fault}", object.name()))),
                }
            }
        }
        *is_whole = false;
        Ok(ControlFlow::Continue(()))
    }

    /// Applies a batch to the history, up to the end of the replay, and passes the checkpoints on
    /// the way. Stops the replay at the first batch after the target time.
    fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Visited {
        let follows_end = self.replayed.history.time_ms().saturating_add(1) >= self.end_ms;
        let is_late = header.time_ms >= self.end_ms && !header.is_lost_range();
        if is_late || (header.is_compacted() && follows_end) {
            return Ok(ControlFlow::Break(()));
        }
        if header.lost.is_none() && self.end_lsn < header.end_lsn() {
            // A part of an append could have records without their transaction, or a commit
            // without its offsets.
            self.end_lsn = StreamHistory::end_of_whole_appends(header, batch, self.end_lsn);
        }
        let end_lsn = header.end_lsn().min(self.end_lsn);
        if header.lost.is_some() {
            self.replayed.is_whole = false;
            self.replayed.history.add(header, batch, end_lsn).map_err(unreadable)?;
            if header.is_compacted() && header.last_time_ms() < self.end_ms {
                self.load_checkpoints_up_to(end_lsn)?;
            }
            return Ok(ControlFlow::Continue(()));
        }

        self.load_checkpoints_up_to(header.base_lsn)?;
        // A checkpoint may end inside a batch.
        while let Some(lsn) = self.checkpoints.last().map(|next| Lsn::new(next.lsn))
            && lsn <= end_lsn
        {
            self.replayed.history.add(header, batch, lsn).map_err(unreadable)?;
            self.load_checkpoints_up_to(lsn)?;
        }
        self.replayed.history.add(header, batch, end_lsn).map_err(unreadable)?;
        Ok(ControlFlow::Continue(()))
    }

    /// Moves past the checkpoints up to `lsn`. While the replayed table is not exact, because
    /// records were skipped, it loads them to correct the table.
    fn load_checkpoints_up_to(&mut self, lsn: Lsn) -> Result<(), RestoreError> {
        let history = &mut self.replayed.history;
        let lsn = lsn.min(history.end_lsn());
        while let Some(checkpoint) = self.checkpoints.pop_if(|next| next.lsn <= lsn.get()) {
            if !history.is_exact() {
                load(self.store, checkpoint, history)?;
            }
        }
        Ok(())
    }
}

/// Loads a checkpoint into `history`. Returns false if it is damaged. That is no error, because a
/// replay of the records leads to the same table.
fn load(
    store: &dyn Store,
    checkpoint: &Checkpoint,
    history: &mut StreamHistory,
) -> Result<bool, RestoreError> {
    let lsn = Lsn::new(checkpoint.lsn);
    match read_checkpoint(store, checkpoint, |content| history.load(content, lsn)) {
        Ok(()) => Ok(true),
        Err(BackupError::Damaged { .. }) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn unreadable(error: StreamError) -> RestoreError {
    RestoreError::Unavailable(format!("cannot read the streams in the backup: {error}"))
}
