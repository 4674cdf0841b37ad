//! The space that one job has claimed, and the files that it writes there. On a full disk, they
//! take what they lack from the reserve, as far as their purpose allows.
//!
//! Crash: leaves a temporary file, which the next open removes.

use std::any::Any;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::budget::{Budget, Entry, Purpose};
use super::reserve::{Reserve, STEP_BYTES};
use crate::directory::file_names::TEMPORARY_SUFFIX;
use crate::directory::files::{Allocator, NewFile, Target, remove_if_exists};
use crate::disk::{Aligned, Disk, DiskFile, is_lack_of_inodes};
use crate::error::is_full;
use crate::format::{chunks, to_u64, to_usize};

/// A file is written into the reserve if it needs at least the reserve divided by this number.
const LONG_FILE_DIVISOR: u64 = 4;
const ZERO_CHUNK_BYTES: usize = 1 << 20;

/// When the last clone and its files are dropped, the claim ends, and the reserve grows back.
#[derive(Clone)]
pub(crate) struct Claim(Arc<Space>);

struct Space {
    purpose: Purpose,
    expected_bytes: u64,
    /// The expected bytes that are not allocated yet.
    entry: Entry,
    uses_reserve: AtomicBool,
    disk: Arc<dyn Disk>,
    reserve: Arc<Reserve>,
    budget: Arc<Budget>,
}

impl Claim {
    pub(super) fn new(
        purpose: Purpose,
        expected_bytes: u64,
        disk: &Arc<dyn Disk>,
        reserve: &Arc<Reserve>,
        budget: &Arc<Budget>,
    ) -> Claim {
        let space = Space {
            purpose,
            expected_bytes,
            entry: Entry::new(budget, purpose),
            uses_reserve: AtomicBool::new(false),
            disk: Arc::clone(disk),
            reserve: Arc::clone(reserve),
            budget: Arc::clone(budget),
        };
        space.record_length(0);
        Claim(Arc::new(space))
    }

    /// For a file that grows while it is written.
    pub(crate) fn target(&self) -> Target<'_> {
        Target { disk: &*self.0.disk, allocator: Some(self) }
    }

    /// Creates a file of zeros with the claimed length.
    pub(crate) fn create_whole(&self, name: &str) -> io::Result<NewFile<'_>> {
        let space = &*self.0;
        let bytes = space.expected_bytes;
        NewFile::create_by(&*space.disk, name, TEMPORARY_SUFFIX, |name| {
            let file = match space.create_in_free_space(name, bytes) {
                Err(error) if space.may_take_reserve_after(&error) => {
                    let file = space.take_reserve(name).map_err(|_| error)?;
                    write_zeros(&*file, 0, bytes)?;
                    space.reserve.take_back_rest(&*file, bytes)?;
                    file
                }
                created => created?,
            };
            Ok(file)
        })
    }
}

impl Allocator for Claim {
    fn create(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let space = &*self.0;
        let is_long = space.expected_bytes >= space.reserve.held_bytes() / LONG_FILE_DIVISOR;
        let lacks_space = space.free_bytes().is_some_and(|free| free < space.expected_bytes);
        if is_long
            && lacks_space
            && let Ok(file) = space.take_reserve(name)
        {
            return GrowingFile::in_reserve(file, bytes, self);
        }
        match space.create_in_free_space(name, bytes) {
            Err(error) if space.may_take_reserve_after(&error) => {
                GrowingFile::in_reserve(space.take_reserve(name).map_err(|_| error)?, bytes, self)
            }
            created => Ok(Arc::new(GrowingFile::new(created?, bytes, self))),
        }
    }
}

impl Space {
    fn free_bytes(&self) -> Option<u64> {
        self.disk.space().map(|space| space.free_bytes)
    }

    fn record_length(&self, bytes: u64) {
        // Other files are allocated at once, and the space of the next checkpoint is always
        // claimed.
        if self.purpose == Purpose::Rewrite {
            self.entry.set(self.expected_bytes.saturating_sub(bytes));
        }
    }

    fn begin_use_of_reserve(&self) {
        if !self.uses_reserve.swap(true, Ordering::SeqCst) {
            self.reserve.begin_use();
        }
    }

    /// Frees about `bytes` from a reserve. Returns false if none has any left for this purpose.
    fn release_reserve(&self, bytes: u64) -> bool {
        let kept_bytes = match self.purpose {
            Purpose::Election | Purpose::Checkpoint | Purpose::Rewrite => 0,
            Purpose::Deletion => self.reserve.goal_bytes() / 2,
            Purpose::CatchUp | Purpose::Segment | Purpose::Parity => return false,
        };
        let bytes = bytes + STEP_BYTES;
        // A follower tries again and again, and must not expose its reserve in vain.
        if self.purpose == Purpose::Deletion
            && bytes - STEP_BYTES > self.reserve.held_bytes().saturating_sub(kept_bytes)
        {
            return false;
        }
        self.begin_use_of_reserve();
        self.reserve.release(bytes, kept_bytes)
            || (self.purpose == Purpose::Election
                && self.budget.shared_reserves().iter().any(|other| other.release(bytes, 0)))
    }

    fn create_in_free_space(&self, name: &str, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        loop {
            let error = match self.disk.create(name, bytes) {
                Err(error) if is_full(&error) && !is_lack_of_inodes(&error) => error,
                created => return created,
            };
            if !self.release_reserve(bytes.saturating_sub(self.free_bytes().unwrap_or(0))) {
                return Err(error);
            }
            // A full disk may leave a partial file.
            remove_if_exists(&*self.disk, name)?;
        }
    }

    /// Without a free inode, only the reserve itself can become the file.
    fn may_take_reserve_after(&self, error: &io::Error) -> bool {
        let may_use_all =
            matches!(self.purpose, Purpose::Election | Purpose::Checkpoint | Purpose::Rewrite);
        may_use_all && is_lack_of_inodes(error)
    }

    fn take_reserve(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.begin_use_of_reserve();
        self.reserve.take_file(name)
    }
}

impl Drop for Space {
    fn drop(&mut self) {
        if *self.uses_reserve.get_mut() {
            self.reserve.end_use();
        }
    }
}

/// A file that takes space from the reserve when a write finds the disk full. If it was the
/// reserve, it hides what lies beyond the written bytes, and gives that back at its first sync.
struct GrowingFile {
    file: Arc<dyn DiskFile>,
    /// The end of the written bytes.
    length: AtomicU64,
    in_reserve: AtomicBool,
    /// Dropped after `file`, so that the reserve gets the space of a file that was given up.
    claim: Claim,
}

impl GrowingFile {
    fn new(file: Arc<dyn DiskFile>, bytes: u64, claim: &Claim) -> GrowingFile {
        GrowingFile {
            file,
            length: AtomicU64::new(bytes),
            in_reserve: AtomicBool::new(false),
            claim: claim.clone(),
        }
    }

    /// Turns the former reserve into a file of `bytes` zeros.
    fn in_reserve(
        reserve: Arc<dyn DiskFile>,
        bytes: u64,
        claim: &Claim,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let file = GrowingFile::new(reserve, 0, claim);
        file.in_reserve.store(true, Ordering::SeqCst);
        write_zeros(&file, 0, bytes)?;
        Ok(Arc::new(file))
    }

    fn visible_bytes(&self, offset: u64, read_bytes: usize) -> usize {
        let rest_bytes = self.length.load(Ordering::SeqCst).saturating_sub(offset);
        to_usize(rest_bytes.min(to_u64(read_bytes)))
    }
}

impl std::fmt::Debug for GrowingFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl DiskFile for GrowingFile {
    fn as_any(&self) -> &dyn Any {
        self.file.as_any()
    }

    fn len(&self) -> io::Result<u64> {
        if self.in_reserve.load(Ordering::SeqCst) {
            Ok(self.length.load(Ordering::SeqCst))
        } else {
            self.file.len()
        }
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(bytes, offset).map(|count| self.visible_bytes(offset, count))
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        self.file.read_direct_at(bytes, offset).map(|count| self.visible_bytes(offset, count))
    }

    fn reads_medium(&self) -> bool {
        self.file.reads_medium()
    }

    fn direct_block_bytes(&self) -> usize {
        self.file.direct_block_bytes()
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let length = self.length.load(Ordering::SeqCst);
        let end = length.max(offset + to_u64(bytes.len()));
        if self.in_reserve.load(Ordering::SeqCst) {
            // A gap must read as zeros, and the reserve can have old content.
            match write_zeros(&*self.file, length, offset)
                .and_then(|()| self.file.write_at(bytes, offset))
            {
                // The file system does not write in place, or the file outgrows the reserve.
                Err(error) if is_full(&error) => {
                    self.file.resize(length)?;
                    self.in_reserve.store(false, Ordering::SeqCst);
                    return self.write_at(bytes, offset);
                }
                written => written?,
            }
        } else {
            while let Err(error) = self.file.write_at(bytes, offset) {
                if !is_full(&error) || !self.claim.0.release_reserve(to_u64(bytes.len())) {
                    return Err(error);
                }
            }
        }
        self.length.store(end, Ordering::SeqCst);
        self.claim.0.record_length(end);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if self.in_reserve.swap(false, Ordering::SeqCst) {
            self.claim.0.reserve.take_back_rest(&*self.file, self.length.load(Ordering::SeqCst))
        } else {
            self.file.sync()
        }
    }
}

fn write_zeros(file: &dyn DiskFile, start: u64, end: u64) -> io::Result<()> {
    for (offset, length) in chunks(start..end.max(start), ZERO_CHUNK_BYTES) {
        file.write_at(&Aligned::zeroed(length), offset)?;
    }
    Ok(())
}
