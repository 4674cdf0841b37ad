//! Reads a backup and finds what is damaged, without restoring it.
//!
//! The store keeps a list of the objects that were verified, with their versions. An object is read
//! again when its version changes, and in any case after [`REVERIFY_AFTER_MS`], because a disk may
//! change bytes unnoticed.
//!
//! The manifest lists the objects of a log, and keeps its older entries in separate objects, its
//! pages. Its outline is a summary in memory, from which the pages are read one at a time.
//!
//! Bounds: the outline of the manifest, one object, and [`VERIFICATIONS_MAX`] entries of that list.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_datadir::wall_clock::now_ms;
use serde::{Deserialize, Serialize, Serializer};

use super::elements::disk_order;
use super::fetch::{Fetched, fetch_object, read_outline, retry_if_busy};
use super::history::LogBackup;
use super::logs::{LogStore, logs_in};
use super::manifest::{Checkpoint, MANIFEST, ManifestError, ObjectRef, Span};
use super::omitted::{Listing, Omitted, complete};
use super::outline::Outline;
use super::pages::find_damaged_pages;
use super::store::Store;
use super::{BackupError, Progress};

/// The name of the object that lists the verified objects.
const VERIFIED_LIST: &str = "verified.json";
/// An object counts as verified for this long.
const REVERIFY_AFTER_MS: u64 = 7 * 24 * 3600 * 1000;
/// The list is saved after this many bytes, so that an interrupted verification can resume.
const SAVE_BYTES: u64 = 1 << 30;
/// A long list costs more to save, so it also waits until this much was read for each entry.
const SAVE_BYTES_PER_ENTRY: u64 = 64 << 10;
/// The list has at most this many objects. Each verification reads the others again.
const VERIFICATIONS_MAX: usize = 1_000_000;

/// An object that cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DamagedObject {
    /// The object's name.
    pub name: String,
    /// What is wrong with the object.
    pub fault: String,
}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// Number of objects in the backup.
    pub objects: u64,
    /// The total stored size of the objects.
    pub bytes: u64,
    /// The bytes that this verification has read. The remaining objects were verified earlier, and
    /// are unchanged.
    pub read_bytes: u64,
    /// Damaged objects.
    pub damaged: Vec<DamagedObject>,
    /// The numbers of the logs that the backup has.
    pub logs: Vec<u32>,
    /// Intact objects that a running or interrupted copy has not added to the manifest yet. A
    /// restore includes them.
    pub unlisted_objects: u64,
    /// The store's error, if it has refused to list its objects. Objects that the manifest omits
    /// then go unnoticed.
    pub refused_listing: Option<String>,
}

/// The version of an object that was found intact, and the time of that check in milliseconds since
/// 1970. Stored as an array.
#[derive(Clone, Serialize, Deserialize)]
struct Verification(String, u64);

/// The content of [`VERIFIED_LIST`], keyed by object name.
type Verifications = BTreeMap<String, Verification>;

/// Which objects are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    NotRecentlyVerified,
}

/// Verifies every log in a backup. If `reads_all` is set, recently verified objects are read again
/// too.
///
/// # Errors
/// The manifest or the store cannot be read. Damaged objects are reported in the result instead.
pub fn verify(
    store: &dyn Store,
    reads_all: bool,
    progress: &mut dyn FnMut(Progress),
) -> Result<Verified, BackupError> {
    let scope = if reads_all { Scope::All } else { Scope::NotRecentlyVerified };
    let mut total = Verified::default();
    for (log, store) in logs_in(store)? {
        let verified = match verify_log(&store, scope, progress) {
            // A bad manifest of an additional log is reported as one damaged object, so that the
            // remaining logs are still verified.
            Err(BackupError::Manifest(error @ ManifestError::Damaged(_))) if log > 1 => {
                damaged_manifest_result(error.to_string())
            }
            Err(BackupError::Gone) if log > 1 => damaged_manifest_result("missing".to_owned()),
            // Both copies of a page are lost, so the objects are unknown.
            Err(error @ BackupError::Damaged { .. }) => {
                let mut verified = damaged_manifest_result(error.to_string());
                verified.damaged.extend(damaged_pages(&store)?);
                verified
            }
            result => result?,
        };

        total.logs.push(log);
        total.objects += verified.objects;
        total.bytes += verified.bytes;
        total.read_bytes += verified.read_bytes;
        total.unlisted_objects += verified.unlisted_objects;
        total.refused_listing = total.refused_listing.or(verified.refused_listing);
        for DamagedObject { name, fault } in verified.damaged {
            total.damaged.push(DamagedObject { name: store.path(&name), fault });
        }
    }
    for log in LogBackup::absent_logs(store)? {
        let name = LogStore::new(store, log).path(MANIFEST);
        let fault = format!("missing: the server has a log {log}, and the backup lacks it");
        total.damaged.push(DamagedObject { name, fault });
    }
    Ok(total)
}

/// The result for a log whose manifest is damaged or missing.
fn damaged_manifest_result(fault: String) -> Verified {
    let damaged = vec![DamagedObject { name: MANIFEST.to_owned(), fault }];
    Verified { damaged, ..Verified::default() }
}

fn damaged_pages(store: &dyn Store) -> Result<Vec<DamagedObject>, BackupError> {
    let faults = find_damaged_pages(store, MANIFEST)?.into_iter();
    Ok(faults.map(|(name, fault)| DamagedObject { name, fault: fault.to_owned() }).collect())
}

/// Checks the objects and checkpoints of one log, and whether its manifest is intact and current.
fn verify_log(
    store: &dyn Store,
    scope: Scope,
    progress: &mut dyn FnMut(Progress),
) -> Result<Verified, BackupError> {
    let mut outline = read_outline(store)?;
    let Listing { omitted, refusal, .. } = complete(store, &outline)?;
    let previous = match store.get(VERIFIED_LIST)? {
        Some((bytes, _)) if scope != Scope::All => {
            // An unreadable list only means that all objects are read again.
            serde_json::from_slice(&bytes).unwrap_or_default()
        }
        _ => Verifications::new(),
    };
    let mut verifier = LogVerifier {
        store,
        previous,
        current: Verifications::new(),
        result: Verified::default(),
        progress: Progress { done_bytes: 0, total_bytes: outline.bytes() },
        read_bytes_at_save: 0,
        reached: (0, 0),
    };
    loop {
        match verifier.check_batches(&outline, progress) {
            // A prune has replaced the next page.
            Err(BackupError::Busy) => outline = read_outline(store)?,
            checked => break checked?,
        }
    }
    let checkpoints = outline.sparse.spans.iter().flat_map(|span| &span.checkpoints);
    for part in checkpoints.flat_map(Checkpoint::part_refs) {
        verifier.advance(part, progress)?;
    }
    verifier.previous.clear();
    verifier.save();

    let mut verified = verifier.result;
    verified.refused_listing = refusal.as_ref().map(ToString::to_string);
    let lacks_checkpoint =
        |outline: &Outline| outline.sparse.spans.last().is_some_and(Span::lacks_checkpoint);
    if !verified.damaged.is_empty() {
        // An object that was replaced or pruned meanwhile is not damaged.
        let names: BTreeSet<_> = verified.damaged.iter().map(|one| one.name.as_str()).collect();
        let listed = retry_if_busy(|| read_outline(store)?.listed_among(store, &names))?;
        verified.damaged.retain(|damaged| listed.contains(&damaged.name));
    }
    verified.damaged.extend(damaged_pages(store)?);
    // A running copy adds the checkpoint after the objects.
    if lacks_checkpoint(&outline) && lacks_checkpoint(&read_outline(store)?) {
        let fault = "incomplete: the newest objects are compacted, and their checkpoint was not \
                     copied yet";
        verified.damaged.push(DamagedObject { name: MANIFEST.to_owned(), fault: fault.to_owned() });
    }
    match omitted {
        Some(omitted) if omitted.is_outdated => verified.damaged.push(outdated_manifest(&omitted)),
        Some(omitted) => verified.unlisted_objects = omitted.objects,
        None => {}
    }
    Ok(verified)
}

/// Reports as damage that the manifest is not the newest one that was stored.
fn outdated_manifest(Omitted { objects, lsns, .. }: &Omitted) -> DamagedObject {
    let what = if lsns.is_empty() {
        "`manifest-copy.json` is newer".to_owned()
    } else {
        let (start, end) = (lsns.start, lsns.end);
        format!("it omits {objects} intact objects, with the records from LSN {start} to {end}")
    };
    let fault = format!(
        "outdated: {what}. Put the newest manifest back, or let the log continue the backup. \
         `restore --salvage` restores these objects too"
    );
    DamagedObject { name: MANIFEST.to_owned(), fault }
}

/// The state of one verification run over one log.
struct LogVerifier<'a> {
    store: &'a dyn Store,
    /// The entries of earlier runs, for the objects that this run has not reached yet.
    previous: Verifications,
    /// The objects that this run has found intact, or has skipped.
    current: Verifications,
    result: Verified,
    progress: Progress,
    read_bytes_at_save: u64,
    /// The segment and offset at which the last checked object of batches ends. The run continues
    /// there if it has to read the manifest again.
    reached: (u64, u64),
}

#[derive(PartialEq, Eq)]
enum CheckOutcome {
    Done,
    /// The object was verified recently, and has not changed since.
    Skipped,
}

impl LogVerifier<'_> {
    /// Checks the objects that hold the log's batches, from `reached` on.
    fn check_batches(
        &mut self,
        outline: &Outline,
        report: &mut dyn FnMut(Progress),
    ) -> Result<(), BackupError> {
        let reached = self.reached;
        for run in outline.runs(self.store, |_, end| disk_order(end) > reached) {
            for object in run? {
                self.advance(object.to_ref(), report)?;
                self.reached = disk_order(object.end);
            }
        }
        Ok(())
    }

    /// Checks an object, reports the progress, and saves the list if that is due.
    fn advance(
        &mut self,
        object: ObjectRef<'_>,
        report: &mut dyn FnMut(Progress),
    ) -> Result<(), BackupError> {
        let Progress { done_bytes, total_bytes } = self.progress;
        self.progress.done_bytes = done_bytes.saturating_add(object.bytes).min(total_bytes);
        if self.check(object)? == CheckOutcome::Skipped {
            return Ok(());
        }
        report(self.progress);
        let save_bytes = SAVE_BYTES.max(self.entry_count() as u64 * SAVE_BYTES_PER_ENTRY);
        if self.result.read_bytes - self.read_bytes_at_save >= save_bytes {
            self.read_bytes_at_save = self.result.read_bytes;
            self.save();
        }
        Ok(())
    }

    fn entry_count(&self) -> usize {
        self.previous.len() + self.current.len()
    }

    fn remember(&mut self, name: String, verification: Verification) {
        if self.entry_count() < VERIFICATIONS_MAX {
            self.current.insert(name, verification);
        }
    }

    /// Saves the list. Errors are ignored, because the credentials may be read-only. The next run
    /// then rereads more objects.
    fn save(&self) {
        let mut bytes = Vec::new();
        let entries = self.current.iter().chain(&self.previous);
        if serde_json::Serializer::new(&mut bytes).collect_map(entries).is_ok() {
            let _ = self.store.put(VERIFIED_LIST, bytes);
        }
    }

    /// Counts an object, and reads it unless it was verified recently. Damage goes into `result`.
    fn check(&mut self, object: ObjectRef<'_>) -> Result<CheckOutcome, BackupError> {
        self.result.objects += 1;
        let previous = self.previous.remove(&object.name);
        let Some((stored_bytes, version)) = self.store.head(&object.name)? else {
            self.add_damaged(object.name, "missing");
            return Ok(CheckOutcome::Done);
        };
        self.result.bytes += stored_bytes;

        let oldest_valid_ms = now_ms().saturating_sub(REVERIFY_AFTER_MS);
        if let Some(Verification(verified_version, verified_ms)) = previous
            && verified_version == version.as_str()
            && verified_ms >= oldest_valid_ms
        {
            // Moving an object to cold storage keeps its version, so check that it is readable.
            if stored_bytes > 0 {
                self.store.check_readable(&object.name)?;
            }
            self.remember(object.name, Verification(verified_version, verified_ms));
            return Ok(CheckOutcome::Skipped);
        }

        self.result.read_bytes += stored_bytes;
        match fetch_object(self.store, &object)? {
            Fetched::Intact(_) => {
                let verification = Verification(version.as_str().to_owned(), now_ms());
                self.remember(object.name, verification);
            }
            Fetched::Damaged { fault } => self.add_damaged(object.name, fault),
        }
        Ok(CheckOutcome::Done)
    }

    fn add_damaged(&mut self, name: String, fault: &str) {
        self.result.damaged.push(DamagedObject { name, fault: fault.to_owned() });
    }
}
