//! Reads a backup and finds what is damaged, without restoring it.
//!
//! The store keeps a list of the objects that were verified, with their versions. An object is read
//! again when the store shows another version of it, and in any case after [`VERIFIED_MAX_MS`],
//! because a disk may change bytes unnoticed.

use std::collections::{BTreeMap, BTreeSet};

use super::logs::logs_in;
use super::manifest::{MANIFEST, ManifestError};
use super::restore::{content_of, read_manifest};
use super::store::Store;
use super::{BackupError, Progress};
use crate::events::now_ms;

/// The list of verified objects.
const VERIFIED: &str = "verified.json";
/// An object counts as verified for this long.
const VERIFIED_MAX_MS: u64 = 7 * 24 * 3600 * 1000;
/// The list is saved after this many bytes, so that an interrupted run continues.
const SAVE_BYTES: u64 = 1 << 30;

/// An object that cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DamagedObject {
    /// Its name.
    pub name: String,
    /// What is wrong with it.
    pub fault: String,
}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// Number of objects in the backup.
    pub objects: u64,
    /// Their length in the store.
    pub bytes: u64,
    /// Bytes that were read now. The others were verified before, and have not changed.
    pub read_bytes: u64,
    /// Damaged objects.
    pub damaged: Vec<DamagedObject>,
    /// The numbers of the logs that the backup has.
    pub logs: Vec<u32>,
}

/// Name of an object, with its version and the time of its verification.
type Known = BTreeMap<String, (String, u64)>;

/// Verifies a backup, with all logs of a server. With `reads_all`, also objects that were verified
/// before.
///
/// # Errors
/// The manifest or the store cannot be read. Damaged objects are no error.
pub fn verify(
    store: &dyn Store,
    reads_all: bool,
    progress: &mut dyn FnMut(Progress),
) -> Result<Verified, BackupError> {
    let mut all = Verified::default();
    for (log, store) in logs_in(store)? {
        all.logs.push(log);
        let Verified { objects, bytes, read_bytes, damaged, .. } =
            match verify_log(&store, reads_all, progress) {
                // The name tells which log it is, and the later logs are verified nevertheless.
                Err(BackupError::Manifest(error @ ManifestError::Damaged(_))) if log > 1 => {
                    without_manifest(error.to_string())
                }
                Err(BackupError::Gone) if log > 1 => without_manifest("missing".to_owned()),
                verified => verified?,
            };
        all.objects += objects;
        all.bytes += bytes;
        all.read_bytes += read_bytes;
        let damaged = damaged.into_iter();
        all.damaged.extend(damaged.map(|d| DamagedObject { name: store.path(&d.name), ..d }));
    }
    Ok(all)
}

/// The result for a log whose manifest is damaged or missing.
fn without_manifest(fault: String) -> Verified {
    let damaged = vec![DamagedObject { name: MANIFEST.to_owned(), fault }];
    Verified { damaged, ..Verified::default() }
}

fn verify_log(
    store: &dyn Store,
    reads_all: bool,
    progress: &mut dyn FnMut(Progress),
) -> Result<Verified, BackupError> {
    let manifest = read_manifest(store)?;
    let before = store.get(VERIFIED)?.and_then(|(bytes, _)| serde_json::from_slice(&bytes).ok());
    let before: Known = before.filter(|_| !reads_all).unwrap_or_default();
    let mut known = Known::new();
    let mut verified = Verified::default();
    let total_bytes = manifest.all().map(|(_, bytes, _)| bytes).sum();
    let mut saved_bytes = 0;
    let mut done_bytes = 0;
    for (name, bytes, expected) in manifest.all() {
        verified.objects += 1;
        done_bytes += bytes;
        let fault = match store.head(&name)? {
            None => Some("missing"),
            Some((stored_bytes, version)) => {
                verified.bytes += stored_bytes;
                let since_ms = now_ms().saturating_sub(VERIFIED_MAX_MS);
                let is_known = |(known, at_ms): &&(String, u64)| {
                    known == version.as_str() && *at_ms >= since_ms
                };
                if let Some(known_before) = before.get(&name).filter(is_known) {
                    // A move to cold storage does not change the version.
                    if stored_bytes > 0 {
                        store.check_readable(&name)?;
                    }
                    known.insert(name, known_before.clone());
                    continue;
                }
                verified.read_bytes += stored_bytes;
                let content = content_of(store, &name, (bytes, expected))?;
                if content.is_ok() {
                    known.insert(name.clone(), (version.as_str().to_owned(), now_ms()));
                }
                content.err()
            }
        };
        let damaged = fault.map(|fault| DamagedObject { name, fault: fault.to_owned() });
        verified.damaged.extend(damaged);
        progress(Progress { done_bytes, total_bytes });
        if verified.read_bytes - saved_bytes >= SAVE_BYTES {
            saved_bytes = verified.read_bytes;
            save(store, &before, &known);
        }
    }
    save(store, &Known::new(), &known);
    if !verified.damaged.is_empty() {
        // Some may have been replaced or pruned meanwhile.
        let now = read_manifest(store)?;
        let names: BTreeSet<_> = now.all().map(|(name, ..)| name).collect();
        verified.damaged.retain(|damaged| names.contains(&damaged.name));
    }
    Ok(verified)
}

/// Saves the list. Without it the next run reads more: the keys may only allow reading.
fn save(store: &dyn Store, before: &Known, known: &Known) {
    let mut all = before.clone();
    all.extend(known.clone());
    if let Ok(bytes) = serde_json::to_vec(&all) {
        let _ = store.put(VERIFIED, bytes);
    }
}
