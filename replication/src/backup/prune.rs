//! Deletes the objects that a backup no longer needs, and removes them from its *manifest* (the
//! index of objects). `plan` decides which objects those are.

use std::time::Duration;

use super::copy::REMOVED_MS;
use super::logs::logs_in;
use super::manifest::{MANIFEST, MANIFEST_COPY, Manifest};
use super::store::Store;
use super::{BackupError, Progress};
use crate::events::now_ms;

/// The maximum number of attempts if other processes keep replacing the manifest.
const ATTEMPTS_MAX: usize = 20;

/// The retention policy of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kept {
    /// How many of the newest checkpoints to keep; 0 is treated as 1. The log can be restored to
    /// each kept checkpoint, and to any later time.
    pub checkpoints: usize,
    /// How far back from now a point-in-time restore must remain possible.
    pub time: Option<Duration>,
}

/// The objects that a prune has deleted, or would delete in a dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Pruned {
    /// The name and size in bytes of each object.
    pub objects: Vec<(String, u64)>,
    /// The manifest after these objects are removed.
    pub manifest: Option<Manifest>,
}

/// Finds the objects that `kept` does not require, and deletes them if `is_confirmed`. Covers every
/// log of a server. The returned manifest is that of log 1.
///
/// # Errors
/// [`BackupError`]. The next prune or copy deletes what is left.
pub fn prune(
    store: &dyn Store,
    mut kept: Kept,
    is_confirmed: bool,
    progress: &mut dyn FnMut(Progress),
) -> Result<Pruned, BackupError> {
    let mode = if is_confirmed { Mode::Delete } else { Mode::DryRun };
    let mut total = Pruned::default();
    for (_, store) in logs_in(store)? {
        let Pruned { objects, manifest } = prune_log(&store, kept, mode, progress)?;
        total.objects.extend(objects.into_iter().map(|(name, bytes)| (store.path(&name), bytes)));
        // Log 1 comes first, so this keeps its manifest.
        total.manifest = total.manifest.or(manifest);

        // The other logs retain everything since log 1's oldest checkpoint, so that all logs can be
        // restored to the same points in time.
        let spans = total.manifest.iter().flat_map(|manifest| &manifest.spans);
        if let Some(oldest) = spans.flat_map(|span| &span.checkpoints).next() {
            let age_ms = now_ms().saturating_sub(oldest.time_ms);
            kept = Kept { checkpoints: 1, time: Some(Duration::from_millis(age_ms)) };
        }
    }
    Ok(total)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    DryRun,
    Delete,
}

fn prune_log(
    store: &dyn Store,
    kept: Kept,
    mode: Mode,
    progress: &mut dyn FnMut(Progress),
) -> Result<Pruned, BackupError> {
    for _ in 0..ATTEMPTS_MAX {
        let (bytes, version) = store.get(MANIFEST)?.ok_or(BackupError::Missing)?;
        let (mut manifest, format) = Manifest::decode_with_format(&bytes)?;
        let now_ms = now_ms();
        let keep_since_ms = kept
            .time
            .map(|time| now_ms.saturating_sub(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)));
        let objects = manifest.prune(keep_since_ms, kept.checkpoints.max(1));
        if mode == Mode::DryRun || objects.is_empty() {
            return Ok(Pruned { objects, manifest: Some(manifest) });
        }

        // Backdate the removal by the grace period, so that the objects are due for deletion now.
        // If this prune is interrupted, the next copy then deletes them.
        let due_ms = now_ms.saturating_sub(REMOVED_MS);
        manifest.removed.extend(objects.iter().map(|(name, _)| (name.clone(), due_ms)));
        let encoded = manifest.encode_as(format);
        if store.replace(MANIFEST, encoded.clone(), Some(&version))?.is_none() {
            // Another process has replaced the manifest, so start over.
            continue;
        }
        // The copy of the manifest must not list deleted objects. An error is ignored, because the
        // copy matters only if the manifest is damaged one day.
        let _ = store.put(MANIFEST_COPY, encoded);

        let total_bytes = objects.iter().map(|(_, bytes)| bytes).sum();
        let mut done_bytes = 0;
        for (name, bytes) in &objects {
            store.delete(name)?;
            done_bytes += bytes;
            progress(Progress { done_bytes, total_bytes });
        }
        return Ok(Pruned { objects, manifest: Some(manifest) });
    }
    Err(BackupError::Busy)
}
