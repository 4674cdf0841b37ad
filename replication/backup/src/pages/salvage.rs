//! Reads a manifest that has lost both copies of a page, for a restore that salvages. A page is an
//! object with older entries of the manifest. The newest ones are in its head, `manifest.json`.
//!
//! The entries of objects are rebuilt from the objects themselves. Those of checkpoints and epochs
//! are left out: the head has the newest checkpoint, and without the entry of an epoch, the
//! restored log only starts earlier. Nothing is written.
//!
//! Invariants
//!  BACKUPPAGE-5. Rebuilt entries form a chain of checksums between two positions that the manifest
//!      still has. Test: `lost_pages_are_salvaged` in cli/tests/backup/paging.rs.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;
use cairnlog_format::packed::{unpack_object, unpacked_bytes};

use super::{PageCache, read_head};
use crate::BackupError;
use crate::elements::ElementCursor;
use crate::listing::list_segments;
use crate::manifest::{
    ManifestError, Object, PageId, SEGMENTS, Span, object_end_in, object_lines, tag_in,
};
use crate::outline::Outline;
use crate::store::{OBJECT_BYTES_MAX, Store};

const NO_CHAIN: ManifestError = ManifestError::Damaged("the objects of a lost page are incomplete");

/// A position as far as the name of an object tells it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    segment: u64,
    offset: u64,
}

impl Place {
    fn of(position: LogPosition) -> Place {
        Place { segment: position.segment, offset: position.offset }
    }

    fn start_in(file_name: &str) -> Option<Place> {
        let mut numbers = file_name.split('-');
        Some(Place {
            segment: numbers.next()?.parse().ok()?,
            offset: numbers.next()?.parse().ok()?,
        })
    }
}

/// Reads the manifest with this name, even if some of its pages are lost.
pub(crate) fn salvage_pages(store: &dyn Store, name: &'static str) -> Result<Outline, BackupError> {
    let head = read_head(store, name)?;
    let mut cache = PageCache::default();
    cache.read_pages(store, name, &head, &mut |_, error| match error {
        BackupError::Damaged { .. } => Ok(String::new()),
        error => Err(error),
    })?;
    for (span, pages) in head.recent.spans.iter().zip(&head.pages) {
        fill_gaps(store, name, span, &pages.objects, &mut cache)?;
    }
    cache.outline(&head, name)
}

/// Adds the objects of the lost pages of one span to `cache`, in which their texts are empty.
fn fill_gaps(
    store: &dyn Store,
    head_name: &str,
    recent: &Span,
    pages: &[PageId],
    cache: &mut PageCache,
) -> Result<(), BackupError> {
    let mut known_end = recent.start_place();
    let mut lost_page = None;
    for id in pages {
        if let Some(page) = cache.abridged.get(id).filter(|_| lost_page.is_none()) {
            known_end = page.end();
            continue;
        }
        let mut text = cache.read(store, head_name, *id)?.to_owned();
        let Some((first_line, rest)) = text.split_once('\n') else {
            lost_page = Some(*id);
            continue;
        };
        if lost_page.take().is_some() {
            // An entry does not have the start of its object, so the first one is rebuilt too.
            let end = object_end_in(first_line).ok_or(NO_CHAIN)?;
            text = object_lines(&find_chain(store, known_end, end)?) + rest;
        }
        known_end = text.lines().next_back().and_then(object_end_in).ok_or(NO_CHAIN)?;
        cache.texts.insert(*id, text);
    }
    if let Some(id) = lost_page {
        let end = recent.objects.first().ok_or(NO_CHAIN)?.start;
        cache.texts.insert(id, object_lines(&find_chain(store, known_end, end)?));
    }
    Ok(())
}

/// Finds stored objects that lead from `start` to `end`. The store may also have replaced and
/// abandoned objects, which no other object continues.
fn find_chain(
    store: &dyn Store,
    start: LogPosition,
    end: LogPosition,
) -> Result<Vec<Object>, BackupError> {
    let gap = Place::of(start)..Place::of(end);
    let mut file_names = list_segments(store, &(start.segment..end.segment.saturating_add(1)))?;
    file_names.retain(|name| Place::start_in(name).is_some_and(|place| gap.contains(&place)));
    file_names.sort();
    file_names.sort_by_key(|name| Place::start_in(name));

    // The objects to which a chain leads from `start`, by their ends. The checksum there tells the
    // objects of forks apart.
    let mut reached: BTreeMap<(Place, u32), Object> = BTreeMap::new();
    for file_name in file_names {
        let name = format!("{SEGMENTS}/{file_name}");
        let Some((stored, _)) = store.get(&name)? else { continue };
        let unpacked = unpacked_bytes(&stored)
            .filter(|bytes| *bytes <= OBJECT_BYTES_MAX)
            .and_then(|bytes| unpack_object(&stored, bytes).ok());
        let content = unpacked.unwrap_or(stored);
        let starts = reached.values().rev().map(|object| object.end);
        let found = starts.chain([start]).find_map(|at| describe_object(&name, &content, at));
        if let Some(object) = found {
            reached.entry((Place::of(object.end), object.end.link)).or_insert(object);
        }
    }

    let mut chain = Vec::new();
    let mut at = end;
    while at != start {
        let object = reached.remove(&(Place::of(at), at.link)).filter(|object| object.end == at);
        let object = object.ok_or(NO_CHAIN)?;
        at = object.start;
        chain.push(object);
    }
    chain.reverse();
    Ok(chain)
}

/// The entry of an object. `None` unless its content continues `start`, and matches its name.
pub(crate) fn describe_object(name: &str, content: &[u8], start: LogPosition) -> Option<Object> {
    let mut object = Object {
        start,
        end: start,
        last_ms: 0,
        bytes: 0,
        digest: String::new(),
        owner_tag: tag_in(name),
    };
    let mut cursor = ElementCursor::new(content, start);
    while let Some(element) = cursor.next().ok()? {
        object.end = element.end;
        if let Some(batch) = element.batch {
            object.last_ms = batch.last_time_ms();
        }
    }
    let horizon_lsn =
        Object::range_and_horizon_in(name).map_or(Lsn::NONE, |(_, lsn)| Lsn::new(lsn));
    let object = object.with_content(content, horizon_lsn);
    (object.name() == name).then_some(object)
}
