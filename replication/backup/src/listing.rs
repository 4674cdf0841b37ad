//! Lists the objects in a store, one *stretch* at a time: a range of segments whose object names
//! fit into memory.
//!
//! An outline is the manifest as it is held in memory, without the entries of most old objects.
//!
//! Bounds: the names and the entries of about [`STRETCH_OBJECTS`] objects.

use std::ops::Range;

use super::BackupError;
use super::manifest::{CHECKPOINTS, MANIFEST, SEGMENTS, segment_in};
use super::outline::Outline;
use super::pages::PageCache;
use super::store::{Store, StoreError};

/// The number of objects in a stretch. The unit tests get several stretches from small backups.
pub(super) const STRETCH_OBJECTS: usize = if cfg!(test) { 30 } else { 100_000 };

/// Receives stored names, and an outline that has all listed objects among them.
pub(super) type StretchVisitor<'a> =
    dyn FnMut(Vec<String>, &Outline) -> Result<(), BackupError> + 'a;

/// The file names of the objects of these segments. The range is open if it ends at `u64::MAX`.
pub(super) fn list_segments(
    store: &dyn Store,
    segments: &Range<u64>,
) -> Result<Vec<String>, StoreError> {
    if *segments == (0..u64::MAX) {
        return store.list(SEGMENTS);
    }
    let after = if segments.start == 0 { String::new() } else { format!("{:020}", segments.start) };
    let before = (segments.end < u64::MAX).then(|| format!("{:020}", segments.end));
    store.list_range(SEGMENTS, &after, before.as_deref())
}

/// The names of the objects in a stretch. The one from segment 0 on has the checkpoints too.
pub(super) fn list_stretch(
    store: &dyn Store,
    segments: &Range<u64>,
) -> Result<Vec<String>, StoreError> {
    let mut names = Vec::new();
    if segments.start == 0 {
        names.extend(store.list(CHECKPOINTS)?.iter().map(|name| format!("{CHECKPOINTS}/{name}")));
    }
    let file_names = list_segments(store, segments)?.into_iter();
    names.extend(file_names.map(|name| format!("{SEGMENTS}/{name}")));
    Ok(names)
}

/// Whether the listing of a stretch would have the object with this name.
pub(super) fn is_in_stretch(name: &str, segments: &Range<u64>) -> bool {
    segments.contains(&segment_in(name).unwrap_or(0))
}

/// Visits the stretches up to the one with `last_segment`. `known` is an earlier outline.
pub(super) fn visit_stretches(
    store: &dyn Store,
    known: &Outline,
    last_segment: u64,
    visit: &mut StretchVisitor<'_>,
) -> Result<(), BackupError> {
    let mut cache = PageCache::knowing(known);
    let stretches = known.stretches(STRETCH_OBJECTS);
    for segments in stretches.iter().take_while(|segments| segments.start <= last_segment) {
        let names = list_stretch(store, segments)?;
        // Read the manifest after the names, so that an object added in between counts as listed.
        let mut outline = cache.load(store, MANIFEST)?.outline;
        outline.expand_for(store, &names)?;
        visit(names, &outline)?;
    }
    Ok(())
}
