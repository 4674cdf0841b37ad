//! Reads and writes the superblock file. It contains two copies, so that a torn write cannot
//! destroy both.
//!
//! The file also stores the [`Requirements`], which an engine must support to open the log.
//!
//! This module fixes the order of the writes. A change writes copy 0, syncs, writes copy 1, syncs,
//! and is acknowledged after both. At open the newer valid copy wins, and the other one is
//! rewritten before the first change. The meaning of the fields is left to the callers.
//!
//! Invariants
//!  SUPERBLOCK-1. At least one copy on disk is valid at any time. Test: `a_torn_copy_is_survived`.
//!  SUPERBLOCK-2. After a failed write or sync, the store is not used again, unless the disk was
//!      full.
//!  SUPERBLOCK-3. A change that fails because the disk is full changes nothing.
//!      Test: `a_full_disk_changes_nothing`.
//!
//! Crash: the file has the old or the new content.

use std::io;
use std::sync::Arc;

use crate::directory::files::{NewFile, read_blocks};
use crate::directory::lost_blocks::{Patience, read_reliably};
use crate::disk::{Access, Aligned, Disk, DiskFile};
use crate::error::if_readable;
use crate::format::superblock::{COPY_BYTES, Requirements};
use crate::format::version::{FormatLevel, LEVEL_COMPACTION};
use crate::format::{CompactionState, Superblock};
use crate::{Fault, IoFailure, Lsn, OpenError, is_of_the_medium};

pub(crate) use crate::directory::file_names::SUPERBLOCK_FILE_NAME as FILE_NAME;

/// The open superblock file, and its current content.
#[derive(Debug)]
pub(crate) struct SuperblockStore {
    file: Arc<dyn DiskFile>,
    current: Superblock,
    /// Whether copy 1 is older than copy 0, because the disk was full when it was written.
    is_second_copy_stale: bool,
    requirements: Requirements,
    compaction: CompactionState,
}

impl SuperblockStore {
    /// Creates the file durably, or replaces it.
    pub(crate) fn create(
        disk: &dyn Disk,
        content: Superblock,
    ) -> Result<SuperblockStore, OpenError> {
        SuperblockStore::create_with(disk, content, Requirements::NONE)
    }

    /// Like [`SuperblockStore::create`], for a log that already uses features of the format.
    pub(crate) fn create_with(
        disk: &dyn Disk,
        content: Superblock,
        requirements: Requirements,
    ) -> Result<SuperblockStore, OpenError> {
        SuperblockStore::create_compacted(disk, content, requirements, CompactionState::default())
    }

    /// Like [`SuperblockStore::create_with`], for a log that may be compacted.
    pub(crate) fn create_compacted(
        disk: &dyn Disk,
        content: Superblock,
        requirements: Requirements,
        compaction: CompactionState,
    ) -> Result<SuperblockStore, OpenError> {
        let create = || -> io::Result<Arc<dyn DiskFile>> {
            let file = NewFile::create(disk, FILE_NAME, 2 * COPY_BYTES as u64)?;
            let mut copy = Aligned::zeroed(COPY_BYTES);
            content.encode(requirements, &mut copy);
            compaction.encode_into(&mut copy);
            file.write_at(&copy, 0)?;
            file.write_at(&copy, COPY_BYTES as u64)?;
            file.publish()
        };
        let file = create().map_err(|error| IoFailure::new("create", FILE_NAME, error))?;
        Ok(SuperblockStore {
            file,
            current: content,
            is_second_copy_stale: false,
            requirements,
            compaction,
        })
    }

    /// Opens the file without changing it. Call [`SuperblockStore::repair_copies`] before the first
    /// change.
    pub(crate) fn open(disk: &dyn Disk) -> Result<SuperblockStore, OpenError> {
        let failed = |error| IoFailure::new("open", FILE_NAME, error);
        let file = disk.open(FILE_NAME, Access::Write).map_err(failed)?;
        // One read, so that all parts come from the same copy.
        let bytes = read_bytes_reliably(disk, &*file, Patience::Brief)?;
        let current = newest(&decode_both(&bytes, Superblock::decode))?;
        let requirements = requirements_in(&bytes).map_err(failed)?;
        let compaction = compaction_in(&bytes).map_err(failed)?;
        Ok(SuperblockStore { file, current, is_second_copy_stale: false, requirements, compaction })
    }

    /// Rewrites a damaged or older copy. If the disk rejects the write, or if reads of the file may
    /// return stale content, writes both copies to a new file.
    pub(crate) fn repair_copies(&mut self, disk: &dyn Disk) -> Result<(), OpenError> {
        let failed = |error| IoFailure::new("rewrite", FILE_NAME, error);
        // An unreadable copy is about to be overwritten.
        let bytes = read_bytes_reliably(disk, &*self.file, Patience::Full)?;
        let copies = decode_both(&bytes, Superblock::decode);
        if copies.iter().flatten().any(|copy| copy.sequence > self.current.sequence) {
            let text = "its newer copy was unreadable a moment ago: check the disk, and try again";
            return Err(failed(io::Error::other(text)).into());
        }
        if self.file.may_read_old_copies() {
            return self.replace_file(disk);
        }
        for (number, copy) in copies.iter().enumerate() {
            if copy.as_ref() == Ok(&self.current) {
                continue;
            }
            match self.write_copy(number as u64) {
                Err(error) if is_of_the_medium(&error) => return self.replace_file(disk),
                written => written.map_err(failed)?,
            }
        }
        Ok(())
    }

    fn replace_file(&mut self, disk: &dyn Disk) -> Result<(), OpenError> {
        let current = self.current.clone();
        *self =
            SuperblockStore::create_compacted(disk, current, self.requirements, self.compaction)?;
        Ok(())
    }

    /// Reads the newest valid copy without changing anything.
    pub(crate) fn read(disk: &dyn Disk) -> Result<Superblock, OpenError> {
        let failed = |error| IoFailure::new("open", FILE_NAME, error);
        let file = disk.open(FILE_NAME, Access::Read).map_err(failed)?;
        let bytes = read_bytes_reliably(disk, &*file, Patience::Brief)?;
        newest(&decode_both(&bytes, Superblock::decode))
    }

    /// What an engine must support to read the log in a directory.
    pub(crate) fn read_requirements(disk: &dyn Disk) -> io::Result<Requirements> {
        requirements_in(&read_bytes(disk)?)
    }

    /// The LSN before which compaction may have removed records from the log in a directory, whose
    /// newest superblock is `superblock`. 0 if the log has no streams, because it is never
    /// compacted.
    pub(crate) fn read_horizon_lsn(disk: &dyn Disk, superblock: &Superblock) -> io::Result<Lsn> {
        let bytes = read_bytes(disk)?;
        if !requirements_in(&bytes)?.level.has_streams() {
            return Ok(Lsn::NONE);
        }
        Ok(compaction_in(&bytes)?.effective_horizon_lsn(superblock))
    }

    /// The state of compaction in a directory.
    pub(crate) fn read_compaction(disk: &dyn Disk) -> io::Result<CompactionState> {
        compaction_in(&read_bytes(disk)?)
    }

    pub(crate) fn compaction(&self) -> CompactionState {
        self.compaction
    }

    /// The log's feature level, which determines what the log may contain (`format::version`).
    pub(crate) fn level(&self) -> FormatLevel {
        self.requirements.level
    }

    pub(crate) fn has_streams(&self) -> bool {
        self.level().has_streams()
    }

    /// Raises the level durably to at least `level`, and to one that this version writes.
    pub(crate) fn raise_level(&mut self, level: FormatLevel) -> Result<(), IoFailure> {
        self.set_requirements(Requirements {
            level: level.join(self.requirements.level).to_write(),
            ..self.requirements
        })
    }

    /// Lets the next change store the level that this version writes. If that change fails, the
    /// store must not be used again.
    pub(crate) fn raise_level_with_next_change(&mut self) {
        self.requirements.level = self.requirements.level.to_write();
    }

    /// Records durably that the log may have packed segments.
    pub(crate) fn allow_packing(&mut self) -> Result<(), IoFailure> {
        self.set_requirements(Requirements { packing: true, ..self.requirements })
    }

    fn set_requirements(&mut self, requirements: Requirements) -> Result<(), IoFailure> {
        if self.requirements == requirements {
            return Ok(());
        }
        let previous = std::mem::replace(&mut self.requirements, requirements);
        // No field changes, but rewriting both copies stores the new requirements.
        let written = self.change(|_| ());
        if written.is_err() {
            // Roll back, because the store remains in use after a disk-full error.
            self.requirements = previous;
        }
        written
    }

    pub(crate) fn file(&self) -> &dyn DiskFile {
        &*self.file
    }

    pub(crate) fn current(&self) -> &Superblock {
        &self.current
    }

    /// Makes a change durable in both copies. If the disk has no free space for the second copy,
    /// that copy is written before the next change.
    ///
    /// # Errors
    /// The first failed write. If the disk is full, nothing was changed. After any other error the
    /// change may or may not be durable, and the store must not be used again.
    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Superblock)) -> Result<(), IoFailure> {
        self.change_with_compaction(|superblock, _| change(superblock))
    }

    /// Like [`SuperblockStore::change`], and changes the state of compaction in the same write.
    pub(crate) fn change_with_compaction(
        &mut self,
        change: impl FnOnce(&mut Superblock, &mut CompactionState),
    ) -> Result<(), IoFailure> {
        let failed = |error| IoFailure::new("write", FILE_NAME, error);
        if self.is_second_copy_stale {
            self.write_copy(1).map_err(failed)?;
            self.is_second_copy_stale = false;
        }

        let mut next = self.current.clone();
        let previous_compaction = self.compaction;
        change(&mut next, &mut self.compaction);
        next.sequence += 1;
        assert!(next.promised_epoch >= self.current.promised_epoch, "a promise never goes back");
        assert!(next.first_lsn >= self.current.first_lsn, "the trim point never goes back");
        let previous = std::mem::replace(&mut self.current, next);

        if let Err(failure) = self.write_copy(0).map_err(failed) {
            if failure.is_full() {
                self.current = previous;
                self.compaction = previous_compaction;
            }
            return Err(failure);
        }
        match self.write_copy(1).map_err(failed) {
            Err(failure) if failure.is_full() => {
                // Copy 0 is durable and has the higher sequence number, so the change has taken
                // effect.
                self.is_second_copy_stale = true;
                Ok(())
            }
            written => written,
        }
    }

    fn write_copy(&self, number: u64) -> io::Result<()> {
        let mut copy = Aligned::zeroed(COPY_BYTES);
        self.current.encode(self.requirements, &mut copy);
        self.compaction.encode_into(&mut copy);
        self.file.write_durable_at(&copy, number * COPY_BYTES as u64)
    }
}

/// Refuses a log of this level if it has streams, and this build does not.
pub(crate) fn check_streams_supported(
    disk: &dyn Disk,
    level: FormatLevel,
) -> Result<(), OpenError> {
    if level.has_streams() && !cfg!(feature = "streams") {
        return Err(OpenError::NeedsStreams(disk.describe()));
    }
    Ok(())
}

/// The result of decoding each of the two copies.
pub(crate) type Copies = [Result<Superblock, Fault>; 2];

/// Reads both copies, bypassing the page cache. An unreadable copy is returned as
/// [`Fault::Unreadable`].
///
/// # Errors
/// Only errors that are not about the file itself, such as a lack of memory.
pub(crate) fn read_copies(file: &dyn DiskFile) -> io::Result<Copies> {
    read_both(file, COPY_BYTES, Superblock::decode)
}

/// Both copies, before they are decoded.
type CopyBytes = [Result<Vec<u8>, Fault>; 2];

fn read_bytes(disk: &dyn Disk) -> io::Result<CopyBytes> {
    read_both(&*disk.open(FILE_NAME, Access::Read)?, COPY_BYTES, |copy| Ok(copy.to_vec()))
}

fn read_bytes_reliably(
    disk: &dyn Disk,
    file: &dyn DiskFile,
    patience: Patience,
) -> Result<CopyBytes, IoFailure> {
    read_both_reliably(disk, FILE_NAME, file, COPY_BYTES, patience, |copy| Ok(copy.to_vec()))
}

fn decode_both<T>(
    bytes: &CopyBytes,
    decode: impl Fn(&[u8]) -> Result<T, Fault>,
) -> [Result<T, Fault>; 2] {
    bytes.each_ref().map(|copy| decode(copy.as_deref().map_err(|fault| *fault)?))
}

/// Like [`read_both`], but retries failed reads, and reports a copy as unreadable only if it stays
/// so: it may be the newer one, or the only valid one. `name` is that of `file`.
pub(crate) fn read_both_reliably<T>(
    disk: &dyn Disk,
    name: &str,
    file: &dyn DiskFile,
    bytes: usize,
    patience: Patience,
    decode: impl Fn(&[u8]) -> Result<T, Fault>,
) -> Result<[Result<T, Fault>; 2], IoFailure> {
    let failed = |error| IoFailure::new("read", name, error);
    let copies = read_both(file, bytes, &decode).map_err(failed)?;
    if !copies.iter().any(|copy| matches!(copy, Err(Fault::Unreadable))) {
        return Ok(copies);
    }
    let read_again = |disk: &dyn Disk| {
        let file = disk.open(name, Access::Read).map_err(failed)?;
        read_both(&*file, bytes, &decode).map_err(failed)
    };
    Ok(read_reliably(disk, patience, &|| (), read_again)?.value)
}

/// Like [`read_copies`], for any structure that is stored twice at the start of a file.
pub(crate) fn read_both<T>(
    file: &dyn DiskFile,
    bytes: usize,
    decode: impl Fn(&[u8]) -> Result<T, Fault>,
) -> io::Result<[Result<T, Fault>; 2]> {
    let read = |number: u64| match if_readable(read_blocks(file, number * bytes as u64, bytes))? {
        Some(copy) => io::Result::Ok(decode(&copy)),
        None => Ok(Err(Fault::Unreadable)),
    };
    Ok([read(0)?, read(1)?])
}

/// The combined requirements of all valid copies. Fails if there is none.
fn requirements_in(bytes: &CopyBytes) -> io::Result<Requirements> {
    let decode = |copy: &[u8]| Superblock::decode(copy).map(|_| Requirements::of(copy));
    let stated = decode_both(bytes, decode).into_iter().flatten();
    let combined = stated.reduce(|first, second| Requirements {
        level: first.level.join(second.level),
        packing: first.packing || second.packing,
    });
    combined.ok_or_else(|| Fault::Unreadable.into())
}

/// The state of compaction in the newest valid copy.
fn compaction_in(bytes: &CopyBytes) -> io::Result<CompactionState> {
    let decode = |copy: &[u8]| -> Result<(u64, CompactionState), Fault> {
        let superblock = Superblock::decode(copy)?;
        let mut state = CompactionState::of(copy)?;
        let level = Requirements::of(copy).level;
        if level.has_streams() && level.number() < LEVEL_COMPACTION {
            // The versions that wrote such a low level raised it when they received a checkpoint
            // with compaction on. So in the received checkpoint, if any, it is off.
            state.uncompacted_lsn = superblock.beginning.state_lsn;
        }
        Ok((superblock.sequence, state))
    };
    let copies = decode_both(bytes, decode);
    let newest = copies.into_iter().flatten().max_by_key(|(sequence, _)| *sequence);
    newest.map(|(_, state)| state).ok_or_else(|| Fault::Unreadable.into())
}

/// The newest valid copy. Fails if neither copy is valid, or if a newer version of the engine wrote
/// one of them.
fn newest(copies: &Copies) -> Result<Superblock, OpenError> {
    for copy in copies {
        if let Err(Fault::Version(version)) = *copy {
            return Err(OpenError::Version { file: FILE_NAME.to_owned(), version });
        }
    }
    let fault = match copies {
        [Ok(first), Ok(second)] => {
            let newest = if first.sequence > second.sequence { first } else { second };
            return Ok(newest.clone());
        }
        [Ok(valid), Err(_)] | [Err(_), Ok(valid)] => return Ok(valid.clone()),
        // Prefer to report `Unreadable`: that copy may be valid, and a later read may succeed.
        [Err(_), Err(Fault::Unreadable)] => Fault::Unreadable,
        [Err(first), Err(_)] => *first,
    };
    Err(OpenError::Superblock { file: FILE_NAME.to_owned(), fault })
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

    #[test]
    fn a_snapshot_of_a_level_without_compaction_is_no_horizon() {
        for (level, horizon_lsn) in [(3, Lsn::NONE), (5, Lsn::NONE), (6, Lsn::new(12))] {
            let disk = SimDisk::new(1);
            let content = Superblock {
                block_bytes: 4096,
                first_lsn: Lsn::FIRST,
                first_segment: 1,
                beginning: StoredLogStart { state_lsn: Lsn::new(12), ..StoredLogStart::default() },
                ..Superblock::default()
            };
            let requirements = Requirements { level: FormatLevel::numbered(level), packing: false };
            SuperblockStore::create_with(&disk, content.clone(), requirements).unwrap();
            let stored_horizon_lsn = || SuperblockStore::read_horizon_lsn(&disk, &content).unwrap();
            assert_eq!(stored_horizon_lsn(), horizon_lsn, "level {level}");

            let mut store = SuperblockStore::open(&disk).unwrap();
            store.raise_level_with_next_change();
            store.change(|_| ()).unwrap();
            assert_eq!(SuperblockStore::read_requirements(&disk).unwrap().level.number(), 9);
            assert_eq!(stored_horizon_lsn(), horizon_lsn, "raised from level {level}");
        }
    }

    /// SUPERBLOCK-1, and the fault C5 of FAULTS.md.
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
                store.repair_copies(&disk).unwrap();
                let counter = store.current().start_counter;
                assert!(counter == 7 || changed.is_err(), "an answered change is there");
                let copies = read_copies(&*disk.open(FILE_NAME, Access::Read).unwrap()).unwrap();
                assert_eq!(copies[0], copies[1], "the other copy was rewritten");
            }
        }
    }

    /// SUPERBLOCK-3, and the fault D5 of FAULTS.md.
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
        SuperblockStore::open(&disk).unwrap().repair_copies(&disk).unwrap();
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
