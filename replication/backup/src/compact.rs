//! Compacts a backup: replaces old objects by objects that have only their live records.
//!
//! A [`Round`] is one run of compaction. It removes the records that are dead in the oldest
//! checkpoint that the backup keeps. The LSN of that checkpoint is called the horizon of the new
//! objects. The round's cut removes the part of the backup that is too old to keep. An outline is
//! the manifest as it is held in memory, without the entries of most old objects.
//!
//! `check` verifies the checkpoint, `history` decides which objects a prune reads, `object`
//! rewrites one of them, `unlisted` deletes what no manifest lists, and `resuming` stores the
//! progress.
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
//!  COMPACT-7. An object that another process was right to delete is not reported as missing.
//!      Tests: owner/tests/overtaken.rs.
//!
//! Bounds: the live records of one checkpoint, a second table of streams while that is checked,
//! the outline of the manifest, a stretch of the listing, the index, and a few objects.
//! Crash: leaves a backup that has each object in its old or its new form. The next round does
//! the rest, and deletes what is not listed.

mod check;
mod history;
mod object;
mod resuming;
mod unlisted;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::streams::server::LivingStreams;
use cairnlog_engine::{Config, Lsn};
use cairnlog_format::living::{LiveRange, LivingRecords};
use cairnlog_format::segment::SegmentHeader;
use parking_lot::Mutex;

use super::edit::{Change, edit_manifest};
use super::elements::disk_order;
use super::fetch::{if_usable, read_checkpoint, read_intact, read_outline, retry_if_busy};
use super::free_space::SpaceMaker;
use super::index::Index;
use super::manifest::{Checkpoint, Manifest, ManifestError, Object, Span};
use super::outline::Outline;
use super::pages::PageCache;
use super::parallel::{in_order, readers_of};
use super::plan::Cut;
use super::store::Store;
use super::{BackupError, Progress};
use history::LastRound;
pub(super) use object::{Filter, summarize};
use object::{Gain, Outcome, Rewritten, Uploaded};
use resuming::Bookmark;
pub(super) use unlisted::delete_late_uploads;

/// New objects are added to the manifest this often. Each change of the manifest makes a running
/// copier repeat its last step. If space is short, each is added at once.
const COMMIT_INTERVAL: Duration = Duration::from_secs(30);
/// The search for a readable segment header tries the oldest one, and this many of the newest.
const NEWEST_HEADERS_MAX: usize = 8;
/// This many objects wait for space in a round. Further ones are left to the next round.
const POSTPONED_MAX: usize = 4096;

/// Receives the progress of a round, and ends the round by returning an error.
pub(crate) type Observer<'a> = dyn FnMut(Progress) -> Result<(), BackupError> + 'a;

/// A planned round of compaction.
pub(super) struct Round<'a> {
    store: &'a SpaceMaker<'a>,
    cut: &'a Cut,
    live: LivingRecords,
    gain: Gain,
    /// The newest segment that the round covers; 0 for none.
    last_segment: u64,
    /// The start of the span that the round covers.
    start: LogPosition,
    /// The size of the objects to read.
    total_bytes: u64,
    last_round: LastRound,
    /// The tag of the new objects.
    owner_tag: u32,
    index: Index<'a>,
    bookmark: Mutex<Bookmark>,
    /// Whether the check writes nothing.
    is_dry_run: bool,
}

/// A round whose checkpoint has passed the check.
pub(super) struct CheckedRound<'a>(Round<'a>);

/// What a round has done.
pub(super) struct Compacted {
    /// The manifest after the round.
    pub(super) outline: Outline,
    pub(super) objects: u64,
    /// By how much the stored size of these objects has shrunk.
    pub(super) freed_bytes: u64,
    /// The number of objects that the round has left as they are (COMPACT-6), and the reason for
    /// the first one.
    pub(super) skipped_objects: u64,
    pub(super) obstacle: Option<BackupError>,
    /// The bundles that keep dead records, because they would be too long without them.
    pub(super) unremoved: Vec<LiveRange>,
}

/// The state of a running round.
struct Work {
    compacted: Compacted,
    /// The new objects that are not listed yet, by the names of the old ones.
    pending: BTreeMap<String, Rewritten>,
    postponed: Vec<Postponed>,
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
    fn new(outline: Outline, total_bytes: u64) -> Work {
        let compacted = Compacted {
            outline,
            objects: 0,
            freed_bytes: 0,
            skipped_objects: 0,
            obstacle: None,
            unremoved: Vec::new(),
        };
        Work {
            compacted,
            pending: BTreeMap::new(),
            postponed: Vec::new(),
            committed_at: Instant::now(),
            skipped_segments: BTreeSet::new(),
            progress: Progress { done_bytes: 0, total_bytes },
        }
    }
}

impl CheckedRound<'_> {
    /// The horizon that the new objects get. `None` if the round reads no object.
    pub(super) fn horizon_lsn(&self) -> Option<Lsn> {
        self.0.has_objects().then(|| self.0.live.horizon_lsn())
    }

    /// Applies the cut, and compacts.
    pub(super) fn run(
        self,
        before_cut: &Outline,
        observer: &mut Observer<'_>,
    ) -> Result<Compacted, BackupError> {
        let CheckedRound(round) = self;
        let uploaded = Uploaded::default();
        round.compact(before_cut, &uploaded, observer).inspect_err(|_| {
            // The uploaded objects may hold records that a concurrent erasure has removed. If their
            // deletion fails, the next round deletes them.
            let _ = delete_late_uploads(round.store, uploaded.into_inner());
        })
    }
}

impl<'a> Round<'a> {
    /// Plans the round of a prune. `after_cut` is the manifest without what the prune deletes.
    /// `None` if the checkpoint does not allow compaction. In a tiered backup, a round without
    /// objects then checks the checkpoint for the cut, if it has a usable table.
    pub(super) fn routine(
        store: &'a SpaceMaker<'a>,
        after_cut: &Outline,
        cut: &'a Cut,
    ) -> Result<Option<Round<'a>>, BackupError> {
        let checkpoint = &cut.checkpoint;
        let live = match read_checkpoint(store, checkpoint, LivingStreams::read) {
            // Without compaction, a lifecycle rule may move checkpoints to cold storage.
            Err(BackupError::Store(error))
                if error.is_cold_storage() && has_never_compacted(store, after_cut) =>
            {
                None
            }
            read => read?,
        };
        let Some(live) = live else { return Ok(None) };
        let compacts = live.is_compaction_on;
        if !compacts && !after_cut.sparse.is_tiered() {
            return Ok(None);
        }
        // After a restore, a consumer of the whole log must not miss a deletion.
        let end_lsn = Lsn::new(checkpoint.lsn).min(live.consumed_lsn);
        let last_round = LastRound::load(store)?;
        let mut outline = after_cut.clone();
        outline.expand_start(store, end_lsn)?;
        let span = span_of_oldest_checkpoint(&outline.sparse, checkpoint)?;
        let round = Round {
            store,
            cut,
            live: live.records,
            gain: Gain::Third,
            last_segment: if compacts { span.last_segment_before(end_lsn) } else { 0 },
            start: span.start_place(),
            total_bytes: 0,
            owner_tag: after_cut.sparse.owner_tag(),
            index: Index::new(store),
            bookmark: Mutex::new(Bookmark::new(&last_round)),
            is_dry_run: false,
            last_round,
        };
        round.measure(after_cut).map(Some)
    }

    /// The round of an erasure: it removes every dead record up to the end of `last_segment`.
    pub(super) fn erasure(
        store: &'a SpaceMaker<'a>,
        after_cut: &Outline,
        cut: &'a Cut,
        live: LivingRecords,
        last_segment: u64,
    ) -> Result<Round<'a>, BackupError> {
        let last_round = LastRound::load(store)?;
        let span = span_of_oldest_checkpoint(&after_cut.sparse, &cut.checkpoint)?;
        // The cut may remove all those segments, and an interrupted copy may have left later ones.
        let last_segment = last_segment.max(span.start_place().segment);
        let round = Round {
            store,
            cut,
            live,
            gain: Gain::Any,
            last_segment,
            start: span.start_place(),
            total_bytes: 0,
            owner_tag: after_cut.sparse.owner_tag(),
            index: Index::new(store),
            bookmark: Mutex::new(Bookmark::new(&last_round)),
            is_dry_run: false,
            last_round,
        };
        round.measure(after_cut)
    }

    /// The same round, for a caller that only checks it.
    pub(super) fn into_dry_run(self) -> Round<'a> {
        Round { is_dry_run: true, ..self }
    }

    /// Sets `total_bytes` to the size of the objects that the round will read.
    fn measure(mut self, outline: &Outline) -> Result<Round<'a>, BackupError> {
        let mut total_bytes = 0_u64;
        for run in self.objects_after(outline, self.start) {
            total_bytes = run?.iter().map(|one| one.bytes).fold(total_bytes, u64::saturating_add);
        }
        self.total_bytes = total_bytes;
        Ok(self)
    }

    /// The objects after a position that the round reads, about a page at a time.
    fn objects_after(
        &self,
        outline: &Outline,
        position: LogPosition,
    ) -> impl Iterator<Item = Result<Vec<Object>, BackupError>> {
        let last_segment = self.last_segment;
        let runs = outline.runs(self.store, move |start, end| {
            disk_order(end) > disk_order(position) && start.segment <= last_segment
        });
        // For an erasure, the horizon of an object proves nothing: a server may have compacted the
        // segment while a copier was in the middle of the object.
        let is_due = move |object: &Object| {
            object.end.segment <= last_segment
                && (self.gain == Gain::Any || self.last_round.is_due(object, &self.cut.checkpoint))
        };
        let due = runs.map(move |run| Ok(run?.into_iter().filter(is_due).collect::<Vec<_>>()));
        due.filter(|run| !run.as_ref().is_ok_and(Vec::is_empty))
    }

    pub(super) fn has_objects(&self) -> bool {
        self.total_bytes > 0
    }

    /// Checks the checkpoint. Changes only the index and the bookmark.
    pub(super) fn check(
        self,
        before_cut: &Outline,
        observer: &mut Observer<'_>,
    ) -> Result<CheckedRound<'a>, BackupError> {
        let checkpoint = &self.cut.checkpoint;
        let lsn = Lsn::new(checkpoint.lsn);
        if self.live.horizon_lsn() != lsn {
            return Err(BackupError::TableDiffers(lsn));
        }
        check::check_checkpoint(&self, before_cut, observer)?;
        self.bookmark.lock().state.note_checked(checkpoint);
        Ok(CheckedRound(self))
    }

    /// The steps of [`CheckedRound::run`].
    fn compact(
        &self,
        before_cut: &Outline,
        uploaded: &Uploaded,
        observer: &mut Observer<'_>,
    ) -> Result<Compacted, BackupError> {
        let Round { store, cut, .. } = *self;
        let cache = PageCache::knowing(before_cut);
        let edited = edit_manifest(store, cache, &Change::of_cut(cut), &mut |_| ())?;
        let block_bytes = read_block_bytes(store, &edited.outline.sparse)
            .map_err(|error| busy_if_replaced(store, before_cut, error))?;
        let filter = Filter { live: &self.live, block_bytes };

        let mut work = Work::new(edited.outline, self.total_bytes);
        let mut position = self.start;
        loop {
            // Each commit replaces pages, so the walk starts anew from the newest outline.
            let listed = &work.compacted.outline;
            let Some(objects) = self.objects_after(listed, position).next().transpose()? else {
                break;
            };
            position = objects.last().expect("no run is empty").end;
            self.rewrite_each(&objects, filter, &mut work, uploaded, observer)?;
        }
        self.commit(&mut work, uploaded)?;
        let mut count_before = 0;
        // The other objects may have made space.
        while !work.postponed.is_empty() && work.compacted.objects > count_before {
            count_before = work.compacted.objects;
            let objects: Vec<_> = work.postponed.drain(..).map(|one| one.object).collect();
            self.rewrite_each(&objects, filter, &mut work, uploaded, observer)?;
            self.commit(&mut work, uploaded)?;
        }
        for Postponed { object, error } in std::mem::take(&mut work.postponed) {
            self.skip(&object, error, &mut work);
        }
        self.index.save();

        let outline = &work.compacted.outline;
        let unremoved = unlisted::delete_unlisted(store, outline, filter, self.last_segment)?;
        work.compacted.unremoved.extend(unremoved);
        let last_round = LastRound::new(&cut.checkpoint, self.last_segment, work.skipped_segments);
        match last_round.save(store) {
            // Without it, the next round only reads more. An error would keep a prune from the
            // other logs, which may have the space to free.
            Err(error) if error.is_full() => {}
            saved => saved?,
        }
        Ok(work.compacted)
    }

    /// Rewrites several objects at once, and one at a time when space is short.
    fn rewrite_each(
        &self,
        objects: &[Object],
        filter: Filter<'_>,
        work: &mut Work,
        uploaded: &Uploaded,
        observer: &mut Observer<'_>,
    ) -> Result<(), BackupError> {
        let rewrite = |store: &dyn Store, old: &Object| {
            object::rewrite(store, old, filter, self.gain, self.owner_tag, &self.index, uploaded)
        };
        let mut done_count = 0;
        let width = readers_of(self.store);
        if width > 1 && !self.store.is_short(0, work.compacted.freed_bytes) {
            // These uploads make no space: the reserve has space for only one of them.
            let store = self.store.without_making_space();
            in_order(width, objects, &|old| rewrite(store, old), |results| {
                for (old, result) in objects.iter().zip(results) {
                    if matches!(&result, Err(BackupError::Store(error)) if error.is_full()) {
                        break;
                    }
                    self.handle_rewrite(old, result, work, uploaded)?;
                    done_count += 1;
                    self.report_object(old, work, observer)?;
                }
                Ok::<(), BackupError>(())
            })?;
        }
        for old in &objects[done_count..] {
            self.handle_rewrite(old, rewrite(self.store, old), work, uploaded)?;
            self.report_object(old, work, observer)?;
        }
        Ok(())
    }

    /// Records whether an object was rewritten, must wait for space, or is unreadable. Then lists
    /// the pending objects in the manifest, if space is short or `COMMIT_INTERVAL` has passed.
    fn handle_rewrite(
        &self,
        old: &Object,
        result: Result<Outcome, BackupError>,
        work: &mut Work,
        uploaded: &Uploaded,
    ) -> Result<(), BackupError> {
        let mut done_bytes = old.bytes;
        match result {
            Ok(Outcome { new, unremoved }) => {
                work.pending.extend(new.map(|new| (old.name(), new)));
                work.compacted.unremoved.extend(unremoved);
            }
            Err(BackupError::Store(error)) if error.is_full() => {
                if work.postponed.len() < POSTPONED_MAX {
                    work.postponed.push(Postponed { object: old.clone(), error: error.into() });
                    done_bytes = 0;
                } else {
                    self.skip(old, error.into(), work);
                }
            }
            Err(error) if unreadable_name(&error).is_some_and(|at| at.ends_with(&old.name())) => {
                if is_replaced(self.store, &error)? {
                    return Err(BackupError::Busy);
                }
                self.skip(old, error, work);
            }
            // The new form is missing. A round with a later checkpoint deletes it (COMPACT-7).
            Err(error @ BackupError::Damaged { .. }) => {
                span_of_oldest_checkpoint(&read_outline(self.store)?.sparse, &self.cut.checkpoint)?;
                return Err(error);
            }
            Err(error) => return Err(error),
        }
        let pending_bytes = work.pending.values().map(|new| new.object.bytes).sum();
        if self.store.is_short(pending_bytes, work.compacted.freed_bytes)
            || work.committed_at.elapsed() > COMMIT_INTERVAL
        {
            self.commit(work, uploaded)?;
        }
        work.progress.done_bytes += done_bytes;
        Ok(())
    }

    /// Leaves an object uncompacted, and records why (COMPACT-6).
    fn skip(&self, object: &Object, error: BackupError, work: &mut Work) {
        self.bookmark.lock().state.note_skipped(object.end.segment);
        work.skipped_segments.insert(object.end.segment);
        work.compacted.skipped_objects += 1;
        work.compacted.obstacle.get_or_insert(error);
    }

    /// Replaces old objects by the pending ones in the manifest, and deletes the old objects.
    fn commit(&self, work: &mut Work, uploaded: &Uploaded) -> Result<(), BackupError> {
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
        let change =
            Change::new(rewritten.values().map(|new| new.object.start.lsn).collect(), replace);
        let cache = PageCache::knowing(&work.compacted.outline);
        let edited = edit_manifest(self.store, cache, &change, &mut |_| ())?;
        uploaded.lock().retain(|name| !edited.outline.sparse.lists(name));
        work.committed_at = Instant::now();
        let compacted = &mut work.compacted;
        compacted.outline = edited.outline;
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

/// Whether the newest checkpoint shows that compaction is off. It was then off in all earlier ones.
/// False if that checkpoint cannot be read.
fn has_never_compacted(store: &dyn Store, outline: &Outline) -> bool {
    let mut checkpoints = outline.sparse.spans.iter().flat_map(|span| &span.checkpoints);
    let Some(newest) = checkpoints.next_back() else { return false };
    read_checkpoint(store, newest, LivingStreams::read)
        .is_ok_and(|live| live.is_none_or(|live| !live.is_compaction_on))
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
    let is_listed = if_usable(retry_if_busy(|| read_outline(store)?.lists(store, name)))?;
    Ok(is_listed == Some(false))
}

/// Turns the error of a failed read into `Busy`, if `outline` lists the object and another process
/// has replaced or removed it since (COMPACT-7).
pub(super) fn busy_if_replaced(
    store: &dyn Store,
    outline: &Outline,
    error: BackupError,
) -> BackupError {
    let may_be_listed = |name| outline.sparse.lists(name) || outline.sparse.omits(name);
    if !unreadable_name(&error).is_some_and(may_be_listed) {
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

/// The first span (a part of the log that the backup has without gaps) with a checkpoint. Fails if
/// its oldest one is no longer `checkpoint`, because another prune has deleted that (COMPACT-2).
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::tests::manifest;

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
