//! The superblock file: two copies, one after the other.
//!
//! Owns the file `superblock` and the order of its writes. A change writes copy 0, syncs, writes
//! copy 1, syncs, and is acknowledged after both. At open the newer valid copy wins, and the other
//! one is rewritten before the first change. Does not interpret the fields.
//!
//! Invariants
//!  P1. At least one copy on disk is valid at any time.     test `a_torn_copy_is_survived`
//!  P2. After a failed write or sync, the store is not used again, unless the disk was full.
//!  P3. A change that finds the disk full changes nothing.   test `a_full_disk_changes_nothing`
//!
//! Crash: the old or the new content.

use std::io;
use std::sync::Arc;

use crate::directory::files::{NewFile, read_blocks};
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::error::if_readable;
use crate::format::Superblock;
use crate::format::superblock::{COPY_BYTES, Needs};
use crate::{Fault, IoFailure, OpenError, is_of_the_medium};

pub(crate) use crate::directory::file_names::SUPERBLOCK_FILE_NAME as FILE_NAME;

#[derive(Debug)]
pub(crate) struct SuperblockStore {
    file: Arc<dyn DiskFile>,
    current: Superblock,
    /// The disk was full when copy 1 was written, so it is older than copy 0.
    lacks_copy: bool,
    needs: Needs,
}

impl SuperblockStore {
    /// Creates the file durably, or replaces it.
    pub(crate) fn create(disk: &dyn Disk, first: Superblock) -> Result<SuperblockStore, OpenError> {
        SuperblockStore::create_for(disk, first, Needs::NOTHING)
    }

    fn create_for(
        disk: &dyn Disk,
        first: Superblock,
        needs: Needs,
    ) -> Result<SuperblockStore, OpenError> {
        let create = || -> io::Result<Arc<dyn DiskFile>> {
            let file = NewFile::create(disk, FILE_NAME, 2 * COPY_BYTES as u64)?;
            let mut copy = Aligned::zeroed(COPY_BYTES);
            first.encode(needs, &mut copy);
            file.write_at(&copy, 0)?;
            file.write_at(&copy, COPY_BYTES as u64)?;
            file.publish()
        };
        let file = create().map_err(|error| IoFailure::new("create", FILE_NAME, error))?;
        Ok(SuperblockStore { file, current: first, lacks_copy: false, needs })
    }

    /// Opens the file without changing it. Call [`SuperblockStore::mend`] before the first change.
    pub(crate) fn open(disk: &dyn Disk) -> Result<SuperblockStore, OpenError> {
        let failed = |error| IoFailure::new("open", FILE_NAME, error);
        let file = disk.open(FILE_NAME, Access::Write).map_err(failed)?;
        let copies = read_copies(&*file).map_err(failed)?;
        let current = newest(&copies)?;
        let needs = needs_in(&*file);
        Ok(SuperblockStore { file, current, lacks_copy: false, needs })
    }

    /// Rewrites a damaged or older copy. If the disk refuses the write, or may read an old version
    /// of the file, writes both copies to a new file.
    pub(crate) fn mend(&mut self, disk: &dyn Disk) -> Result<(), OpenError> {
        if self.file.may_read_old_copies() {
            *self = SuperblockStore::create_for(disk, self.current.clone(), self.needs)?;
            return Ok(());
        }
        let failed = |error| IoFailure::new("rewrite", FILE_NAME, error);
        let copies = read_copies(&*self.file).map_err(failed)?;
        for (number, copy) in copies.iter().enumerate() {
            if copy.as_ref() == Ok(&self.current) {
                continue;
            }
            match self.write_copy(number as u64) {
                Err(error) if is_of_the_medium(&error) => {
                    let current = self.current.clone();
                    *self = SuperblockStore::create_for(disk, current, self.needs)?;
                    return Ok(());
                }
                written => written.map_err(failed)?,
            }
        }
        Ok(())
    }

    /// Reads the newest valid copy without changing anything.
    pub(crate) fn read(disk: &dyn Disk) -> Result<Superblock, OpenError> {
        let failed = |error| IoFailure::new("open", FILE_NAME, error);
        let file = disk.open(FILE_NAME, Access::Read).map_err(failed)?;
        newest(&read_copies(&*file).map_err(failed)?)
    }

    /// The needs of the log of a directory.
    pub(crate) fn read_needs(disk: &dyn Disk) -> Needs {
        disk.open(FILE_NAME, Access::Read).map_or(Needs::NOTHING, |file| needs_in(&*file))
    }

    pub(crate) fn level(&self) -> u8 {
        self.needs.level
    }

    /// Makes a higher level durable.
    pub(crate) fn raise_level(&mut self, level: u8) -> Result<(), IoFailure> {
        self.set_needs(Needs { level: level.max(self.needs.level), ..self.needs })
    }

    /// Makes it durable whether there may be packed segments.
    pub(crate) fn set_packing(&mut self, packing: bool) -> Result<(), IoFailure> {
        self.set_needs(Needs { packing, ..self.needs })
    }

    fn set_needs(&mut self, needs: Needs) -> Result<(), IoFailure> {
        if self.needs == needs {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.needs, needs);
        // After another error than a full disk, the store is not used again.
        self.change(|_| ()).inspect_err(|_| self.needs = before)
    }

    pub(crate) fn file(&self) -> &dyn DiskFile {
        &*self.file
    }

    pub(crate) fn current(&self) -> &Superblock {
        &self.current
    }

    /// Makes a change durable in both copies. If there is no room for the second one, it is written
    /// before the next change.
    ///
    /// # Errors
    /// The first failed write. If the disk is full, nothing was changed. After any other error the
    /// change may be durable or not, and the store must not be used again.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Superblock)) -> Result<(), IoFailure> {
        let failed = |error| IoFailure::new("write", FILE_NAME, error);
        if self.lacks_copy {
            self.write_copy(1).map_err(failed)?;
            self.lacks_copy = false;
        }
        let before = self.current.clone();
        let mut next = before.clone();
        change(&mut next);
        next.sequence += 1;
        assert!(next.promised_epoch >= self.current.promised_epoch, "a promise never goes back");
        assert!(next.first_lsn >= self.current.first_lsn, "the trim point never goes back");
        self.current = next;
        let mut is_stored = false;
        let first = self.write_copy(0).inspect(|()| is_stored = true);
        match first.and_then(|()| self.write_copy(1)).map_err(failed) {
            Err(failure) if failure.is_full() && is_stored => self.lacks_copy = true,
            Err(failure) if failure.is_full() => {
                self.current = before;
                return Err(failure);
            }
            written => written?,
        }
        Ok(())
    }

    fn write_copy(&self, number: u64) -> io::Result<()> {
        let mut copy = Aligned::zeroed(COPY_BYTES);
        self.current.encode(self.needs, &mut copy);
        self.file.write_durable_at(&copy, number * COPY_BYTES as u64)
    }
}

/// Both copies; each is valid or has a fault.
pub(crate) type Copies = [Result<Superblock, Fault>; 2];

/// Reads both copies, bypassing the page cache. An unreadable copy has a fault too.
///
/// # Errors
/// Those that are not about the file.
pub(crate) fn read_copies(file: &dyn DiskFile) -> io::Result<Copies> {
    read_both(file, COPY_BYTES, Superblock::decode)
}

/// Like [`read_copies`], for any structure that a file has twice.
pub(crate) fn read_both<T>(
    file: &dyn DiskFile,
    bytes: usize,
    decode: impl Fn(&[u8]) -> Result<T, Fault>,
) -> io::Result<[Result<T, Fault>; 2]> {
    let read = |number: u64| {
        let copy = if_readable(read_blocks(file, number * bytes as u64, bytes))?;
        io::Result::Ok(copy.map_or(Err(Fault::Unreadable), |copy| decode(&copy)))
    };
    Ok([read(0)?, read(1)?])
}

/// The needs in all valid copies.
fn needs_in(file: &dyn DiskFile) -> Needs {
    let needs = (0..2).filter_map(|number| {
        let copy = read_blocks(file, number * COPY_BYTES as u64, COPY_BYTES).ok()?;
        Superblock::decode(&copy).is_ok().then(|| Needs::of(&copy))
    });
    needs.fold(Needs::NOTHING, |all, one| Needs {
        level: all.level.max(one.level),
        packing: all.packing || one.packing,
    })
}

fn newest(copies: &Copies) -> Result<Superblock, OpenError> {
    let version = copies.iter().find_map(|copy| match copy {
        Err(Fault::Version(version)) => Some(*version),
        _ => None,
    });
    if let Some(version) = version {
        return Err(OpenError::Version { file: FILE_NAME.to_owned(), version });
    }
    let valid = copies.iter().flatten().max_by_key(|copy| copy.sequence);
    let mut faults = copies.iter().filter_map(|copy| copy.as_ref().err());
    match (valid, faults.next()) {
        (Some(newest), _) => Ok(newest.clone()),
        (None, Some(first)) => {
            // This copy may be readable later, and valid.
            let refused = faults.find(|fault| **fault == Fault::Unreadable);
            let fault = *refused.unwrap_or(first);
            Err(OpenError::Superblock { file: FILE_NAME.to_owned(), fault })
        }
        (None, None) => unreachable!("a valid copy is the newest or older than one"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::{OperationKind, PowerCut, SimDisk};
    use crate::format::superblock::{Cut, LeaderId, Missing, Restore, StoredLogStart, Truncations};
    use crate::{Epoch, Lsn};

    fn first() -> Superblock {
        Superblock {
            sequence: 1,
            log_id: 1,
            lineage_id: 2,
            incarnation: 3,
            start_counter: 0,
            promised_epoch: Epoch::NONE,
            promised_to: LeaderId::default(),
            block_bytes: 4096,
            inflight_bytes_max: 1,
            first_lsn: Lsn::FIRST,
            first_segment: 1,
            beginning: StoredLogStart::default(),
            cut: Cut::default(),
            missing: Missing::default(),
            restore: Restore::default(),
            truncations: Truncations::default(),
            first_epoch: None,
            age_horizon_ms: 0,
            cell: Vec::new(),
        }
    }

    /// C5.
    #[test]
    fn a_torn_copy_is_survived() {
        let prepared = SimDisk::new(3);
        drop(SuperblockStore::create(&prepared, first()).unwrap());
        let operations = prepared.operations();
        for cut in 1..12 {
            for seed in 0..8 {
                let disk = SimDisk::new(3);
                let mut store = SuperblockStore::create(&disk, first()).unwrap();
                disk.cut_at(operations + cut);
                let changed = store.change(|s| s.start_counter = 7);
                disk.restart(seed);
                let mut store = SuperblockStore::open(&disk).unwrap();
                store.mend(&disk).unwrap();
                let counter = store.current().start_counter;
                assert!(counter == 7 || changed.is_err(), "an answered change is there");
                let copies = read_copies(&*disk.open(FILE_NAME, Access::Read).unwrap()).unwrap();
                assert_eq!(copies[0], copies[1], "the other copy was rewritten");
            }
        }
    }

    /// D5.
    #[test]
    fn a_full_disk_changes_nothing() {
        let disk = SimDisk::new(3);
        let mut store = SuperblockStore::create(&disk, first()).unwrap();
        disk.set_copy_on_write(true);
        for (copy, is_stored) in [(1, false), (2, true)] {
            let before = store.current().start_counter;
            disk.fail_nth(OperationKind::Write, copy, io::ErrorKind::StorageFull);
            let changed = store.change(|s| s.start_counter += 1);
            assert_eq!(changed.is_ok(), is_stored);
            assert_eq!(store.current().start_counter, before + u64::from(is_stored));
            let found = SuperblockStore::read(&disk.after(PowerCut::LosingAll)).unwrap();
            assert_eq!(&found, store.current());
        }
        disk.set_free_bytes(Some(0));
        assert!(store.change(|s| s.start_counter = 9).unwrap_err().is_full());
        disk.set_free_bytes(None);
        store.change(|s| s.start_counter = 9).unwrap();
        let copies = read_copies(&*disk.open(FILE_NAME, Access::Read).unwrap()).unwrap();
        assert_eq!(copies, [Ok(store.current().clone()), Ok(store.current().clone())]);
    }

    #[test]
    fn two_damaged_copies_are_a_safe_halt() {
        let disk = SimDisk::new(3);
        drop(SuperblockStore::create(&disk, first()).unwrap());
        disk.flip_bit(FILE_NAME, 8 * 100);
        SuperblockStore::open(&disk).unwrap().mend(&disk).unwrap();
        disk.flip_bit(FILE_NAME, 8 * 100);
        disk.flip_bit(FILE_NAME, 8 * 4196);
        let error = SuperblockStore::open(&disk).unwrap_err();
        assert!(matches!(error, OpenError::Superblock { .. }), "{error}");
    }

    /// A replica may discard its data if both copies are damaged, but not if one is only unreadable
    /// for a while.
    #[test]
    fn a_copy_that_is_refused_comes_before_one_that_is_torn() {
        let fault_of = |copies: Copies| match newest(&copies) {
            Err(OpenError::Superblock { fault, .. }) => fault,
            other => panic!("{other:?}"),
        };
        let torn = Fault::Checksum;
        let refused = Fault::Unreadable;
        for copies in [[Err(torn), Err(refused)], [Err(refused), Err(torn)]] {
            assert_eq!(fault_of(copies), refused);
        }
        assert_eq!(fault_of([Err(torn), Err(Fault::Magic)]), torn);
    }
}
