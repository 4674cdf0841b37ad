//! Deletes the old objects that no manifest lists. An interrupted copy or prune leaves them, and
//! they may have records that were erased everywhere else.
//!
//! Invariants
//!  UNLISTED-1. An object that another process may be about to list stays.
//!              Test: `an_erasure_deletes_unlisted_objects` in tests/backup_compaction.rs.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::format::packed::{unpack_object, unpacked_bytes};

use super::object::Filter;
use crate::backup::BackupError;
use crate::backup::fetch::read_manifest;
use crate::backup::manifest::{CHECKPOINTS, Object, SEGMENTS};
use crate::backup::store::{OBJECT_BYTES_MAX, Store};

/// Deletes the unlisted objects of the segments up to `last_segment`, and the unlisted checkpoints
/// before that of `filter`, which must be the oldest one of the backup.
pub(super) fn delete_unlisted(
    store: &dyn Store,
    filter: Filter<'_>,
    last_segment: u64,
) -> Result<(), BackupError> {
    let mut segments = store.list(SEGMENTS)?;
    let mut checkpoints = store.list(CHECKPOINTS)?;
    // The manifest is read last, so that it has everything that was listed before the names were.
    let manifest = read_manifest(store)?;
    let listed: BTreeSet<_> = manifest.object_refs().map(|object| object.name).collect();
    let objects = manifest.spans.iter().flat_map(|span| &span.objects);
    let by_range: BTreeMap<_, _> = objects.map(|object| (object.range_name(), object)).collect();
    let horizon_lsn = filter.living.horizon_lsn().get();

    checkpoints.retain(|name| number_in(name).is_some_and(|lsn| lsn < horizon_lsn));
    for name in checkpoints {
        let name = format!("{CHECKPOINTS}/{name}");
        if !listed.contains(&name) {
            store.delete(&name)?;
        }
    }
    // A copier adds objects only to later segments.
    segments.retain(|name| number_in(name).is_some_and(|segment| segment <= last_segment));
    for name in segments {
        let name = format!("{SEGMENTS}/{name}");
        if listed.contains(&name) {
            continue;
        }
        // Another prune lists only the compacted form of a listed object, by a checkpoint that the
        // backup still has.
        let is_awaited = match Object::range_and_horizon_in(&name) {
            Some((range, lsn)) if lsn >= horizon_lsn && by_range.contains_key(range) => {
                is_free_of_dead_records(store, &name, by_range[range], filter)?
            }
            _ => false,
        };
        if !is_awaited {
            store.delete(&name)?;
        }
    }
    Ok(())
}

/// The segment or the LSN with which a name begins.
fn number_in(name: &str) -> Option<u64> {
    name.split_once('-')?.0.parse().ok()
}

/// Whether an object with the same range as `listed` is intact, and has no dead record. One that a
/// copier has written may be compacted only in part, whatever its horizon is.
fn is_free_of_dead_records(
    store: &dyn Store,
    name: &str,
    listed: &Object,
    filter: Filter<'_>,
) -> Result<bool, BackupError> {
    let Some((stored, _)) = store.get(name)? else { return Ok(true) };
    let unpacked = unpacked_bytes(&stored)
        .filter(|bytes| *bytes <= OBJECT_BYTES_MAX)
        .and_then(|bytes| unpack_object(&stored, bytes).ok());
    let filtered = filter.apply(unpacked.as_ref().unwrap_or(&stored), listed.start);
    Ok(filtered.is_ok_and(|filtered| filtered.removed_records == 0))
}
