//! Reads the objects of a backup and its *manifest*, the index that lists them, and verifies their
//! checksums.

use cairnlog_engine::format::packed::unpack_object;

use super::BackupError;
use super::manifest::{MANIFEST, MANIFEST_COPY, Manifest, ObjectRef, digest};
use super::store::{OBJECT_BYTES_MAX, Store, StoreError};

/// Reads the manifest of a backup.
///
/// # Errors
/// [`BackupError::Missing`] if the store contains no backup, and [`BackupError::Gone`] if only the
/// spare copy of the manifest is left.
pub fn read_manifest(store: &dyn Store) -> Result<Manifest, BackupError> {
    match store.get(MANIFEST)? {
        Some((bytes, _)) => Ok(Manifest::decode(&bytes)?),
        None if store.head(MANIFEST_COPY)?.is_some() => Err(BackupError::Gone),
        None => Err(BackupError::Missing),
    }
}

/// Reads the manifest, or its older spare copy if the manifest is damaged or missing.
pub(super) fn salvage_manifest(store: &dyn Store) -> Result<Manifest, BackupError> {
    let result = read_manifest(store);
    if matches!(result, Err(BackupError::Manifest(_) | BackupError::Gone))
        && let Ok(Some((bytes, _))) = store.get(MANIFEST_COPY)
        && let Ok(copy) = Manifest::decode(&bytes)
    {
        return Ok(copy);
    }
    result
}

/// The result of reading an object.
pub(super) enum Fetched {
    /// The uncompressed content.
    Intact(Vec<u8>),
    Damaged {
        fault: &'static str,
    },
}

/// Reads an object, decompresses it if necessary, and verifies its digest.
pub(super) fn fetch_object(
    store: &dyn Store,
    object: &ObjectRef<'_>,
) -> Result<Fetched, StoreError> {
    let Some((bytes, _)) = store.get(&object.name)? else {
        return Ok(Fetched::Damaged { fault: "missing" });
    };
    if digest(&bytes) == object.digest {
        return Ok(Fetched::Intact(bytes));
    }
    // The digest is that of the uncompressed content, so the object may just be compressed.
    if object.bytes <= OBJECT_BYTES_MAX
        && let Ok(content) = unpack_object(&bytes, object.bytes)
        && digest(&content) == object.digest
    {
        return Ok(Fetched::Intact(content));
    }
    Ok(Fetched::Damaged { fault: "not what was written" })
}
