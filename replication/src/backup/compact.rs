//! Compacts a backup: replaces old objects by objects that have only their living records.
//!
//! The oldest checkpoint that the backup keeps decides which records a [`Round`] removes. Its LSN
//! becomes the horizon of the new objects. `check` verifies that checkpoint, `history` decides
//! which objects a prune reads, `object` rewrites one of them, and `unlisted` deletes what no
//! manifest lists.
//!
//! Invariants, with their tests in tests/backup_compaction.rs
//!  COMPACT-1. A round verifies its checkpoint before it removes any record or earlier checkpoint:
//!      only a [`CheckedRound`] can run. Test: `a_wrong_checkpoint_removes_nothing`.
//!  COMPACT-2. A round adds an object to the manifest only while the object's horizon is the LSN of
//!      the oldest checkpoint. So a name with an earlier horizon is never listed again, and
//!      its object can be deleted.
//!      Test: `an_overtaken_prune_lists_no_deleted_object`.
//!  COMPACT-3. Only segments that end at or before the checkpoint are compacted, as in a log. A
//!      copier never changes the objects of such a segment. Asserted in [`replace_object`].
//!  COMPACT-4. A round first applies its [`Cut`], and then reads the objects that the manifest
//!      lists. Before the cut, a prune with an earlier checkpoint can still replace objects, and
//!      keep records that this round must remove.
//!      Test: `an_erasure_follows_a_prune_that_overtakes_it`.
//!  COMPACT-5. A new object has the range of the object that it replaces, so the manifest stays
//!      contiguous. Asserted in [`replace_object`].
//!  COMPACT-6. An object that is cold or damaged, or whose new form finds no space, holds up no
//!      other one. The round reports it, and so does each later one until it is compacted.
//!      Test: `an_unreadable_object_holds_up_no_other`.
//!
//! Bounds: the living records of one checkpoint, a second table of streams while that is checked,
//! the manifest, and a few copies of one object.
//! Crash: leaves a backup that has each object in its old or its new form. The next round repeats
//! the rest, and deletes what is not listed.

mod check;
mod history;
mod object;
mod unlisted;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cairnlog_engine::format::living::LivingRecords;
use cairnlog_engine::format::segment::SegmentHeader;
use cairnlog_engine::internals::LivingStreams;
use cairnlog_engine::{Config, Lsn};

use super::edit::{Edited, edit_manifest};
use super::fetch::{if_usable, read_checkpoint, read_intact, read_manifest};
use super::manifest::{Checkpoint, FORMAT_COMPACTED, Manifest, ManifestError, Object, Span};
use super::plan::Cut;
use super::room::Room;
use super::store::Store;
use super::{BackupError, Progress};
use history::LastRound;
pub(super) use object::{Filter, summarize};
use object::{Gain, Rewritten};
pub(super) use unlisted::delete_late_uploads;

/// New objects are listed this often. Each change of the manifest makes a running copier repeat its
/// last step. If space is short, each is listed at once.
const COMMIT_INTERVAL: Duration = Duration::from_secs(30);
/// The search for a readable segment header tries the oldest one, and this many of the newest.
const NEWEST_HEADERS_MAX: usize = 8;

/// Receives the progress of a round, and ends the round by returning an error.
pub(crate) type Observer<'a> = dyn FnMut(Progress) -> Result<(), BackupError> + 'a;

/// A planned round of compaction.
pub(super) struct Round<'a> {
    store: &'a Room<'a>,
    cut: &'a Cut,
    living: LivingRecords,
    gain: Gain,
    /// The newest segment that the round covers; 0 for none.
    last_segment: u64,
    /// The [`Object::range_name`] of each object to read.
    ranges: BTreeSet<String>,
    last_round: LastRound,
}

/// A round whose checkpoint has passed the check.
pub(super) struct CheckedRound<'a>(Round<'a>);

/// What a round has done.
pub(super) struct Compacted {
    /// The manifest after the round, and the objects that the cut has removed.
    pub(super) edited: Edited,
    pub(super) objects: u64,
    /// By how much the stored size of these objects has shrunk.
    pub(super) freed_bytes: u64,
    /// The number of objects that the round has left as they are (COMPACT-6), and the reason for
    /// the first one.
    pub(super) skipped_objects: u64,
    pub(super) obstacle: Option<BackupError>,
}

/// The state of a running round.
struct Work {
    compacted: Compacted,
    /// The new objects that are not listed yet, by the names of the old ones.
    pending: BTreeMap<String, Rewritten>,
    committed_at: Instant,
    skipped_segments: BTreeSet<u64>,
    progress: Progress,
}

/// An object whose new form has found no space.
struct Postponed {
    object: Object,
    error: BackupError,
}

impl Work {
    fn new(edited: Edited, total_bytes: u64) -> Work {
        let compacted =
            Compacted { edited, objects: 0, freed_bytes: 0, skipped_objects: 0, obstacle: None };
        Work {
            compacted,
            pending: BTreeMap::new(),
            committed_at: Instant::now(),
            skipped_segments: BTreeSet::new(),
            progress: Progress { done_bytes: 0, total_bytes },
        }
    }

    fn skip(&mut self, object: &Object, error: BackupError) {
        self.skipped_segments.insert(object.end.segment);
        self.compacted.skipped_objects += 1;
        self.compacted.obstacle.get_or_insert(error);
    }
}

impl CheckedRound<'_> {
    /// The horizon that the new objects get. `None` if the round reads no object.
    pub(super) fn horizon_lsn(&self) -> Option<Lsn> {
        self.0.has_objects().then(|| self.0.living.horizon_lsn())
    }

    /// Applies the cut, and compacts. `manifest` is the one before the cut.
    pub(super) fn run(
        self,
        manifest: &Manifest,
        observer: &mut Observer<'_>,
    ) -> Result<Compacted, BackupError> {
        let CheckedRound(round) = self;
        let mut uploaded = Vec::new();
        round.compact(manifest, &mut uploaded, observer).inspect_err(|_| {
            // The uploaded objects may hold records that a concurrent erasure has removed. If their
            // deletion fails, the next round deletes them.
            let _ = delete_late_uploads(round.store, uploaded);
        })
    }
}

impl<'a> Round<'a> {
    /// The round of a prune. `after_cut` is the manifest without what the prune deletes. `None` if
    /// the checkpoint does not allow compaction.
    pub(super) fn routine(
        store: &'a Room<'a>,
        after_cut: &Manifest,
        cut: &'a Cut,
    ) -> Result<Option<Round<'a>>, BackupError> {
        let checkpoint = &cut.checkpoint;
        let living = read_checkpoint(store, checkpoint, LivingStreams::read)?;
        let Some(living) = living.filter(|living| living.is_compaction_on) else { return Ok(None) };
        // After a restore, a consumer of the whole log must not miss a deletion.
        let end_lsn = Lsn::new(checkpoint.lsn).min(living.consumed_lsn);
        let last_round = LastRound::load(store)?;
        let span = span_of_oldest_checkpoint(after_cut, checkpoint)?;
        let last_segment = span.last_segment_before(end_lsn);
        let objects = span.objects_through(last_segment).iter();
        let due = objects.filter(|object| last_round.is_due(object, checkpoint));
        let ranges = due.map(Object::range_name).collect();
        let living = living.records;
        Ok(Some(Round { store, cut, living, gain: Gain::Third, last_segment, ranges, last_round }))
    }

    /// The round of an erasure: it removes every dead record up to the end of `last_segment`.
    pub(super) fn erasure(
        store: &'a Room<'a>,
        after_cut: &Manifest,
        cut: &'a Cut,
        living: LivingRecords,
        last_segment: u64,
    ) -> Result<Round<'a>, BackupError> {
        let last_round = LastRound::load(store)?;
        let span = span_of_oldest_checkpoint(after_cut, &cut.checkpoint)?;
        // The cut may remove all those segments, and an interrupted copy may have left later ones.
        let last_segment = last_segment.max(span.start_place().segment);
        // The horizon of an object proves nothing here: a server may have compacted the segment
        // while a copier was in the middle of the object.
        let ranges = span.objects_through(last_segment).iter().map(Object::range_name).collect();
        Ok(Round { store, cut, living, gain: Gain::Any, last_segment, ranges, last_round })
    }

    pub(super) fn has_objects(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Checks the checkpoint, and changes nothing. `manifest` is the one before the cut.
    pub(super) fn check(
        self,
        manifest: &Manifest,
        observer: &mut Observer<'_>,
    ) -> Result<CheckedRound<'a>, BackupError> {
        let checkpoint = &self.cut.checkpoint;
        let lsn = Lsn::new(checkpoint.lsn);
        if self.living.horizon_lsn() != lsn {
            return Err(BackupError::TableDiffers(lsn));
        }
        check::check_checkpoint(self.store, manifest, checkpoint, &self.last_round, observer)
            .map_err(|error| busy_if_replaced(self.store, manifest, error))?;
        Ok(CheckedRound(self))
    }

    /// The steps of [`CheckedRound::run`]. Adds the name of each new object to `uploaded`.
    fn compact(
        &self,
        manifest: &Manifest,
        uploaded: &mut Vec<String>,
        observer: &mut Observer<'_>,
    ) -> Result<Compacted, BackupError> {
        let Round { store, cut, .. } = *self;
        // The new format makes older programs refuse the backup before it has a compacted object.
        let edited =
            edit_manifest(store, FORMAT_COMPACTED, &|current| current.cut(cut), &mut |_| ())?;
        let block_bytes = read_block_bytes(store, &edited.manifest)
            .map_err(|error| busy_if_replaced(store, manifest, error))?;
        let filter = Filter { living: &self.living, block_bytes };
        let listed = edited.manifest.spans.iter().flat_map(|span| &span.objects);
        let mut objects: Vec<_> =
            listed.filter(|object| self.ranges.contains(&object.range_name())).cloned().collect();

        let mut work = Work::new(edited, objects.iter().map(|object| object.bytes).sum());
        while !objects.is_empty() {
            let count_before = work.compacted.objects;
            let postponed = self.rewrite_each(&objects, filter, &mut work, uploaded, observer)?;
            self.commit(&mut work)?;
            objects.clear();
            for Postponed { object, error } in postponed {
                if work.compacted.objects > count_before {
                    // The other objects have made room.
                    objects.push(object);
                } else {
                    work.skip(&object, error);
                }
            }
        }

        unlisted::delete_unlisted(store, filter, self.last_segment)?;
        let last_round = LastRound::new(&cut.checkpoint, self.last_segment, work.skipped_segments);
        match last_round.save(store) {
            // Without it, the next round only reads more. An error would keep a prune from the
            // other logs, which may have the space to free.
            Err(error) if error.is_full() => {}
            saved => saved?,
        }
        Ok(work.compacted)
    }

    /// Rewrites the objects, and returns those that have found no space.
    fn rewrite_each(
        &self,
        objects: &[Object],
        filter: Filter<'_>,
        work: &mut Work,
        uploaded: &mut Vec<String>,
        observer: &mut Observer<'_>,
    ) -> Result<Vec<Postponed>, BackupError> {
        let mut postponed = Vec::new();
        for old in objects {
            let mut done_bytes = old.bytes;
            match object::rewrite(self.store, old, filter, self.gain) {
                Ok(Some(new)) => {
                    uploaded.push(new.object.name());
                    work.pending.insert(old.name(), new);
                }
                Ok(None) => {}
                Err(BackupError::Store(error)) if error.is_full() => {
                    postponed.push(Postponed { object: old.clone(), error: error.into() });
                    done_bytes = 0;
                }
                Err(error)
                    if unreadable_name(&error).is_some_and(|at| at.ends_with(&old.name())) =>
                {
                    if is_replaced(self.store, &error)? {
                        return Err(BackupError::Busy);
                    }
                    work.skip(old, error);
                }
                Err(error) => return Err(error),
            }
            let pending_bytes = work.pending.values().map(|new| new.object.bytes).sum();
            if self.store.is_short(pending_bytes, work.compacted.freed_bytes)
                || work.committed_at.elapsed() > COMMIT_INTERVAL
            {
                self.commit(work)?;
            }
            work.progress.done_bytes += done_bytes;
            observer(work.progress)?;
        }
        Ok(postponed)
    }

    /// Replaces old objects by the pending ones in the manifest, and deletes the old objects.
    fn commit(&self, work: &mut Work) -> Result<(), BackupError> {
        let rewritten = std::mem::take(&mut work.pending);
        if rewritten.is_empty() {
            return Ok(());
        }
        let replace = |manifest: &mut Manifest| {
            span_of_oldest_checkpoint(manifest, &self.cut.checkpoint)?;
            for object in manifest.spans.iter_mut().flat_map(|span| &mut span.objects) {
                if let Some(new) = rewritten.get(&object.name()) {
                    replace_object(object, &new.object, self.last_segment)?;
                }
            }
            Ok(())
        };
        let edited = edit_manifest(self.store, FORMAT_COMPACTED, &replace, &mut |_| ())?;
        work.committed_at = Instant::now();
        let compacted = &mut work.compacted;
        compacted.edited.manifest = edited.manifest;
        compacted.objects += rewritten.len() as u64;
        compacted.freed_bytes += rewritten.values().map(|new| new.freed_bytes).sum::<u64>();
        Ok(())
    }
}

/// Lists `new` in the place of `listed`, whose name is that of the object from which it was made.
fn replace_object(listed: &mut Object, new: &Object, last_segment: u64) -> Result<(), BackupError> {
    assert!(new.end.segment <= last_segment, "COMPACT-3: the round does not cover the segment");
    assert_eq!(new.range_name(), listed.range_name(), "COMPACT-5: the range has changed");
    // A name has no LSNs, so a wrong manifest can have one name for two ranges of records.
    if new.start != listed.start || new.end != listed.end {
        return Err(ManifestError::Damaged("two different objects have the same name").into());
    }
    listed.clone_from(new);
    Ok(())
}

/// The name or the path of the object, if the error says that one is damaged or in cold storage.
pub(super) fn unreadable_name(error: &BackupError) -> Option<&str> {
    match error {
        BackupError::Damaged { name, .. } => Some(name),
        BackupError::Store(error) if error.is_cold_storage() => Some(&error.name),
        _ => None,
    }
}

/// Whether an object only seems damaged, because another process has replaced or removed it.
fn is_replaced(store: &dyn Store, error: &BackupError) -> Result<bool, BackupError> {
    let BackupError::Damaged { name, .. } = error else { return Ok(false) };
    Ok(if_usable(read_manifest(store))?.is_some_and(|current| !current.lists(name)))
}

/// The error to report for a failed read of an object that `manifest` lists.
fn busy_if_replaced(store: &dyn Store, manifest: &Manifest, error: BackupError) -> BackupError {
    if !unreadable_name(&error).is_some_and(|name| manifest.lists(name)) {
        return error;
    }
    match is_replaced(store, &error) {
        Ok(true) => BackupError::Busy,
        Ok(false) => error,
        Err(store_error) => store_error,
    }
}

/// The block size of the log, from a segment header in the backup.
fn read_block_bytes(store: &dyn Store, manifest: &Manifest) -> Result<u32, BackupError> {
    let objects = manifest.spans.iter().flat_map(|span| &span.objects);
    let mut with_header = objects.filter(|object| object.end.segment > object.start.segment);
    let oldest = with_header.next();
    let mut first_error = None;
    for object in oldest.into_iter().chain(with_header.rev().take(NEWEST_HEADERS_MAX)) {
        match read_intact(store, object.to_ref()) {
            Ok(content) => return Ok(SegmentHeader::decode(&content)?.block_bytes),
            Err(error) if unreadable_name(&error).is_some() => _ = first_error.get_or_insert(error),
            Err(error) => return Err(error),
        }
    }
    first_error.map_or(Ok(Config::default().block_bytes), Err)
}

/// The first span with a checkpoint. Fails if another prune has deleted `checkpoint` (COMPACT-2).
fn span_of_oldest_checkpoint<'a>(
    manifest: &'a Manifest,
    checkpoint: &Checkpoint,
) -> Result<&'a Span, BackupError> {
    let span = manifest.spans.iter().find(|span| !span.checkpoints.is_empty());
    span.filter(|span| span.checkpoints[0].lsn == checkpoint.lsn).ok_or(BackupError::Busy)
}

impl Span {
    /// The newest complete segment that ends at or before `lsn`; 0 if there is none (COMPACT-3).
    fn last_segment_before(&self, lsn: Lsn) -> u64 {
        let begins_segment = |object: &&Object| object.end.segment > object.start.segment;
        let mut first_objects = self.objects.iter().filter(begins_segment);
        first_objects.rfind(|object| object.start.lsn <= lsn).map_or(0, |next| next.start.segment)
    }

    /// The objects of this segment and of all earlier ones.
    fn objects_through(&self, segment: u64) -> &[Object] {
        &self.objects[..self.objects.partition_point(|object| object.end.segment <= segment)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::manifest::tests::manifest;

    /// An object of segment 1.
    fn object_until(offset: u64, lsn: u64) -> Object {
        manifest(&[(1, offset, lsn)]).spans.remove(0).objects.remove(0)
    }

    fn compacted() -> Object {
        object_until(8192, 3).with_content(b"living", Lsn::new(11))
    }

    #[test]
    fn only_an_object_with_the_same_records_is_replaced() {
        let mut listed = object_until(8192, 3);
        replace_object(&mut listed, &compacted(), 1).unwrap();
        assert_eq!(listed, compacted());

        let result = replace_object(&mut object_until(8192, 4), &compacted(), 1);
        assert!(matches!(result, Err(BackupError::Manifest(_))), "{result:?}");
    }

    #[test]
    #[should_panic(expected = "COMPACT-3")]
    fn the_compaction_of_a_later_segment_is_stopped() {
        let _ = replace_object(&mut object_until(8192, 3), &compacted(), 0);
    }

    #[test]
    #[should_panic(expected = "COMPACT-5")]
    fn a_replacement_with_another_range_is_stopped() {
        let _ = replace_object(&mut object_until(16384, 3), &compacted(), 1);
    }
}
