//! Distinguishes blocks that a disk has lost for good from reads that fail only for a while.
//!
//! A block is lost if the device fails to read it twice, with a pause in between, although it
//! reads other blocks. The caller's [`Patience`] sets the length of that pause. Every other failure
//! is an error.
//!
//! Invariants
//!  LOSTBLOCKS-1. [`read_reliably`] returns a result only if each read that failed for it contains
//!      a lost block. Tests: `a_passing_failure_is_no_result`, `a_dead_disk_has_lost_nothing`.
//!
//! Bounds: [`ATTEMPTS_MAX`] runs of the caller's function; 8 bytes for each unreadable block.

use std::io;
use std::ops::Range;
use std::time::Duration;

use super::files::read_blocks;
use super::guarded_disk::{Blocks, Failures, GuardedDisk, INODE, Reads};
use crate::disk::{ALIGNMENT, Access, Disk, Entry, EntryKind};
use crate::format::to_u64;
use crate::{IoFailure, is_of_the_medium};

/// Nothing is discarded because of a block that has been unreadable for less than this. Network
/// storage has short outages, and all replicas may use the same storage.
pub(crate) const OUTAGE_MS_MAX: u64 = 10_000;
/// How often a function runs whose reads fail.
const ATTEMPTS_MAX: usize = 3;
/// The pause before a read is repeated.
const PAUSE_MS: u64 = 100;

/// How long a block must stay unreadable to count as lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Patience {
    /// For 100 ms. Enough if the result is only reported.
    Brief,
    /// For [`OUTAGE_MS_MAX`]. Needed if data is discarded or overwritten because of the result.
    Full,
}

/// A part of a file that the disk cannot read, although it reads other blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnreadableRange {
    /// The file.
    pub name: String,
    /// The byte offsets in it.
    pub offsets: Range<u64>,
}

/// The result of [`read_reliably`].
#[derive(Debug)]
pub(crate) struct Reliable<'a, T> {
    pub(crate) value: T,
    /// The lost blocks that the reads have met, by name and offset.
    pub(crate) lost: Vec<UnreadableRange>,
    /// The view on which `value` was read. Make changes that depend on `value` through it: it
    /// refuses them once another read has failed.
    pub(crate) disk: GuardedDisk<'a>,
}

/// Runs `read`, which changes nothing, and may ignore the errors of its reads. Repeats it if a read
/// has failed whose blocks are not lost. Calls `progress` while it waits.
///
/// # Errors
/// That of `read`, or a failure that remains after the last attempt.
pub(crate) fn read_reliably<'a, T, E: From<IoFailure>>(
    disk: &'a dyn Disk,
    patience: Patience,
    progress: &dyn Fn(),
    mut read: impl FnMut(&dyn Disk) -> Result<T, E>,
) -> Result<Reliable<'a, T>, E> {
    let probe = Probe { disk, progress };
    let mut attempts = 1;
    loop {
        let guarded = GuardedDisk::new(disk);
        let result = read(&guarded);
        let lost = match guarded.take_failures() {
            None => Ok(Lost::default()),
            Some(failures) => probe.explain(&failures, patience),
        };
        match lost {
            Ok(Lost { blocks, ranges }) => {
                guarded.set_lost(blocks);
                return Ok(Reliable { value: result?, lost: ranges, disk: guarded });
            }
            Err(failure) if attempts == ATTEMPTS_MAX => return Err(failure.into()),
            Err(_) => probe.pause(PAUSE_MS),
        }
        attempts += 1;
    }
}

/// Unreadable blocks: one by one, and joined to ranges.
#[derive(Default)]
struct Lost {
    blocks: Blocks,
    ranges: Vec<UnreadableRange>,
}

impl Lost {
    /// Blocks are added in order.
    fn add(&mut self, name: &str, offsets: Range<u64>) {
        self.blocks.entry(name.to_owned()).or_default().insert(offsets.start);
        match self.ranges.last_mut() {
            Some(last) if last.name == name && last.offsets.end == offsets.start => {
                last.offsets.end = offsets.end;
            }
            _ => self.ranges.push(UnreadableRange { name: name.to_owned(), offsets }),
        }
    }

    /// Adds a file that cannot be opened.
    fn add_file(&mut self, name: &str, bytes: u64) {
        self.blocks.entry(name.to_owned()).or_default().insert(INODE.start);
        self.ranges.push(UnreadableRange { name: name.to_owned(), offsets: 0..bytes });
    }

    /// Whether each read contains one of the blocks.
    fn explains(&self, reads: &Reads) -> bool {
        reads.iter().all(|(name, ranges)| {
            let Some(blocks) = self.blocks.get(name) else { return false };
            ranges.iter().all(|(start, end)| blocks.range(*start..*end).next().is_some())
        })
    }
}

/// Repeats failed reads, block by block.
struct Probe<'a> {
    disk: &'a dyn Disk,
    progress: &'a dyn Fn(),
}

impl Probe<'_> {
    /// Reads the failed ranges again, block by block, before and after a pause. Returns the blocks
    /// that failed both times. Fails unless each failed read contains one of them.
    fn explain(&self, failures: &Failures, patience: Patience) -> Result<Lost, IoFailure> {
        let unexplained = || failures.failure().clone();
        let Failures::OfMedium { reads, .. } = failures else { return Err(unexplained()) };
        let find_lost = |among: &Reads| match self.unreadable_blocks(among) {
            Ok(lost) if lost.explains(reads) => Ok(lost),
            _ => Err(unexplained()),
        };

        let mut suspects = Reads::new();
        for UnreadableRange { name, offsets } in find_lost(reads)?.ranges {
            suspects.entry(name).or_default().insert((offsets.start, offsets.end));
        }
        self.pause(if patience == Patience::Full { OUTAGE_MS_MAX } else { PAUSE_MS });
        find_lost(&suspects)
    }

    /// The blocks in these ranges that the device cannot read now. Fails if it reads none at all.
    fn unreadable_blocks(&self, reads: &Reads) -> io::Result<Lost> {
        let entries = self.disk.list()?;
        self.check_disk_works(&entries)?;
        let mut lost = Lost::default();
        for (name, ranges) in reads {
            let opened =
                self.disk.open(name, Access::Read).and_then(|file| Ok((file.len()?, file)));
            let (file_bytes, file) = match opened {
                Err(error) if is_of_the_medium(&error) => {
                    lost.add_file(name, listed_bytes(&entries, name));
                    continue;
                }
                opened => opened?,
            };
            let block_bytes = file.direct_block_bytes();
            // The ranges are sorted by their start, and may overlap.
            let mut offset = 0;
            for (start, end) in ranges {
                offset = offset.max(start - start % to_u64(block_bytes));
                while offset < file_bytes.min(*end) {
                    (self.progress)();
                    let block = offset..offset + to_u64(block_bytes);
                    match read_blocks(&*file, offset, block_bytes) {
                        Ok(_) => {}
                        Err(error) if is_of_the_medium(&error) => lost.add(name, block.clone()),
                        Err(error) => return Err(error),
                    }
                    offset = block.end;
                }
            }
        }
        Ok(lost)
    }

    /// Fails unless the first block of some file can be read.
    fn check_disk_works(&self, entries: &[Entry]) -> io::Result<()> {
        let mut result = Ok(());
        for entry in entries {
            if matches!(entry.kind, EntryKind::File(bytes) if bytes > 0) {
                (self.progress)();
                let file = self.disk.open(&entry.name, Access::Read);
                result = file.and_then(|file| read_blocks(&*file, 0, ALIGNMENT)).map(drop);
                if result.is_ok() {
                    break;
                }
            }
        }
        result
    }

    fn pause(&self, ms: u64) {
        for _ in 0..ms.div_ceil(PAUSE_MS) {
            self.disk.pause(Duration::from_millis(PAUSE_MS));
            (self.progress)();
        }
    }
}

fn listed_bytes(entries: &[Entry], name: &str) -> u64 {
    match entries.iter().find(|entry| entry.name == name) {
        Some(Entry { kind: EntryKind::File(bytes), .. }) => *bytes,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::{OperationKind, SimDisk};

    fn two_files() -> SimDisk {
        let disk = SimDisk::new(1);
        disk.write_file("a", &[7; 8192]);
        disk.write_file("b", &[8; 8192]);
        disk
    }

    /// Counts the readable halves of the file `a`, and so ignores errors.
    fn count_halves(disk: &SimDisk, patience: Patience) -> Result<Reliable<'_, usize>, IoFailure> {
        read_reliably(disk, patience, &|| (), |disk| {
            let Ok(file) = disk.open("a", Access::Read) else { return Ok(0) };
            Ok([0, 4096].into_iter().filter(|at| read_blocks(&*file, *at, 4096).is_ok()).count())
        })
    }

    /// LOSTBLOCKS-1.
    #[test]
    fn a_passing_failure_is_no_result() {
        for first in 1..=4 {
            for failures in 1..40 {
                let disk = two_files();
                disk.fail_calls(first..first + failures);
                match count_halves(&disk, Patience::Brief) {
                    Ok(read) => assert_eq!((read.value, read.lost), (2, Vec::new())),
                    Err(failure) => assert!(failures > 2, "{failure}"),
                }
            }
        }
    }

    #[test]
    fn a_block_is_lost_only_after_the_patience() {
        let lost_after = |ms, patience| {
            let disk = two_files();
            disk.make_unreadable_for("a", 4608..5632, ms);
            let read = count_halves(&disk, patience).unwrap();
            assert_eq!(read.value, 2 - read.lost.len());
            read.lost
        };
        let lost = [UnreadableRange { name: "a".to_owned(), offsets: 4608..5632 }];
        assert_eq!(lost_after(9_000, Patience::Brief), lost);
        assert_eq!(lost_after(9_000, Patience::Full), []);
        assert_eq!(lost_after(11_000, Patience::Full), lost);
    }

    /// LOSTBLOCKS-1.
    #[test]
    fn a_dead_disk_has_lost_nothing() {
        let disk = two_files();
        disk.make_unreadable("a", 0..8192);
        disk.make_unreadable("b", 0..8192);
        assert_eq!(count_halves(&disk, Patience::Full).unwrap_err().target, "a");
    }

    #[test]
    fn a_timeout_is_no_lost_block() {
        let disk = two_files();
        for nth in 1..100 {
            disk.fail_nth(OperationKind::Read, nth, io::ErrorKind::TimedOut);
        }
        let failure = count_halves(&disk, Patience::Full).unwrap_err();
        assert_eq!(failure.source.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn only_a_lost_block_may_fail_later() {
        let disk = two_files();
        disk.make_unreadable("a", 0..1);
        let guarded = count_halves(&disk, Patience::Full).unwrap().disk;
        let file = guarded.open("a", Access::Read).unwrap();
        read_blocks(&*file, 0, 8192).unwrap_err();
        guarded.check().expect("the block is known");
        disk.make_unreadable("a", 4096..4097);
        read_blocks(&*file, 4096, 4096).unwrap_err();
        guarded.check().unwrap_err();
    }
}
