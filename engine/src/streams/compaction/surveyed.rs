//! Remembers the segments that a routine round of compaction need not read, because they have too
//! few dead records.
//!
//! A segment is *surveyed* once a round has rewritten it, or has found that too little of it can
//! go. The pass that packs it or writes its parity finds that too (`format::surveyor`). It stays
//! surveyed until its file changes, or one of a sample of its live records dies
//! (`format::watched`). An entry refers to no checkpoint, and is compared with the present log in
//! each round. So a truncation, a repair or an older version need not update it. Records that a
//! rollback revives only lower the gain. An entry whose watched records have begun to die is
//! outdated, and still tells the round how far that has gone.
//!
//! Invariants
//!  SURVEYED-1. An entry only makes a routine round leave a segment out. An erasure, and a round on
//!      a full disk, read every segment. Test: `an_erasure_reads_surveyed_segments_too`.
//!      Rounds by a later checkpoint trust only each other's entries (LATER-2).
//!
//! Bounds: one entry for each segment, in memory only during a round, or on a full follower.
//! Crash: leaves an earlier file or none, which only repeats work.

use std::collections::BTreeMap;
use std::io;

use crate::directory::files::{NewFile, read_blocks};
use crate::disk::{Access, Aligned};
use crate::format::bytes::round_up;
use crate::format::living::LivingRecords;
use crate::format::surveyed::{
    BLOCK_BYTES, SURVEYED_FILE_NAME, SurveyedEntries, SurveyedEntry, decode_file, encode_file,
};
use crate::format::watched::WatchedRecords;
use crate::format::{to_u64, to_usize};
use crate::log::shared::LogShared;
use crate::segment::Segment;

/// No entry is longer in the file.
const ENTRY_BYTES_MAX: u64 = 2048;
/// The file may also have this many bytes for segments that were dropped since it was written.
const DROPPED_BYTES_MAX: u64 = 16 << 20;
/// Within a round, the file is written after segments of this total length were surveyed.
const UNSAVED_BYTES_MIN: u64 = 16 << 20;
/// That length grows by this for each entry, so that the writes stay a small share of the reads.
const UNSAVED_BYTES_PER_ENTRY: u64 = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct SurveyedSegments {
    entries: SurveyedEntries,
    /// The watched records of the outdated entries, by the number of their segment.
    outdated: BTreeMap<u64, WatchedRecords>,
    /// Whether the entries differ from those in the file.
    is_changed: bool,
    /// The length of the segments that were surveyed since the file was written.
    unsaved_bytes: u64,
}

impl SurveyedSegments {
    /// Reads the file, and keeps the entries that still hold. A damaged file counts as empty.
    pub(super) fn load(shared: &LogShared, live: &LivingRecords) -> SurveyedSegments {
        let entries = read_file(shared).unwrap_or_default();
        SurveyedSegments { entries, ..SurveyedSegments::default() }.still_valid(shared, live)
    }

    /// Keeps the entries whose file is unchanged, and whose watched records are alive.
    pub(super) fn still_valid(self, shared: &LogShared, live: &LivingRecords) -> Self {
        let mut entries = self.entries;
        let stored_count = entries.len();
        let mut outdated = BTreeMap::new();
        entries.retain(|number, entry| {
            let Some(segment) = shared.reads.segments().get(*number) else { return false };
            if entry.fingerprint != fingerprint(&segment) {
                return false;
            }
            // An earlier round may have had a later checkpoint, with streams that this one lacks.
            let is_later = segment.extent().end_lsn > live.horizon_lsn();
            let holds = is_later || entry.watched.are_alive(live);
            if !holds {
                outdated.insert(*number, entry.watched.clone());
            }
            holds
        });
        let is_changed = entries.len() < stored_count;
        SurveyedSegments { entries, outdated, is_changed, unsaved_bytes: 0 }
    }

    /// Adds the entry that the pass for packing or parity has left with a segment. The segment must
    /// end at or before the checkpoint of `live`.
    pub(super) fn adopt(&mut self, segment: &Segment, live: &LivingRecords) {
        let Some(watched) = segment.take_watched() else { return };
        if watched.are_alive(live) {
            let entry = SurveyedEntry { fingerprint: fingerprint(segment), watched };
            self.entries.insert(segment.number(), entry);
            self.is_changed = true;
        } else {
            self.outdated.insert(segment.number(), watched);
        }
    }

    /// Takes the watched records of a segment whose entry is outdated.
    pub(super) fn take_outdated(&mut self, segment: &Segment) -> Option<WatchedRecords> {
        self.outdated.remove(&segment.number())
    }

    pub(super) fn has(&self, segment: &Segment) -> bool {
        self.entries.contains_key(&segment.number())
    }

    /// Notes that a segment is surveyed, and writes the file if that is due.
    pub(super) fn add(&mut self, shared: &LogShared, segment: &Segment, watched: WatchedRecords) {
        let entry = SurveyedEntry { fingerprint: fingerprint(segment), watched };
        if self.entries.get(&segment.number()) == Some(&entry) {
            return;
        }
        self.entries.insert(segment.number(), entry);
        self.is_changed = true;
        self.unsaved_bytes += segment.file_bytes();
        let due_bytes = UNSAVED_BYTES_MIN + UNSAVED_BYTES_PER_ENTRY * to_u64(self.entries.len());
        if self.unsaved_bytes >= due_bytes {
            self.save(shared);
        }
    }

    /// Writes the file if it is out of date, but takes no space from a full disk. After a failure,
    /// the next round only reads more.
    pub(super) fn save(&mut self, shared: &LogShared) {
        let is_full = shared.space.is_full();
        if self.is_changed && !is_full && shared.health.check_changes_allowed().is_ok() {
            self.is_changed = write_file(shared, &self.entries).is_err();
            self.unsaved_bytes = 0;
        }
    }
}

/// A hash that changes when the file of a segment does. It uses only what is known after an open
/// without reading the segment.
fn fingerprint(segment: &Segment) -> u32 {
    let extent = segment.extent();
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&extent.end_lsn.get().to_le_bytes());
    hasher.update(&extent.checksum.to_le_bytes());
    hasher.update(&segment.file_bytes().to_le_bytes());
    hasher.finalize()
}

fn read_file(shared: &LogShared) -> Option<SurveyedEntries> {
    let file = shared.disk.open(SURVEYED_FILE_NAME, Access::Read).ok()?;
    let bytes_max = DROPPED_BYTES_MAX + ENTRY_BYTES_MAX * to_u64(shared.reads.segments().len());
    let length = file.len().ok().filter(|length| (1..=bytes_max).contains(length))?;
    let bytes = read_blocks(&*file, 0, round_up(to_usize(length), BLOCK_BYTES)).ok()?;
    decode_file(shared.log_id, &bytes).ok()
}

fn write_file(shared: &LogShared, entries: &SurveyedEntries) -> io::Result<()> {
    let bytes = encode_file(shared.log_id, entries);
    let mut blocks = Aligned::zeroed(bytes.len());
    blocks.copy_from_slice(&bytes);
    let file = NewFile::create(&*shared.disk, SURVEYED_FILE_NAME, to_u64(bytes.len()))?;
    file.write_at(&blocks, 0)?;
    file.sync()?;
    // The directory is not synced: after a power cut, the earlier file only repeats work.
    file.rename().map(drop)
}
