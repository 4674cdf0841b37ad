//! Reads the objects and the manifest of a backup, and verifies their checksums.
//!
//! An outline is the manifest as it is held in memory, without the entries of most old objects.
//! Those are in pages, which are separate objects.

use std::io::{self, Cursor, Read};

use cairnlog_format::packed::{unpack_object, unpacked_bytes};

use super::BackupError;
use super::manifest::{Checkpoint, MANIFEST, MANIFEST_COPY, Manifest, ObjectRef, digest};
use super::outline::Outline;
use super::pages::{ATTEMPTS_MAX, IsEnough, Loaded, PageCache, salvage_pages};
use super::parallel::{READERS_MAX, in_order};
use super::store::{OBJECT_BYTES_MAX, Store, StoreError};

/// Reads the manifest of a backup, with all its entries. That takes about 200 bytes of memory for
/// each object.
///
/// # Errors
/// [`BackupError::Missing`] if the store contains no backup, and [`BackupError::Gone`] if only the
/// spare copy of the manifest is left.
pub fn read_manifest(store: &dyn Store) -> Result<Manifest, BackupError> {
    retry_if_busy(|| read_outline(store)?.into_whole(store))
}

/// Repeats a read of an outline and of its pages, if an edit replaces one of them meanwhile.
pub(super) fn retry_if_busy<T>(
    read: impl Fn() -> Result<T, BackupError>,
) -> Result<T, BackupError> {
    for _ in 1..ATTEMPTS_MAX {
        match read() {
            Err(BackupError::Busy) => {}
            result => return result,
        }
    }
    read()
}

/// Reads and checks the manifest of a backup, and keeps only its outline.
///
/// # Errors
/// As for [`read_manifest`].
pub fn read_outline(store: &dyn Store) -> Result<Outline, BackupError> {
    outline_of(store, PageCache::default().load(store, MANIFEST))
}

/// Like [`read_outline`], but does not read the pages that an `earlier` outline has abridged.
pub(super) fn reread_outline(store: &dyn Store, earlier: &Outline) -> Result<Outline, BackupError> {
    outline_of(store, PageCache::knowing(earlier).load(store, MANIFEST))
}

/// Like [`read_outline`], but skips the old pages of a tiered log if the others are enough.
pub(super) fn read_suffix(
    store: &dyn Store,
    is_enough: &mut IsEnough<'_>,
) -> Result<Outline, BackupError> {
    outline_of(store, PageCache::default().load_suffix(store, is_enough))
}

fn outline_of(
    store: &dyn Store,
    loaded: Result<Loaded, BackupError>,
) -> Result<Outline, BackupError> {
    match loaded {
        Ok(loaded) => Ok(loaded.outline),
        Err(BackupError::Missing) if store.head(MANIFEST_COPY)?.is_some() => Err(BackupError::Gone),
        Err(error) => Err(error),
    }
}

/// Reads the manifest, or its older spare copy if the manifest is damaged or missing. Either may
/// have lost pages.
pub(super) fn salvage_outline(store: &dyn Store) -> Result<Outline, BackupError> {
    let result = read_outline(store);
    if result.as_ref().is_err_and(is_damage) {
        for name in [MANIFEST, MANIFEST_COPY] {
            if let Some(outline) = if_usable(salvage_pages(store, name))? {
                return Ok(outline);
            }
        }
    }
    result
}

/// Whether [`salvage_outline`] has to do without the manifest as it is stored.
pub(super) fn is_manifest_damaged(store: &dyn Store) -> Result<bool, BackupError> {
    match read_outline(store) {
        Ok(_) => Ok(false),
        Err(error) if is_damage(&error) => Ok(true),
        Err(error) => Err(error),
    }
}

fn is_damage(error: &BackupError) -> bool {
    matches!(error, BackupError::Manifest(_) | BackupError::Damaged { .. } | BackupError::Gone)
}

/// For a read that the caller can do without. `None` if the object is missing, damaged or refused.
/// A transient error stays an error, because it proves none of these.
pub(super) fn if_usable<T>(read: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(BackupError::Store(error)) if error.may_pass() => Err(error.into()),
        Err(error @ (BackupError::Busy | BackupError::Replaced)) => Err(error),
        Err(_) => Ok(None),
    }
}

/// An object that the store has returned, and that has passed its digest.
pub(super) struct Download {
    /// The uncompressed content.
    pub(super) content: Vec<u8>,
    /// The length in the store.
    pub(super) stored_bytes: u64,
}

/// The result of reading an object.
pub(super) enum Fetched {
    Intact(Download),
    Damaged { fault: &'static str },
}

/// Reads an object, decompresses it if necessary, and verifies its digest.
pub(super) fn fetch_object(
    store: &dyn Store,
    object: &ObjectRef<'_>,
) -> Result<Fetched, StoreError> {
    let Some(bytes) = store.get_content(&object.name)? else {
        return Ok(Fetched::Damaged { fault: "missing" });
    };
    let stored_bytes = bytes.len() as u64;
    // The digest is that of the uncompressed content.
    if unpacked_bytes(&bytes) == Some(object.bytes)
        && object.bytes <= OBJECT_BYTES_MAX
        && let Ok(content) = unpack_object(&bytes, object.bytes)
        && digest(&content) == object.digest
    {
        return Ok(Fetched::Intact(Download { content, stored_bytes }));
    }
    if digest(&bytes) == object.digest {
        return Ok(Fetched::Intact(Download { content: bytes, stored_bytes }));
    }
    Ok(Fetched::Damaged { fault: "not what was written" })
}

/// Reads an object, and fails if it is damaged.
pub(super) fn read_intact(
    store: &dyn Store,
    object: ObjectRef<'_>,
) -> Result<Vec<u8>, BackupError> {
    Ok(download_intact(store, object)?.content)
}

/// Like [`read_intact`], with all that an entry of the index needs.
pub(super) fn download_intact(
    store: &dyn Store,
    object: ObjectRef<'_>,
) -> Result<Download, BackupError> {
    match fetch_object(store, &object)? {
        Fetched::Intact(download) => Ok(download),
        Fetched::Damaged { fault } => Err(BackupError::Damaged { name: object.name, fault }),
    }
}

/// Reads objects ahead of `consume`, in any kind of store: see [`in_order`].
pub(super) fn read_ahead<T: Sync, R: Send, X>(
    items: &[T],
    work: &(dyn Fn(&T) -> R + Sync),
    consume: impl FnOnce(&mut dyn Iterator<Item = R>) -> X,
) -> X {
    in_order(READERS_MAX, items, work, consume)
}

/// Passes the content of a checkpoint to `read`, with one part in memory at a time.
pub(super) fn read_checkpoint<T>(
    store: &dyn Store,
    checkpoint: &Checkpoint,
    read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
) -> Result<T, BackupError> {
    let parts = checkpoint.part_refs();
    read(&mut CheckpointContent { store, parts, part: Cursor::default() }).map_err(|error| {
        error.downcast().unwrap_or_else(|error| BackupError::Checkpoint(error.to_string()))
    })
}

struct CheckpointContent<'a, P> {
    store: &'a dyn Store,
    /// The parts after `part`.
    parts: P,
    part: Cursor<Vec<u8>>,
}

impl<'a, P: Iterator<Item = ObjectRef<'a>>> Read for CheckpointContent<'a, P> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.part.position() == self.part.get_ref().len() as u64
            && let Some(next) = self.parts.next()
        {
            self.part = Cursor::new(read_intact(self.store, next).map_err(io::Error::other)?);
        }
        self.part.read(buffer)
    }
}
