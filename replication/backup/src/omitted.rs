//! Finds the intact objects that continue a backup, and that its manifest does not list.
//!
//! Only committed batches are ever uploaded, so such objects have records of the log, whichever
//! node of the present owner wrote them. A copy that runs or was interrupted leaves them too. The
//! manifest is outdated only if it cannot be the newest one that was stored:
//!
//! - Its spare copy is newer. Every writer stores the spare copy second.
//! - It was written after the objects that it omits, and not by a prune, by a server or in the
//!   middle of a copy. Any other writer lists all that it has uploaded.
//!
//! Invariants, with their tests in tests/backup_compaction/outdated.rs
//!  OMITTED-1. An object is added only if its batches are intact, and form a chain of checksums
//!      through the end of the manifest. Test: `only_objects_that_continue_the_backup_count`.
//!  OMITTED-2. The leftovers of a copy make no manifest outdated.
//!      Test: `an_interrupted_copy_is_no_fault_and_its_records_are_restored`.
//!  OMITTED-3. Only a refused listing ends the search without an error, and the caller is told.
//!      Test: `a_refused_listing_is_reported` in tests/each_call.rs.
//!  OMITTED-4. An object of another owner is never added: a recovery may have undone its records.
//!      Test: `undone_records_do_not_return_as_omitted_objects` in owner/tests.rs.
//!  OMITTED-5. A listing has failed if it lacks the newest object of the manifest, and that object
//!      exists. Test: `a_listing_without_the_newest_object_has_failed` in owner/tests.rs.
//!
//! Bounds: a listing from the newest segment on, and one object in memory. Only unlisted objects
//! that end after the manifest are read.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_format::packed::{unpack_object, unpacked_bytes};

use super::BackupError;
use super::copy::REMOVED_MS;
use super::elements::{ElementCursor, disk_order};
use super::fetch::{if_usable, read_outline, retry_if_busy, salvage_outline};
use super::listing::list_segments;
use super::manifest::{Head, MANIFEST, MANIFEST_COPY, Manifest, Object, SEGMENTS, Span, tag_in};
use super::outline::Outline;
use super::pages::{describe_object, read_head, salvage_pages};
use super::store::{OBJECT_BYTES_MAX, Store, StoreError};

/// The longest time from the timestamp that a writer puts into the manifest to the write itself. A
/// prune dates its removals, and a server its lease.
const EDIT_MS_MAX: u64 = 60_000;
/// A leader that stops can store the manifest this long before its successor lists an upload.
const HANDOVER_MS: u64 = 1000;

/// A manifest that includes the objects which the stored one omits.
pub(super) struct Listing {
    pub(super) outline: Outline,
    pub(super) omitted: Option<Omitted>,
    /// Set if the store does not list its objects, so that omitted ones may be unknown.
    pub(super) refusal: Option<StoreError>,
}

/// What the stored manifest omits.
#[derive(Clone, Debug)]
pub(super) struct Omitted {
    pub(super) objects: u64,
    /// The records after the end of the stored manifest. Empty if it only predates a prune.
    pub(super) lsns: LsnRange,
    /// Whether a newer manifest has existed. Otherwise a copy runs, or was interrupted.
    pub(super) is_outdated: bool,
}

/// Whether the present manifest lists an object. `None` if it is too damaged to tell.
pub(super) fn is_still_listed(
    store: &dyn Store,
    salvages: bool,
    name: &str,
) -> Result<Option<bool>, BackupError> {
    if_usable(retry_if_busy(|| load_listing(store, salvages)?.outline.lists(store, name)))
}

/// Reads the manifest, and adds what it omits. With `salvages`, a damaged manifest is replaced.
pub(super) fn load_listing(store: &dyn Store, salvages: bool) -> Result<Listing, BackupError> {
    let stored = if salvages { salvage_outline(store)? } else { read_outline(store)? };
    complete(store, &stored)
}

/// Returns `stored` with the objects that it omits: those in a newer spare copy, and the unlisted
/// ones that continue it. Also decides whether `stored` is outdated.
pub(super) fn complete(store: &dyn Store, stored: &Outline) -> Result<Listing, BackupError> {
    let newer_copy = newer_spare_copy(store)?;
    let mut is_outdated = newer_copy.is_some();
    let mut outline = newer_copy.unwrap_or_else(|| stored.clone());
    let stored = &stored.sparse;
    let last_segment = outline.sparse.end_place().map_or(0, |end| end.segment);
    outline.expand(store, |_, end| end.segment >= last_segment)?;
    let mut refusal = None;
    match list_segments(store, &(last_segment..u64::MAX)) {
        Ok(names) => {
            check_listing(store, &names, &outline.sparse)?;
            if let Some(last) = add_unlisted_objects(store, &names, &mut outline.sparse)? {
                is_outdated = is_outdated || was_put_back(store, stored, &last)?;
            }
        }
        Err(error) if error.may_pass() => return Err(error.into()),
        // A restore must work without the permission to list.
        Err(error) => refusal = Some(error),
    }

    let stored_end = stored.end_place().unwrap_or(LogPosition::START);
    let mut objects = 0;
    for run in outline.runs(store, |_, end| disk_order(end) > disk_order(stored_end)) {
        objects += run?.len();
    }
    let end_lsn = outline.sparse.end_place().map_or(stored_end.lsn, |end| end.lsn);
    let omitted = Omitted { objects: objects as u64, lsns: stored_end.lsn..end_lsn, is_outdated };
    Ok(Listing { outline, omitted: (is_outdated || objects > 0).then_some(omitted), refusal })
}

/// Fails if these file names cannot be a complete listing (OMITTED-5). A bucket or a proxy may
/// respond with status 200 and the body of an error, which reads as a listing without names.
fn check_listing(
    store: &dyn Store,
    names: &[String],
    manifest: &Manifest,
) -> Result<(), StoreError> {
    let newest = manifest.spans.last().and_then(|span| span.objects.last());
    let Some(newest) = newest.map(Object::name) else { return Ok(()) };
    let is_in_listing = names.iter().any(|name| format!("{SEGMENTS}/{name}") == newest);
    if is_in_listing || store.head(&newest)?.is_none() {
        return Ok(());
    }
    let reason = format!("the response omits {newest}, although that object exists. Try again");
    Err(StoreError::new("list", SEGMENTS, reason))
}

/// The spare copy, if it is newer than the manifest. A damaged one proves nothing.
fn newer_spare_copy(store: &dyn Store) -> Result<Option<Outline>, BackupError> {
    // In this order, a running copier cannot make the spare copy seem newer.
    let Some(spare) = if_usable(read_head(store, MANIFEST_COPY))? else { return Ok(None) };
    let Some(head) = if_usable(read_head(store, MANIFEST))? else { return Ok(None) };
    let history_of = |head: &Head| (head.recent.log_id, head.recent.lineage_id);
    let has_later_owner = spare.recent.owners.len() > head.recent.owners.len();
    let is_ahead =
        history_of(&spare) == history_of(&head) && progress_of(&spare) > progress_of(&head);
    if !has_later_owner && !is_ahead {
        return Ok(None);
    }
    if_usable(salvage_pages(store, MANIFEST_COPY))
}

/// A key that tells which of two heads is newer. It grows with each copy that adds objects, and
/// with each prune that removes or compacts some.
fn progress_of(head: &Head) -> impl Ord + use<> {
    let end = head.recent.end_place().map(disk_order);
    let start_lsn = head.recent.spans.first().map(|span| span.start_place().lsn);
    (end, start_lsn, head.last_horizon_lsn())
}

/// Whether `stored` is an old manifest that someone has put back: it was written after `last`, the
/// newest object that it omits, and not by a copier or a prune.
fn was_put_back(store: &dyn Store, stored: &Manifest, last: &Object) -> Result<bool, BackupError> {
    let newest = stored.spans.last().and_then(|span| span.objects.last());
    // A copy sets `complete_ms` only at its end. Until then, it has further uploads in flight.
    if let Some(newest) = newest.filter(|newest| stored.complete_ms < newest.last_ms) {
        // A finished copy notes the records that are dated ahead instead.
        let noted = if_usable(read_head(store, MANIFEST))?.map(|head| head.dates_ahead);
        if !noted.unwrap_or_default().periods().any(|ahead| ahead.covers(newest.last_ms)) {
            return Ok(false);
        }
    }
    let Some(manifest_ms) = store.written_ms(MANIFEST)? else { return Ok(false) };
    let Some(object_ms) = store.written_ms(&last.name())? else { return Ok(false) };
    // A prune backdates its removals.
    let was_pruned = stored.removed.iter().any(|(_, removed_ms)| {
        manifest_ms.abs_diff(removed_ms.saturating_add(REMOVED_MS)) < EDIT_MS_MAX
    });
    if manifest_ms <= object_ms || was_pruned {
        return Ok(false);
    }
    // The time may be that of a manifest which a copier has just stored, or is about to replace.
    if now_ms().abs_diff(manifest_ms) < HANDOVER_MS {
        std::thread::sleep(Duration::from_millis(HANDOVER_MS));
    }
    let Some(current) = if_usable(read_head(store, MANIFEST))? else { return Ok(false) };
    // A server may save without listing the leftovers of an earlier copy: when it raises the
    // format, or does not know yet that their records are committed.
    let was_saved_by_server = current.lease.as_ref().is_some_and(|lease| {
        lease.renewed_ms >= object_ms && manifest_ms.abs_diff(lease.renewed_ms) < EDIT_MS_MAX
    });
    if was_saved_by_server {
        return Ok(false);
    }
    Ok(current.recent.end_place() == stored.end_place() && current.recent.removed == stored.removed)
}

/// What the name of an object tells of its place in the log.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    segment: u64,
    start_offset: u64,
    end_offset: u64,
    name: String,
}

impl Candidate {
    fn parse(file_name: &str) -> Option<Candidate> {
        let mut numbers = file_name.split('-').map(|number| number.parse().ok());
        Some(Candidate {
            segment: numbers.next()??,
            start_offset: numbers.next()??,
            end_offset: numbers.next()??,
            name: format!("{SEGMENTS}/{file_name}"),
        })
    }

    /// Whether the object can begin at a position. The first one of a segment has its header.
    fn can_follow(&self, position: LogPosition) -> bool {
        if self.start_offset == 0 {
            return position.segment + 1 == self.segment;
        }
        disk_order(position) == (self.segment, self.start_offset)
    }
}

/// Extends the last span as far as the objects with these names continue it. Returns the last one.
fn add_unlisted_objects(
    store: &dyn Store,
    names: &[String],
    manifest: &mut Manifest,
) -> Result<Option<Object>, BackupError> {
    let owner_tag = manifest.owner_tag();
    let Some(span) = manifest.spans.last_mut().filter(|span| !span.lacks_checkpoint()) else {
        return Ok(None);
    };
    let listed_end = disk_order(span.end_place());
    let mut candidates: Vec<_> = names.iter().filter_map(|name| Candidate::parse(name)).collect();
    candidates.retain(|candidate| (candidate.segment, candidate.end_offset) > listed_end);
    candidates.retain(|candidate| tag_in(&candidate.name) == owner_tag);
    candidates.sort();

    // The objects to which a chain leads, by their ends.
    let mut reached = BTreeMap::new();
    for candidate in &candidates {
        if let Some(object) = read_candidate(store, candidate, span, &reached)? {
            reached.entry(disk_order(object.end)).or_insert(object);
        }
    }
    let Some((_, last)) = reached.pop_last() else { return Ok(None) };
    let mut chain = vec![last.clone()];
    let mut start = last.start;
    while let Some(previous) = reached.remove(&disk_order(start)) {
        start = previous.start;
        chain.push(previous);
    }

    // The first object of the chain may have absorbed listed ones.
    span.objects.retain(|object| disk_order(object.end) <= disk_order(start));
    span.objects.extend(chain.into_iter().rev());
    manifest.complete_ms = manifest.complete_ms.max(last.last_ms);
    Ok(Some(last))
}

/// The entry of an object, if it continues `span` or one of the `reached` objects (OMITTED-1).
fn read_candidate(
    store: &dyn Store,
    candidate: &Candidate,
    span: &Span,
    reached: &BTreeMap<(u64, u64), Object>,
) -> Result<Option<Object>, BackupError> {
    let listed_end = span.end_place();
    let absorbable = span.newest_objects_of(tag_in(&candidate.name)).iter().rev();
    let absorbable = absorbable.take_while(|object| object.end.segment == candidate.segment);
    let mut starts: Vec<_> = absorbable.map(|object| object.start).collect();
    starts.push(listed_end);
    let nearby = reached.range((candidate.segment.saturating_sub(1), 0)..);
    starts.extend(nearby.map(|(_, object)| object.end));
    starts.retain(|start| candidate.can_follow(*start));
    if starts.is_empty() {
        return Ok(None);
    }

    let Some(stored) = store.get_content(&candidate.name)? else { return Ok(None) };
    let unpacked = unpacked_bytes(&stored)
        .filter(|bytes| *bytes <= OBJECT_BYTES_MAX)
        .and_then(|bytes| unpack_object(&stored, bytes).ok());
    let content = unpacked.unwrap_or(stored);
    let found = starts.iter().find_map(|start| describe_object(&candidate.name, &content, *start));
    // A compacted object is of no use without its checkpoint.
    let checkpoint_lsn = span.checkpoints.last().map_or(Lsn::NONE, |newest| Lsn::new(newest.lsn));
    Ok(found.filter(|object| {
        object.horizon_lsn() <= checkpoint_lsn && is_intact_from(&content, object.start, listed_end)
    }))
}

/// Whether all batches of an object are intact, and it continues the listed ones: it starts at or
/// after `listed_end`, or one of its batches ends exactly there.
fn is_intact_from(content: &[u8], start: LogPosition, listed_end: LogPosition) -> bool {
    let mut has_passed_end = disk_order(start) >= disk_order(listed_end);
    let mut cursor = ElementCursor::new(content, start);
    while let Ok(Some(element)) = cursor.next() {
        if element.batch.is_some_and(|batch| !batch.body_is_whole(&content[element.range])) {
            return false;
        }
        has_passed_end |= element.end == listed_end;
    }
    has_passed_end
}

#[cfg(all(test, unix))]
mod tests {
    use std::sync::Arc;

    use cairnlog_engine::Config;
    use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamSettings};

    use super::*;
    use crate::store::LocalStore;
    use crate::{Copier, DirectorySource};

    /// OMITTED-2.
    #[test]
    fn a_manifest_that_a_server_saves_after_an_interrupted_copy_is_not_outdated() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("log");
        let log = StreamLog::open(&directory, Config::with_segment_bytes(256 << 10)).unwrap();
        let store = Arc::new(LocalStore::new(&folder.path().join("backup")));
        let append_and_copy = |stream: &str| {
            let append = StreamAppend::to(stream).creating_new(StreamSettings::default());
            log.append_all(&[append.record("a")]).unwrap();
            log.checkpoint().unwrap();
            let mut source = DirectorySource::open(&directory).unwrap();
            let mut copier = Copier::new(store.clone()).with_lease("a".to_owned(), Duration::ZERO);
            copier.copy(&mut source, false, &mut |_| ()).unwrap();
            std::thread::sleep(Duration::from_millis(20));
        };
        let is_outdated_with = |head: &Head| {
            for name in [MANIFEST, MANIFEST_COPY] {
                store.put(name, head.encode()).unwrap();
            }
            load_listing(&*store, false).unwrap().omitted.unwrap().is_outdated
        };
        append_and_copy("early");
        let mut head = read_head(&*store, MANIFEST).unwrap();
        append_and_copy("late");

        assert!(is_outdated_with(&head), "this one was saved before the upload");
        head.lease.as_mut().unwrap().renewed_ms = now_ms();
        assert!(!is_outdated_with(&head));
    }
}
