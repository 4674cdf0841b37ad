//! Decides whether the disk has room for a repair, before anything is changed.
//!
//! A repair usually writes a new, plain file for each damaged segment, and keeps the old one.
//! Without room for that, it is a *low-space* repair: it keeps no old files, changes plain files in place,
//! writes other sealed segments compressed, and uses the space of the files that hold no records.

use std::io;

use super::plan::Plan;
use super::survey::Surveyed;
use crate::directory::file_names::{Name, classify};
use crate::directory::files::remove_if_exists;
use crate::directory::lost_blocks::UnreadableRange;
use crate::directory::originals::can_link;
use crate::disk::{Disk, Entry, EntryKind};
use crate::format::file_name;
use crate::segment::compacting::EMPTY_FILE_BYTES;
use crate::segment::packed::PackedFile;
use crate::segment::rewriter::Sealing;

/// For a new superblock, and for what the file system needs to store a file.
const MARGIN_BYTES: u64 = 64 << 10;

/// How a low-space repair writes a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    InPlace,
    Packed,
    Plain,
}

/// What the free space means for a plan.
#[derive(Debug, Default)]
pub(super) struct Space {
    pub(super) is_low_space: bool,
    /// What even a low-space repair lacks.
    pub(super) missing_bytes: u64,
    /// The files whose space a low-space repair needs: the reserve, which the next open creates again,
    /// spare files, and the unfinished files that the next open would remove.
    borrowed: Vec<String>,
    entries: Vec<Entry>,
}

impl Space {
    /// Assumes enough space if the disk does not report it.
    pub(super) fn measure(disk: &dyn Disk, plan: &Plan) -> io::Result<Space> {
        let mut space = Space { entries: disk.list()?, ..Space::default() };
        let Some(free_bytes) = disk.space().map(|space| space.free_bytes) else { return Ok(space) };
        let usual_bytes = space.usual_bytes(plan);
        let mut originals = plan.replaced_files();
        originals.retain(|name| space.file_bytes(name) > 0);
        let copy_bytes: u64 = originals.iter().map(|name| space.file_bytes(name)).sum();
        if usual_bytes + copy_bytes <= free_bytes {
            return Ok(space);
        }
        if let Some(name) = originals.first()
            && usual_bytes <= free_bytes
            && can_link(disk, name)?
        {
            return Ok(space);
        }

        space.is_low_space = true;
        space.missing_bytes = space.low_space_bytes(plan).saturating_sub(free_bytes);
        for entry in &space.entries {
            // After an interrupted repair, its unfinished file has the space of the reserve.
            let is_dispensable =
                matches!(classify(&entry.name), Name::Reserve | Name::Spare(_) | Name::Temporary);
            if is_dispensable && space.missing_bytes > 0 {
                space.missing_bytes = space.missing_bytes.saturating_sub(bytes_of(entry));
                space.borrowed.push(entry.name.clone());
            }
        }
        Ok(space)
    }

    pub(super) fn remove_borrowed(&self, disk: &dyn Disk) -> io::Result<()> {
        if self.borrowed.is_empty() {
            return Ok(());
        }
        self.borrowed.iter().try_for_each(|name| remove_if_exists(disk, name))?;
        // Some file systems reuse space only after its release is durable.
        disk.sync_directory()
    }

    /// A segment file that a low-space repair would destroy, although none of its blocks is readable.
    /// That is more likely a fault of the storage than a loss of sectors.
    pub(super) fn unkept_unreadable_file<'a>(
        &self,
        unreadable: &'a [UnreadableRange],
    ) -> Option<&'a str> {
        let is_whole_segment = |UnreadableRange { name, offsets }: &&UnreadableRange| {
            matches!(classify(name), Name::Segment(_))
                && offsets.start == 0
                && offsets.end >= self.file_bytes(name)
        };
        let file = unreadable.iter().find(is_whole_segment).filter(|_| self.is_low_space)?;
        Some(&file.name)
    }

    pub(super) fn method_for(&self, plan: &Plan, segment: &Surveyed) -> Method {
        let is_sealed = segment.sealing == Sealing::Sealed;
        // Only its footer tells where a sealed segment ends, if no other follows.
        let is_last = plan.segments.last().is_some_and(|last| last.header == segment.header);
        let has_whole_file = segment.source.is_some()
            && !segment.is_packed()
            && self.segment_file_bytes(segment) == segment.header.segment_bytes;
        if has_whole_file && !(is_sealed && is_last) {
            Method::InPlace
        } else if is_sealed && (segment.is_packed() || !plan.has_new_superblock()) {
            Method::Packed
        } else {
            Method::Plain
        }
    }

    /// The space for the new files.
    fn usual_bytes(&self, plan: &Plan) -> u64 {
        let mut bytes = 0;
        let mut interim_bytes = 0;
        for segment in plan.segments.iter().filter(|segment| segment.needs_rebuild()) {
            bytes += segment.header.segment_bytes;
            if segment.uses_parity {
                interim_bytes = interim_bytes.max(segment.header.segment_bytes);
            }
        }
        for file in &plan.repairable_checkpoints {
            bytes += self.file_bytes(&file.name);
        }
        with_margin(bytes + interim_bytes, plan)
    }

    /// The growth of all files, and the space that one of them takes twice until it is renamed.
    fn low_space_bytes(&self, plan: &Plan) -> u64 {
        let mut growth_bytes = 0;
        let mut twice_bytes = 0;
        for segment in plan.segments.iter().filter(|segment| segment.needs_rebuild()) {
            let old_bytes = self.segment_file_bytes(segment);
            let new_bytes = match self.method_for(plan, segment) {
                Method::InPlace => continue,
                Method::Packed if segment.is_packed() => old_bytes,
                // The records may not compress at all, and get parity.
                Method::Packed => old_bytes + old_bytes / 8 + EMPTY_FILE_BYTES,
                Method::Plain => segment.header.segment_bytes,
            };
            growth_bytes += new_bytes.saturating_sub(old_bytes);
            twice_bytes = twice_bytes.max(new_bytes.min(old_bytes));
        }
        for file in &plan.repairable_checkpoints {
            twice_bytes = twice_bytes.max(self.file_bytes(&file.name));
        }
        with_margin(growth_bytes + twice_bytes, plan)
    }

    fn segment_file_bytes(&self, segment: &Surveyed) -> u64 {
        self.file_bytes(&file_name(segment.header.segment))
    }

    /// 0 if there is no such file.
    fn file_bytes(&self, name: &str) -> u64 {
        self.entries.iter().find(|entry| entry.name == name).map_or(0, bytes_of)
    }
}

impl Surveyed {
    pub(super) fn needs_rebuild(&self) -> bool {
        self.has_losses() || self.uses_parity || self.has_damaged_ends
    }

    pub(super) fn is_packed(&self) -> bool {
        self.source.as_deref().is_some_and(|source| PackedFile::of(source).is_some())
    }
}

fn with_margin(bytes: u64, plan: &Plan) -> u64 {
    if bytes > 0 || plan.has_new_superblock() { bytes + MARGIN_BYTES } else { 0 }
}

fn bytes_of(entry: &Entry) -> u64 {
    match entry.kind {
        EntryKind::File(bytes) => bytes,
        EntryKind::Other => 0,
    }
}
