//! A view of a disk that remembers each failed read, whatever the caller does with the error.
//!
//! Code that reads a damaged log goes on after a failed read: with a second copy, with parity, or
//! with the next block. That is right only if the block is lost: unreadable for good. So such
//! code runs on a [`GuardedDisk`], and `lost_blocks` then decides whether its result counts.
//!
//! Invariants
//!  GUARDED-1. While a failure is not explained by a lost block, the view changes no file. It only
//!      removes temporary files. Test: `a_failed_read_stops_all_changes`.
//!
//! Bounds: 16 bytes for each failed read.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::directory::file_names::{Name, classify};
use crate::disk::{
    ALIGNMENT, Access, Aligned, Disk, DiskFile, DiskSpace, Entry, Sharing, WriteQueue,
};
use crate::format::to_u64;
use crate::sync::plain::Mutex;
use crate::{IoFailure, is_of_the_medium};

/// Offsets of blocks, by the name of their file.
pub(super) type Blocks = BTreeMap<String, BTreeSet<u64>>;
/// The start and end offsets of reads, by the name of their file.
pub(super) type Reads = BTreeMap<String, BTreeSet<(u64, u64)>>;

/// A made-up byte range that stands for a file's inode. A failure to open the file or to get its
/// length is recorded as a failed read of this range.
pub(super) const INODE: Range<u64> = u64::MAX - 1..u64::MAX;

/// The failures that no lost block explains.
#[derive(Debug)]
pub(super) enum Failures {
    /// The device could not read these byte ranges, so they may contain lost blocks.
    OfMedium { first: IoFailure, reads: Reads },
    /// A call failed in a way that says nothing about a block.
    Other(IoFailure),
}

impl Failures {
    pub(super) fn failure(&self) -> &IoFailure {
        match self {
            Failures::OfMedium { first: failure, .. } | Failures::Other(failure) => failure,
        }
    }
}

/// The failed reads and the blocks known to be lost. The view and its files share it.
#[derive(Debug, Default)]
struct Record {
    failures: Option<Failures>,
    lost: Blocks,
}

impl Record {
    /// Records a failed call, unless its range contains a block that is known to be lost. `offsets`
    /// are `None` for a call that concerns no file.
    fn add(&mut self, name: &str, offsets: Option<Range<u64>>, error: &io::Error) {
        // These are not failures of the disk: there is no such file, or the request is wrong.
        if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput) {
            return;
        }
        let failure = IoFailure::new("read", name, copy_of(error));
        let Some(offsets) = offsets.filter(|_| is_of_the_medium(error)) else {
            if !matches!(self.failures, Some(Failures::Other(_))) {
                self.failures = Some(Failures::Other(failure));
            }
            return;
        };
        if self.lost.get(name).is_some_and(|lost| lost.range(offsets.clone()).next().is_some()) {
            return;
        }

        let none = Failures::OfMedium { first: failure, reads: Reads::new() };
        if let Failures::OfMedium { reads, .. } = self.failures.get_or_insert(none) {
            reads.entry(name.to_owned()).or_default().insert((offsets.start, offsets.end));
        }
    }

    /// Fails if a read has failed that no lost block explains (GUARDED-1).
    fn check_changes_allowed(&self) -> io::Result<()> {
        match &self.failures {
            Some(failures) => Err(io::Error::other(failures.failure().clone())),
            None => Ok(()),
        }
    }
}

fn copy_of(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}

/// Passes calls on to `disk`, and records the reads that fail (GUARDED-1).
#[derive(Debug)]
pub(crate) struct GuardedDisk<'a> {
    disk: &'a dyn Disk,
    record: Arc<Mutex<Record>>,
}

impl<'a> GuardedDisk<'a> {
    pub(super) fn new(disk: &'a dyn Disk) -> GuardedDisk<'a> {
        GuardedDisk { disk, record: Arc::default() }
    }

    /// Fails if a read has failed that no lost block explains.
    pub(crate) fn check(&self) -> Result<(), IoFailure> {
        match &self.record.lock().failures {
            Some(failures) => Err(failures.failure().clone()),
            None => Ok(()),
        }
    }

    pub(super) fn take_failures(&self) -> Option<Failures> {
        self.record.lock().failures.take()
    }

    /// From now on, reads of these blocks may fail.
    pub(super) fn set_lost(&self, lost: Blocks) {
        self.record.lock().lost = lost;
    }

    /// Passes on the result of listing the directory, and records its error.
    fn noting_listing<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| self.record.lock().add("the directory", None, error))
    }

    fn guard(&self, name: &str, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(GuardedFile { file, name: name.to_owned(), record: Arc::clone(&self.record) })
    }

    fn check_changes_allowed(&self) -> io::Result<()> {
        self.record.lock().check_changes_allowed()
    }
}

impl Disk for GuardedDisk<'_> {
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.disk.lock()
    }

    fn is_locked(&self) -> io::Result<bool> {
        self.disk.is_locked()
    }

    fn list(&self) -> io::Result<Vec<Entry>> {
        self.noting_listing(self.disk.list())
    }

    fn list_matching(&self, is_wanted: &dyn Fn(&str) -> bool) -> io::Result<Vec<Entry>> {
        self.noting_listing(self.disk.list_matching(is_wanted))
    }

    fn names(&self) -> io::Result<Vec<String>> {
        self.noting_listing(self.disk.names())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.check_changes_allowed()?;
        Ok(self.guard(name, self.disk.create(name, bytes)?))
    }

    fn open(&self, name: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.open(name, access);
        let file = file.inspect_err(|error| self.record.lock().add(name, Some(INODE), error))?;
        Ok(self.guard(name, file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_changes_allowed()?;
        self.disk.rename(from, to)
    }

    fn link(&self, name: &str, other: &str) -> io::Result<()> {
        self.check_changes_allowed()?;
        self.disk.link(name, other)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if !matches!(classify(name), Name::Temporary) {
            self.check_changes_allowed()?;
        }
        self.disk.remove(name)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.disk.sync_directory()
    }

    fn space(&self) -> Option<DiskSpace> {
        self.disk.space()
    }

    fn sharing(&self, name: &str) -> Sharing {
        self.disk.sharing(name)
    }

    /// Unsupported, because the writes of a queue would bypass the check of GUARDED-1.
    fn write_queue(&self) -> io::Result<Box<dyn WriteQueue>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn self_test(&self, file: &dyn DiskFile, bytes: u64) -> io::Result<()> {
        self.check_changes_allowed()?;
        self.disk.self_test(file, bytes)
    }

    fn now_ms(&self) -> u64 {
        self.disk.now_ms()
    }

    fn elapsed_ms(&self) -> u64 {
        self.disk.elapsed_ms()
    }

    fn pause(&self, time: Duration) {
        self.disk.pause(time);
    }

    fn random_id(&self) -> io::Result<u128> {
        self.disk.random_id()
    }

    fn describe(&self) -> String {
        self.disk.describe()
    }

    fn backend_name(&self) -> &'static str {
        self.disk.backend_name()
    }
}

/// A file of a [`GuardedDisk`].
#[derive(Debug)]
struct GuardedFile {
    file: Arc<dyn DiskFile>,
    name: String,
    record: Arc<Mutex<Record>>,
}

impl GuardedFile {
    /// Passes on the result of reading `offsets`, and records its error.
    fn noting<T>(&self, offsets: Range<u64>, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| self.record.lock().add(&self.name, Some(offsets), error))
    }
}

impl DiskFile for GuardedFile {
    fn as_any(&self) -> &dyn Any {
        self.file.as_any()
    }

    fn len(&self) -> io::Result<u64> {
        self.noting(INODE, self.file.len())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        // The page cache reads whole pages.
        let page_bytes = to_u64(ALIGNMENT);
        let end = offset.saturating_add(to_u64(bytes.len())).saturating_add(page_bytes - 1);
        let offsets = offset - offset % page_bytes..end - end % page_bytes;
        self.noting(offsets, self.file.read_at(bytes, offset))
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        let offsets = offset..offset.saturating_add(to_u64(bytes.len()));
        self.noting(offsets, self.file.read_direct_at(bytes, offset))
    }

    fn reads_medium(&self) -> bool {
        self.file.reads_medium()
    }

    fn direct_block_bytes(&self) -> usize {
        self.file.direct_block_bytes()
    }

    fn may_read_old_copies(&self) -> bool {
        self.file.may_read_old_copies()
    }

    fn is_preallocated(&self) -> bool {
        self.file.is_preallocated()
    }

    fn write_durable_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.record.lock().check_changes_allowed()?;
        self.file.write_durable_at(bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.record.lock().check_changes_allowed()?;
        self.file.write_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        self.record.lock().check_changes_allowed()?;
        self.file.resize(bytes)
    }

    fn prefetch(&self, offset: u64, bytes: u64) {
        self.file.prefetch(offset, bytes);
    }

    fn lock_shared(&self) -> io::Result<()> {
        self.file.lock_shared()
    }

    fn try_lock_exclusive(&self) -> io::Result<bool> {
        self.file.try_lock_exclusive()
    }

    fn try_lock(&self) -> io::Result<bool> {
        self.file.try_lock()
    }

    fn unlock(&self) -> io::Result<()> {
        self.file.unlock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::files::read_blocks;
    use crate::disk::sim::SimDisk;

    /// GUARDED-1.
    #[test]
    fn a_failed_read_stops_all_changes() {
        let disk = SimDisk::new(1);
        disk.write_file("superblock", &[7; 8192]);
        let guarded = GuardedDisk::new(&disk);
        let file = guarded.open("superblock", Access::Write).unwrap();
        guarded.open("missing", Access::Read).unwrap_err();
        guarded.check().expect("a missing file is no failure");

        disk.fail_calls(disk.calls() + 1..disk.calls() + 2);
        read_blocks(&*file, 0, 4096).unwrap_err();
        let before = disk.fingerprint();
        file.write_at(&Aligned::zeroed(4096), 0).unwrap_err();
        file.write_durable_at(&Aligned::zeroed(4096), 0).unwrap_err();
        guarded.create("other", 4096).unwrap_err();
        guarded.rename("superblock", "other").unwrap_err();
        guarded.link("superblock", "other").unwrap_err();
        guarded.remove("superblock").unwrap_err();
        assert_eq!(disk.fingerprint(), before);
        assert_eq!(guarded.check().unwrap_err().target, "superblock");
    }
}
