//! The content of one simulated file: its durable bytes, and every version of each sector written
//! since.
//!
//! This module decides which versions become durable and which are lost.
//!
//! Invariants
//!  IMAGE-1. `durable` changes only by a completed durable write, by a sync, by a resize, or when
//!           a test modifies the file directly.
//!           Test: `a_durable_write_covers_only_itself`.
//!  IMAGE-2. A sync does not cover writes in flight. Test:
//!      `a_sync_does_not_cover_writes_in_flight`.
//!  IMAGE-3. After a failed sync, a later sync makes the affected bytes durable only if a direct
//!           read found them on the medium. Test: `a_failed_sync_is_not_repaired_by_the_next`.
//!  IMAGE-4. `durable` is never longer than `len`. Asserted in `after_cut`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::outcome::{Candidate, Outcome};
use super::random::Digest;

/// The unit that the medium writes completely or not at all.
pub const SECTOR_BYTES: usize = 512;

/// The state of a sector version that is not durable yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Durability {
    /// Part of a durable write that has not completed yet.
    InFlight,
    /// In the cache. The next sync makes it durable.
    Dirty,
    /// Its write or sync failed. It is in the cache and perhaps on the medium.
    Unknown,
    /// In the cache and not on the medium: a direct read did not find it there, or its write was
    /// lost without an error.
    CacheOnly,
}

/// The source of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum View {
    /// The page cache.
    Cache,
    /// The medium.
    Medium,
}

struct Version {
    /// The ID of the write that created this version.
    write: u64,
    /// The bytes of the whole write, shared by its sectors.
    bytes: Arc<[u8]>,
    /// Where this sector starts in `bytes`.
    start: usize,
    durability: Durability,
}

impl Version {
    fn sector(&self) -> &[u8] {
        &self.bytes[self.start..self.start + SECTOR_BYTES]
    }
}

/// The content of one file, on the medium and in the cache.
pub(super) struct Image {
    durable: Vec<u8>,
    /// The length that a reader sees. Bytes between the end of `durable` and `len` are zero unless
    /// they have a version.
    len: usize,
    /// The unsynced versions, keyed by sector number, oldest first.
    unsynced: BTreeMap<usize, Vec<Version>>,
    /// Unreadable sectors, with the time (by the monotonic clock) at which they become readable. A
    /// write also makes them readable.
    unreadable: BTreeMap<usize, u64>,
    /// The unreadable sectors that cannot be written either.
    broken: BTreeSet<usize>,
    /// An old copy that the cache returns instead of newer bytes.
    stale: Option<Vec<u8>>,
}

impl Image {
    /// A new file of zeros whose length is not durable yet.
    pub(super) fn zeros(len: usize) -> Image {
        Image { len, ..Image::durable(Vec::new()) }
    }

    pub(super) fn durable(bytes: Vec<u8>) -> Image {
        Image {
            len: bytes.len(),
            durable: bytes,
            unsynced: BTreeMap::new(),
            unreadable: BTreeMap::new(),
            broken: BTreeSet::new(),
            stale: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Reads up to the end of the file and returns the number of bytes read.
    pub(super) fn read(&self, out: &mut [u8], offset: usize, view: View) -> usize {
        let end = self.len.min(offset.saturating_add(out.len()));
        if offset >= end {
            return 0;
        }
        let out = &mut out[..end - offset];
        out.fill(0);

        if view == View::Cache
            && let Some(stale) = &self.stale
        {
            copy_available(stale, offset, out);
            return out.len();
        }

        copy_available(&self.durable, offset, out);
        for (sector, versions) in self.unsynced.range(sectors(offset..end)) {
            let newest_visible = versions.iter().rfind(|version| {
                view == View::Cache || version.durability != Durability::CacheOnly
            });
            let Some(version) = newest_visible else { continue };
            let start = sector * SECTOR_BYTES;
            let shown = offset.max(start)..end.min(start + SECTOR_BYTES);
            let part = &version.sector()[shown.start - start..shown.end - start];
            out[shown.start - offset..shown.end - offset].copy_from_slice(part);
        }
        out.len()
    }

    /// The content as the cache shows it.
    pub(super) fn content(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len];
        self.read(&mut bytes, 0, View::Cache);
        bytes
    }

    /// Decides which `Unknown` versions in a range are on the medium, before a direct read
    /// returns them.
    pub(super) fn resolve_unknown(&mut self, range: Range<usize>, outcome: &mut Outcome) {
        for (_, versions) in self.unsynced.range_mut(sectors(range)) {
            for version in versions.iter_mut().filter(|v| v.durability == Durability::Unknown) {
                // A version that is on the medium becomes `Dirty`, so the next sync makes it
                // durable (IMAGE-3).
                let is_on_medium = outcome.keeps_sector(version.write);
                version.durability =
                    if is_on_medium { Durability::Dirty } else { Durability::CacheOnly };
            }
        }
    }

    /// Adds a version of each sector. Offset and length are whole sectors.
    pub(super) fn write(
        &mut self,
        write: u64,
        bytes: &[u8],
        offset: usize,
        durability: Durability,
    ) {
        let bytes: Arc<[u8]> = bytes.into();
        self.len = self.len.max(offset + bytes.len());
        for start in (0..bytes.len()).step_by(SECTOR_BYTES) {
            let version = Version { write, bytes: Arc::clone(&bytes), start, durability };
            let sector = (offset + start) / SECTOR_BYTES;
            self.unsynced.entry(sector).or_default().push(version);
            self.unreadable.remove(&sector);
        }
    }

    /// Completes a durable write that ends at `end`. Makes its bytes durable, and the length of the
    /// file up to `end`.
    pub(super) fn complete_durable_write(&mut self, write: u64, end: usize) {
        self.grow_durable(end);
        self.make_newest_durable(|v| v.write == write);
    }

    /// Sets the state of a write's versions in a range.
    pub(super) fn set_durability(
        &mut self,
        write: u64,
        range: Range<usize>,
        durability: Durability,
    ) {
        for (_, versions) in self.unsynced.range_mut(sectors(range)) {
            for version in versions.iter_mut().filter(|v| v.write == write) {
                version.durability = durability;
            }
        }
    }

    /// Removes the versions of a write in a range.
    pub(super) fn remove_versions(&mut self, write: u64, range: Range<usize>) {
        for sector in sectors(range) {
            if let Some(versions) = self.unsynced.get_mut(&sector) {
                versions.retain(|version| version.write != write);
            }
        }
        self.unsynced.retain(|_, versions| !versions.is_empty());
    }

    /// Writes whole sectors directly to the medium.
    pub(super) fn write_medium(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        self.grow_durable(end);
        self.len = self.len.max(end);
        self.durable[offset..end].copy_from_slice(bytes);
    }

    /// Sets the length. What lies beyond it is gone at once, also from the medium.
    pub(super) fn resize(&mut self, len: usize) {
        let sector_count = len.div_ceil(SECTOR_BYTES);
        self.len = len;
        self.durable.truncate(len);
        self.unsynced.split_off(&sector_count);
        self.unreadable.split_off(&sector_count);
        self.broken.split_off(&sector_count);
    }

    /// Makes the length and all dirty versions durable.
    pub(super) fn sync(&mut self) {
        self.grow_durable(self.len);
        self.make_newest_durable(|v| v.durability == Durability::Dirty);
    }

    /// Fails a sync: the state of all dirty versions becomes unknown.
    pub(super) fn fail_sync(&mut self) {
        for version in self.unsynced.values_mut().flatten() {
            if version.durability == Durability::Dirty {
                version.durability = Durability::Unknown;
            }
        }
    }

    /// The file after a power cut.
    pub(super) fn after_cut(&self, outcome: &mut Outcome) -> Image {
        assert!(self.durable.len() <= self.len, "IMAGE-4");
        let mut bytes = self.durable.clone();
        bytes.resize(self.len, 0);

        for (sector, versions) in &self.unsynced {
            let possible: Vec<&Version> =
                versions.iter().filter(|v| v.durability != Durability::CacheOnly).collect();
            let candidates: Vec<Candidate<'_>> =
                possible.iter().map(|v| Candidate { write: v.write, bytes: v.sector() }).collect();
            let start = sector * SECTOR_BYTES;
            let before = &bytes[start..start + SECTOR_BYTES];
            if let Some(surviving) = outcome.surviving_version(before, &candidates) {
                copy_to_sector(&mut bytes, *sector, possible[surviving]);
            }
        }

        bytes.truncate(outcome.surviving_len(self.durable.len(), self.len));
        Image {
            unreadable: self.unreadable.clone(),
            broken: self.broken.clone(),
            ..Image::durable(bytes)
        }
    }

    /// Adds the content to a digest.
    pub(super) fn digest(&self, digest: &mut Digest) {
        if self.unsynced.is_empty() && self.durable.len() == self.len {
            digest.add_bytes(&self.durable);
        } else {
            digest.add_bytes(&self.content());
        }
    }

    /// Makes the sectors of a range unreadable until they are written again or the monotonic clock
    /// reaches `until_ms`.
    pub(super) fn make_unreadable(&mut self, range: Range<usize>, until_ms: u64) {
        self.unreadable.extend(sectors(range).map(|sector| (sector, until_ms)));
    }

    /// Makes the sectors of a range unreadable and unwritable permanently.
    pub(super) fn break_sectors(&mut self, range: Range<usize>) {
        self.make_unreadable(range.clone(), u64::MAX);
        self.broken.extend(sectors(range));
    }

    /// Whether every sector of a range can be written.
    pub(super) fn is_writable(&self, range: Range<usize>) -> bool {
        self.broken.range(sectors(range)).next().is_none()
    }

    /// Whether every sector of a range can be read.
    pub(super) fn is_readable(&self, range: Range<usize>, elapsed_ms: u64) -> bool {
        self.unreadable.range(sectors(range)).all(|(_, until_ms)| *until_ms <= elapsed_ms)
    }

    /// If `stale`, the cache keeps its current content, even after writes. If not, it follows the
    /// writes again.
    pub(super) fn set_stale(&mut self, stale: bool) {
        self.stale = stale.then(|| self.content());
    }

    /// Flips a bit on the medium and in every version.
    pub(super) fn flip_bit(&mut self, bit: usize) {
        let offset = bit / 8;
        let mask = 1 << (bit % 8);
        assert!(offset < self.len, "the file is shorter");
        if let Some(byte) = self.durable.get_mut(offset) {
            *byte ^= mask;
        }
        for version in self.unsynced.get_mut(&(offset / SECTOR_BYTES)).into_iter().flatten() {
            Arc::make_mut(&mut version.bytes)[version.start + offset % SECTOR_BYTES] ^= mask;
        }
    }

    /// Sets the length and makes everything durable. Afterwards every sector can be read and
    /// written.
    pub(super) fn truncate(&mut self, len: usize) {
        let mut bytes = self.content();
        bytes.resize(len, 0);
        *self = Image::durable(bytes);
    }

    fn grow_durable(&mut self, len: usize) {
        if self.durable.is_empty() {
            // `vec!` gets zeroed memory from the allocator. Most files are created this way, and
            // tests create many.
            self.durable = vec![0; len];
        } else {
            self.durable.resize(len.max(self.durable.len()), 0);
        }
    }

    /// Makes the newest matching version of each sector durable and removes the older ones.
    fn make_newest_durable(&mut self, matches: impl Fn(&Version) -> bool) {
        self.unsynced.retain(|sector, versions| {
            if let Some(newest) = versions.iter().rposition(&matches) {
                copy_to_sector(&mut self.durable, *sector, &versions[newest]);
                versions.drain(..=newest);
            }
            !versions.is_empty()
        });
    }
}

/// The sectors that a range of bytes touches.
fn sectors(range: Range<usize>) -> Range<usize> {
    range.start / SECTOR_BYTES..range.end.div_ceil(SECTOR_BYTES)
}

/// Copies `source` from `offset` on to the start of `out`, until one of the two ends.
fn copy_available(source: &[u8], offset: usize, out: &mut [u8]) {
    let available = source.get(offset..).unwrap_or_default();
    let length = available.len().min(out.len());
    out[..length].copy_from_slice(&available[..length]);
}

/// Copies a version to its sector in `bytes`.
fn copy_to_sector(bytes: &mut [u8], sector: usize, version: &Version) {
    let start = sector * SECTOR_BYTES;
    bytes[start..start + SECTOR_BYTES].copy_from_slice(version.sector());
}
