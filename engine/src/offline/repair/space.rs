//! Decides whether the disk has space for a repair, before anything is changed.
//!
//! A repair usually writes a new, plain file for each damaged segment, and keeps the old one.
//! Without space for that, it is a *low-space* repair: it keeps no old files, changes plain files
//! in place, writes other sealed segments compressed, and deletes the files that hold no records.
//!
//! A reflink or a snapshot can share the blocks of a file. Overwriting such a block takes a new
//! one, and deleting the file does not free it.

use std::collections::BTreeMap;
use std::io;

use super::plan::Plan;
use super::survey::Surveyed;
use crate::directory::file_names::{Name, classify};
use crate::directory::lost_blocks::UnreadableRange;
use crate::directory::originals::can_link;
use crate::directory::superblock;
use crate::disk::{Disk, EntryKind, Sharing};
use crate::format::file_name;
use crate::segment::compacting::EMPTY_FILE_BYTES;
use crate::segment::packed::PackedFile;
use crate::segment::rewriter::Sealing;

/// For a new superblock, and for what the file system needs to store a file.
const MARGIN_BYTES: u64 = 64 << 10;
/// XFS copies shared blocks in larger pieces than are written, and holds space for its own trees.
const UNSHARING_MARGIN_BYTES: u64 = 2 << 20;

/// How a low-space repair writes a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    InPlace,
    Packed,
    Plain,
}

/// Which kind of repair the free space allows.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RepairMode {
    KeepOriginals,
    LowSpace {
        /// The files whose space the repair needs: the reserve, which the next open creates again,
        /// spare files, and the unfinished files that the next open would remove.
        delete_first: Vec<String>,
    },
    NoSpace {
        /// What even a low-space repair lacks.
        missing_bytes: u64,
    },
}

impl RepairMode {
    /// Keeps the originals if the disk has space for the new files, and can also copy or hard-link
    /// the old ones. Otherwise tries a low-space repair. Assumes enough space if the disk does not
    /// report it.
    pub(super) fn choose(disk: &dyn Disk, plan: &Plan, files: &Files) -> io::Result<RepairMode> {
        let Some(space) = disk.space() else { return Ok(RepairMode::KeepOriginals) };
        let usual_bytes = files.usual_bytes(plan);
        let mut originals = plan.replaced_files();
        originals.retain(|name| files.file_bytes(name) > 0);
        let copy_bytes: u64 = originals.iter().map(|name| files.file_bytes(name)).sum();
        if usual_bytes + copy_bytes <= space.free_bytes {
            return Ok(RepairMode::KeepOriginals);
        }
        if let Some(name) = originals.first()
            && usual_bytes <= space.free_bytes
            && can_link(disk, name)?
        {
            return Ok(RepairMode::KeepOriginals);
        }
        Ok(files.mode_lacking(files.low_space_bytes(plan).saturating_sub(space.free_bytes)))
    }
}

/// The files that a repair may change or delete.
#[derive(Debug)]
pub(super) struct Files(BTreeMap<String, File>);

#[derive(Clone, Copy, Debug, Default)]
struct File {
    bytes: u64,
    sharing: Sharing,
}

impl File {
    /// The space that its deletion frees.
    fn freed_bytes(self) -> u64 {
        if self.sharing.has_other_name {
            return 0;
        }
        self.bytes.saturating_sub(self.sharing.shared_bytes)
    }
}

impl Files {
    pub(super) fn measure(disk: &dyn Disk, plan: &Plan) -> io::Result<Files> {
        let replaced = plan.replaced_files();
        let mut files = BTreeMap::new();
        for entry in disk.list()? {
            let name = entry.name;
            if let EntryKind::File(bytes) = entry.kind
                && (replaced.contains(&name)
                    || is_dispensable(&name)
                    || name == superblock::FILE_NAME)
            {
                let sharing = disk.sharing(&name);
                files.insert(name, File { bytes, sharing });
            }
        }
        Ok(Files(files))
    }

    /// Selects dispensable files to delete until they free `missing_bytes`, which a low-space
    /// repair lacks. `NoSpace` if all of them are not enough.
    fn mode_lacking(&self, mut missing_bytes: u64) -> RepairMode {
        let mut delete_first = Vec::new();
        for (name, file) in self.0.iter().filter(|(name, _)| is_dispensable(name)) {
            if missing_bytes > 0 && file.freed_bytes() > 0 {
                missing_bytes = missing_bytes.saturating_sub(file.freed_bytes());
                delete_first.push(name.clone());
            }
        }
        match missing_bytes {
            0 => RepairMode::LowSpace { delete_first },
            _ => RepairMode::NoSpace { missing_bytes },
        }
    }

    /// A segment file that a low-space repair would destroy, although none of its blocks is
    /// readable. That is more likely a fault of the storage than a loss of sectors.
    pub(super) fn wholly_unreadable_file<'a>(
        &self,
        unreadable: &'a [UnreadableRange],
    ) -> Option<&'a str> {
        let is_whole_segment = |UnreadableRange { name, offsets }: &&UnreadableRange| {
            matches!(classify(name), Name::Segment(_))
                && offsets.start == 0
                && offsets.end >= self.file_bytes(name)
        };
        let file = unreadable.iter().find(is_whole_segment)?;
        Some(&file.name)
    }

    /// How a low-space repair writes this segment: in place if its plain file has the full length,
    /// unless it is the last segment and sealed; else packed where possible, else as a new plain
    /// file.
    pub(super) fn method_for(&self, plan: &Plan, segment: &Surveyed) -> Method {
        let is_sealed = segment.sealing == Sealing::Sealed;
        // A repair in place zeroes the footer, and only the footer tells where the last segment
        // ends. So a sealed last segment gets a new file.
        let is_last = plan.segments.last().is_some_and(|last| last.header == segment.header);
        let has_whole_file = segment.source.is_some()
            && !segment.is_packed()
            && self.of_segment(segment).bytes == segment.header.segment_bytes;
        if has_whole_file && !(is_sealed && is_last) {
            Method::InPlace
        } else if is_sealed && (segment.is_packed() || !plan.has_new_superblock()) {
            Method::Packed
        } else {
            Method::Plain
        }
    }

    /// The space for the new files of a repair that keeps the old ones.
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
        self.with_superblock(bytes + interim_bytes, plan)
    }

    /// The free space that a low-space repair needs: the growth of all files, plus the most that
    /// one file takes twice, while its old and its new version both exist.
    fn low_space_bytes(&self, plan: &Plan) -> u64 {
        let mut growth_bytes = 0;
        let mut twice_bytes = 0;
        for segment in plan.segments.iter().filter(|segment| segment.needs_rebuild()) {
            let old = self.of_segment(segment);
            let new_bytes = match self.method_for(plan, segment) {
                Method::InPlace => {
                    // The intact batches are written again too.
                    if old.sharing.shared_bytes > 0 {
                        growth_bytes += old.sharing.shared_bytes + UNSHARING_MARGIN_BYTES;
                    }
                    continue;
                }
                Method::Packed if segment.is_packed() => old.bytes,
                // The records may not compress at all, and get parity.
                Method::Packed => old.bytes + old.bytes / 8 + EMPTY_FILE_BYTES,
                Method::Plain => segment.header.segment_bytes,
            };
            growth_bytes += new_bytes.saturating_sub(old.freed_bytes());
            twice_bytes = twice_bytes.max(new_bytes.min(old.freed_bytes()));
        }
        for checkpoint in &plan.repairable_checkpoints {
            let old = self.get(&checkpoint.name);
            growth_bytes += old.bytes - old.freed_bytes();
            twice_bytes = twice_bytes.max(old.freed_bytes());
        }
        self.with_superblock(growth_bytes + twice_bytes, plan)
    }

    /// Adds the space for a change of the superblock, and the margin if anything needs space.
    fn with_superblock(&self, mut bytes: u64, plan: &Plan) -> u64 {
        if plan.changes_superblock() {
            bytes += self.get(superblock::FILE_NAME).sharing.shared_bytes;
        }
        if bytes > 0 || plan.has_new_superblock() { bytes + MARGIN_BYTES } else { 0 }
    }

    fn of_segment(&self, segment: &Surveyed) -> File {
        self.get(&file_name(segment.header.segment))
    }

    fn file_bytes(&self, name: &str) -> u64 {
        self.get(name).bytes
    }

    /// A missing file counts as empty.
    fn get(&self, name: &str) -> File {
        self.0.get(name).copied().unwrap_or_default()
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

/// Whether a repair may delete this file to get its space: the reserve, a spare segment file, or a
/// temporary file. The last counts because an interrupted repair has put the space of the reserve
/// into its unfinished file.
fn is_dispensable(name: &str) -> bool {
    matches!(classify(name), Name::Reserve | Name::Spare(_) | Name::Temporary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::file_names::RESERVE_FILE_NAME;

    #[test]
    fn only_the_own_blocks_of_the_reserve_count() {
        let deleting = |names: &[&str]| RepairMode::LowSpace {
            delete_first: names.iter().map(|&name| name.to_owned()).collect(),
        };
        for (missing_bytes, shared_bytes, has_other_name, expected) in [
            (0, 0, false, deleting(&[])),
            (100, 0, false, deleting(&[RESERVE_FILE_NAME])),
            (101, 0, false, RepairMode::NoSpace { missing_bytes: 1 }),
            (60, 40, false, deleting(&[RESERVE_FILE_NAME])),
            (100, 40, false, RepairMode::NoSpace { missing_bytes: 40 }),
            (100, 100, false, RepairMode::NoSpace { missing_bytes: 100 }),
            (100, 0, true, RepairMode::NoSpace { missing_bytes: 100 }),
        ] {
            let reserve = File { bytes: 100, sharing: Sharing { shared_bytes, has_other_name } };
            let segment = File { bytes: 1000, ..File::default() };
            let files = [(RESERVE_FILE_NAME.to_owned(), reserve), (file_name(1), segment)];
            assert_eq!(Files(files.into()).mode_lacking(missing_bytes), expected, "{reserve:?}");
        }
    }
}
