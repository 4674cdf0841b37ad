//! Checks quickly what a backup can restore. This probe runs between the scrub's full listings of
//! the store.
//!
//! It checks that the oldest and the newest object of the last span exist, and the newest
//! checkpoint. That notices an emptied folder, and a rule of the store that deletes by age. Each
//! probe also lists the next [`LISTED_OBJECTS`] objects, and so finds a hole in the middle. It
//! changes nothing: the next full listing repairs what it finds.
//!
//! A span is a part of the log that the backup has without gaps. The head is `manifest.json`, which
//! has the newest entries of each span. Older entries are in pages, which are separate objects.
//!
//! Invariants, with their tests in scrub/tests/probing.rs
//!  BACKUPPROBE-1. A probe lists one range of names, and downloads only the pages at both ends and
//!      those that lead to this range. It downloads only the object with the first record, until it
//!      knows the time of that record. Test: `a_probe_costs_the_same_in_a_large_backup`.
//!  BACKUPPROBE-2. An object counts as missing only if the manifest still lists it afterwards.
//!      Test: `an_erasure_during_a_probe_is_no_damage`.
//!  BACKUPPROBE-3. Consecutive probes find each missing object of batches, and then keep reporting
//!      it. Test: `the_probes_find_a_hole_anywhere`.

use std::collections::BTreeSet;
use std::ops::Range;

use cairnlog_engine::Lsn;

use super::first_needed_segment;
use crate::listing::list_segments;
use crate::manifest::{
    Checkpoint, Fork, Head, MANIFEST, Object, PageId, PageTexts, SEGMENTS, Span, checkpoint_in,
    objects_in,
};
use crate::pages::{Cursor, PageCache, read_head, read_page};
use crate::restore::first_batch_since;
use crate::store::Store;
use crate::{BackupError, Copied};

/// A probe lists about this many objects, which is one response of a bucket. The unit tests need
/// several probes for a small backup.
const LISTED_OBJECTS: usize = if cfg!(test) { 30 } else { 1000 };

/// A point to which a log can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    /// Its LSN.
    pub lsn: u64,
    /// Its time in milliseconds since 1970, if that is known.
    pub time_ms: Option<u64>,
}

/// The result of a probe.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// How far the backup reaches.
    pub copied: Copied,
    /// The records that the backup lacks between its spans.
    pub gaps: Vec<Range<u64>>,
    /// The forks with records that the present history lacks, oldest first.
    pub forks: Vec<Fork>,
    /// The oldest record of the last span.
    pub start_lsn: u64,
    /// The earliest point from which on every point can be restored. `None` while the last span
    /// needs a checkpoint for that, and has none.
    pub first: Option<Point>,
    /// The newest checkpoint of the last span.
    pub checkpoint: Option<Point>,
    /// A restore to the end needs no segment before this one. A listing may find a later one.
    pub needed_segment: u64,
    /// An object or a page that the manifest lists, and the store does not have.
    pub missing: Option<String>,
    /// The server that holds the lease, or has held it last.
    pub writer: Option<String>,
}

/// Probes the backup of one log.
#[derive(Debug, Default)]
pub struct Probe {
    /// The pages that the last probe has used.
    pages: PageTexts,
    first_record: Option<FirstRecord>,
    /// The next listing begins after this segment. Segments are numbered from 1.
    listed_segment: u64,
    /// The pages that the listings have read.
    listed_pages: PageCache,
}

/// What a probe has read of the log's first record.
#[derive(Debug)]
struct FirstRecord {
    lineage_id: u128,
    object: Object,
    /// `None` if the object is corrupt or in cold storage.
    time_ms: Option<u64>,
}

/// Reads the pages for one look at the manifest.
struct Pages<'a> {
    store: &'a dyn Store,
    cached: PageTexts,
    used: &'a mut PageTexts,
    lost: Option<String>,
}

impl Probe {
    /// Probes the backup, and looks a second time if something is missing (BACKUPPROBE-2). Fails
    /// with [`BackupError::Busy`] if another process has changed the backup meanwhile.
    pub fn run(&mut self, store: &dyn Store, lineage_id: u128) -> Result<Findings, BackupError> {
        let first = self.look(store, lineage_id)?;
        if first.missing.is_none() {
            return Ok(first);
        }
        let second = self.look(store, lineage_id)?;
        let is_settled = second.missing.is_none() || second.missing == first.missing;
        if is_settled { Ok(second) } else { Err(BackupError::Busy) }
    }

    /// Reads the manifest once, derives the restorable points of its last span, and checks that the
    /// objects at both ends of that span exist, and the next ones in between.
    fn look(&mut self, store: &dyn Store, lineage_id: u128) -> Result<Findings, BackupError> {
        let head = read_head(store, MANIFEST)?;
        if head.recent.lineage_id != lineage_id {
            return Err(BackupError::AnotherLineage);
        }
        let spans = &head.recent.spans;
        let copied = Copied::of(&head.recent);
        let mut forks = head.recent.forks.clone();
        forks.retain(Fork::has_own_records);
        let writer = head.lease.as_ref().map(|lease| lease.writer.clone());
        let Some(span) = spans.last() else {
            return Ok(Findings { copied, forks, writer, ..Findings::default() });
        };

        let cached = std::mem::take(&mut self.pages);
        let mut pages = Pages { store, cached, used: &mut self.pages, lost: None };
        let paged = head.pages.get(spans.len() - 1).cloned().unwrap_or_default();
        let objects = pages.objects_at_both_ends(span, &paged.objects)?;
        let oldest = objects.first();
        let horizon_lsn = head.last_horizon_lsn().get();
        // A span that begins with the log's first record, and is not compacted, can be restored to
        // any point. Any other needs a checkpoint at or after its horizon, which is the LSN up to
        // which compaction may have removed records.
        let first = if span.start.is_none() && horizon_lsn == 0 {
            let object = objects.iter().find(|object| object.end.lsn > Lsn::FIRST);
            let time_ms =
                object.filter(|object| object.start.lsn <= Lsn::FIRST).and_then(|object| {
                    first_record_ms(&mut self.first_record, store, lineage_id, object)
                });
            Some(Point { lsn: span.start_place().lsn.get().max(1), time_ms })
        } else {
            pages.first_checkpoint_from(horizon_lsn, span, &paged.checkpoints)?
        };

        let mut missing = match pages.lost {
            Some(name) => Some(name),
            None => find_missing(store, span, oldest)?,
        };
        if missing.is_none() {
            missing = self.list_next_objects(store)?;
        }
        let checkpoint = span.checkpoints.last().map(Point::of);
        let needed_segment = first_needed_segment(&objects, span.checkpoints.last());
        let start_lsn = span.start_place().lsn.get();
        let gaps = gaps_in(&head);
        Ok(Findings {
            copied,
            gaps,
            forks,
            start_lsn,
            first,
            checkpoint,
            needed_segment,
            missing,
            writer,
        })
    }

    /// Lists the objects after those of the last probe, and returns the newest one that the store
    /// lacks. The next probe then lists the same objects again (BACKUPPROBE-3).
    fn list_next_objects(&mut self, store: &dyn Store) -> Result<Option<String>, BackupError> {
        let cursor = Cursor { segment: self.listed_segment, ..Cursor::END };
        // Any other end than `Cursor::END` keeps the read from fetching pages in advance.
        let end = Cursor { checkpoint_lsn: 0, ..Cursor::END };
        // The manifest is read first, so each of its objects was stored before the listing.
        let tail = self.listed_pages.tail(store, cursor, end, LISTED_OBJECTS)?;
        let end_segment = tail.last_segment.map_or(u64::MAX, |last| last.saturating_add(1));
        let segments = self.listed_segment.saturating_add(1)..end_segment;
        let file_names = match list_segments(store, &segments) {
            Ok(file_names) => file_names,
            // The scrub reports a store that refuses listings.
            Err(error) if !error.may_pass() => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let present: BTreeSet<String> =
            file_names.iter().map(|file_name| format!("{SEGMENTS}/{file_name}")).collect();

        let unlisted = tail.objects.iter().map(Object::name).rfind(|name| !present.contains(name));
        // Only a request for the object shows that it is missing: a listing may be faulty.
        if let Some(name) = unlisted
            && store.head(&name)?.is_none()
        {
            return Ok(Some(name));
        }
        self.listed_segment = tail.last_segment.unwrap_or(0);
        Ok(None)
    }
}

impl Point {
    fn of(checkpoint: &Checkpoint) -> Point {
        Point { lsn: checkpoint.lsn, time_ms: Some(checkpoint.time_ms) }
    }
}

impl Pages<'_> {
    /// The objects of the first page, if that can be read, and those of the head.
    fn objects_at_both_ends(
        &mut self,
        span: &Span,
        ids: &[PageId],
    ) -> Result<Vec<Object>, BackupError> {
        let text = match ids.first() {
            Some(id) => self.text(*id)?,
            None => "",
        };
        let mut objects = objects_in(text, span.start_place()).unwrap_or_default();
        objects.extend_from_slice(&span.objects);
        Ok(objects)
    }

    /// The oldest checkpoint at or after `lsn` that can be read, by a binary search in the pages.
    fn first_checkpoint_from(
        &mut self,
        lsn: u64,
        span: &Span,
        ids: &[PageId],
    ) -> Result<Option<Point>, BackupError> {
        let mut first = span.checkpoints.iter().find(|found| found.lsn >= lsn).map(Point::of);
        let mut candidates = if lsn == 0 { &ids[..ids.len().min(1)] } else { ids };
        while !candidates.is_empty() {
            let middle = candidates.len() / 2;
            let mut checkpoints = self.text(candidates[middle])?.lines().filter_map(checkpoint_in);
            match checkpoints.find(|found| found.lsn >= lsn) {
                Some(found) => {
                    first = Some(Point::of(&found));
                    candidates = &candidates[..middle];
                }
                None => candidates = &candidates[middle + 1..],
            }
        }
        Ok(first)
    }

    /// Empty if the page is lost, or in cold storage.
    fn text(&mut self, id: PageId) -> Result<&str, BackupError> {
        let text = match self.cached.remove(&id) {
            Some(text) if self.store.head(&id.name())?.is_some() => text,
            _ => match read_page(self.store, MANIFEST, id) {
                Ok(text) => text,
                Err(BackupError::Damaged { name, .. }) => {
                    self.lost = Some(name);
                    return Ok("");
                }
                Err(BackupError::Store(error)) if error.is_cold_storage() => return Ok(""),
                Err(error) => return Err(error),
            },
        };
        Ok(self.used.entry(id).or_insert(text).as_str())
    }
}

/// The time of the first record in `object`, as `backup list` reports it. The manifest has only the
/// time of the object's last batch, which moves while the object grows.
fn first_record_ms(
    cache: &mut Option<FirstRecord>,
    store: &dyn Store,
    lineage_id: u128,
    object: &Object,
) -> Option<u64> {
    if let Some(known) = cache
        && known.lineage_id == lineage_id
        && (known.time_ms.is_some() || known.object == *object)
    {
        return known.time_ms;
    }
    let time_ms = match first_batch_since(store, object, 0) {
        Ok(batch) => batch.map(|batch| batch.time_ms),
        // The next probe tries again.
        Err(error) if error.may_pass() => return None,
        Err(_) => None,
    };
    *cache = Some(FirstRecord { lineage_id, object: object.clone(), time_ms });
    time_ms
}

/// The first of these that the store lacks: the newest object, the first part of the newest
/// checkpoint, and `oldest`. The first two come first, as every restore to the end needs them.
fn find_missing(
    store: &dyn Store,
    span: &Span,
    oldest: Option<&Object>,
) -> Result<Option<String>, BackupError> {
    let newest = span.objects.last();
    let part = span.checkpoints.last().and_then(|newest| newest.names().next());
    let oldest = oldest.filter(|oldest| Some(*oldest) != newest);
    for name in [newest.map(Object::name), part, oldest.map(Object::name)].into_iter().flatten() {
        if store.head(&name)?.is_none() {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn gaps_in(head: &Head) -> Vec<Range<u64>> {
    let pairs = head.recent.spans.windows(2);
    let gaps = pairs.map(|pair| pair[0].end_place().lsn.get()..pair[1].start_place().lsn.get());
    gaps.filter(|gap| !gap.is_empty()).collect()
}
