//! The methods with which a test controls a [`SimDisk`]: power, clocks, file contents and fault
//! injection.
//!
//! These calls also work without power and through handles from before a restart. They are not
//! counted as operations.
//!
//! Some faults return an error to the caller. Others report success, as a faulty device does. A
//! fault occurs once, at the `nth` operation of its kind from now on (the next one is 1), or lasts
//! until the test clears it. A restart clears all faults except unreadable and broken sectors, the
//! limit of free space, `set_copy_on_write` and `set_direct_reads`.
//!
//! Invariants, tested in `fault_tests`
//!  INJECT-1. An operation that fails because the disk is full or read-only changes nothing. Tests:
//!      `a_full_disk_keeps_its_names`, `a_read_only_disk`.
//!  INJECT-2. The bytes of a lost or misdirected write never become durable at their position, even
//!      after a sync. Tests: `a_lost_write`, `a_misdirected_write`.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::thread::ThreadId;

use super::directory::SimDisk;
use super::file::Inode;
use super::names::Node;
use super::outcome::{Choices, Outcome};
use super::random::{Digest, Random};
use super::state::{OperationKind, Step, Target};

/// Which of the unsynced bytes and names survive a power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCut {
    /// Nothing.
    LosingAll,
    /// Everything that can be on the medium, in its newest version.
    KeepingAll,
    /// Any possible part, chosen by the seed.
    Seeded(u64),
}

impl PowerCut {
    fn outcome(self) -> Outcome {
        match self {
            PowerCut::LosingAll => Outcome::LoseAll,
            PowerCut::KeepingAll => Outcome::KeepAll,
            PowerCut::Seeded(seed) => Outcome::seeded(seed),
        }
    }
}

impl SimDisk {
    /// Operations so far: all except reads. A write through a queue counts twice, for its
    /// submission and its completion. A restart does not reset the count.
    #[must_use]
    pub fn operations(&self) -> u64 {
        self.shared.state().operations
    }

    /// The bytes that all reads so far have returned. A restart does not reset the count.
    #[must_use]
    pub fn bytes_read(&self) -> u64 {
        self.shared.state().bytes_read
    }

    /// Cuts the power during the operation with this number (the next one is `operations() + 1`),
    /// or during the next operation if that number has passed. That operation may take effect
    /// completely, in part or not at all. It and all later ones return
    /// [`POWER_CUT`](super::POWER_CUT).
    pub fn cut_at(&self, operation: u64) {
        self.shared.state().cut_at = Some(operation);
    }

    /// Cuts the power if it is on, and restores it. `seed` chooses which unsynced changes survive.
    /// Clears the lock, a planned cut or kill, and the injected faults. Unreadable and broken
    /// sectors stay, and so do the limit of free space and `set_direct_reads`.
    pub fn restart(&self, seed: u64) {
        self.set_generation(self.shared.restart(Outcome::seeded(seed)));
    }

    /// Like [`SimDisk::restart`]; only durable bytes and names survive.
    pub fn restart_losing_all(&self) {
        self.set_generation(self.shared.restart(Outcome::LoseAll));
    }

    /// Like [`SimDisk::restart`]; everything survives in its newest version.
    pub fn restart_keeping_all(&self) {
        self.set_generation(self.shared.restart(Outcome::KeepAll));
    }

    /// Kills the process that uses the disk, with the power on. Its handles stop working and its
    /// lock is free. Everything it wrote stays in the cache or in flight.
    pub fn kill_process(&self) {
        let generation = self.shared.state().kill_process();
        self.shared.changed.notify_all();
        self.set_generation(generation);
    }

    /// Kills the process before the operation with this number, or before the next one if that
    /// number has passed. The operation does not happen, and the handles stop working. Call
    /// [`SimDisk::kill_process`] before the next process starts.
    pub fn kill_at(&self, operation: u64) {
        self.shared.state().kill_at = Some(operation);
    }

    /// A copy of the disk as a power cut would leave it now. This disk does not change. The copy
    /// continues with the same random state.
    #[must_use]
    pub fn after(&self, cut: PowerCut) -> SimDisk {
        SimDisk::from_shared(self.shared.after_cut(&mut cut.outcome()))
    }

    /// A copy for every possible outcome of a power cut now: each consistent subset of the unsynced
    /// directory changes, each unsynced version of each sector, and each length in whole sectors.
    /// Some outcomes can occur more than once. The number of outcomes can be huge, so limit the
    /// iterator. The first outcome has lost everything that was not durable.
    pub fn every_outcome(&self) -> impl Iterator<Item = SimDisk> {
        let shared = Arc::clone(&self.shared);
        let mut next_choices = Some(Choices::default());
        std::iter::from_fn(move || {
            let mut outcome = Outcome::Listed(next_choices.take()?);
            let disk = SimDisk::from_shared(shared.after_cut(&mut outcome));
            if let Outcome::Listed(mut choices) = outcome
                && choices.advance()
            {
                next_choices = Some(choices);
            }
            Some(disk)
        })
    }

    /// Replaces the seed. Two copies of one disk need different seeds to generate different ids.
    pub fn set_seed(&self, seed: u64) {
        self.shared.state().random = Random::new(seed);
    }

    /// A hash of all names and bytes on the disk, as a reader sees them.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let mut digest = Digest::default();
        self.shared.state().names.digest(&mut digest);
        digest.value()
    }

    /// A hash of all operations so far except reads, with their names, offsets and bytes. Two equal
    /// traces mean the same operations.
    #[must_use]
    pub fn trace(&self) -> u64 {
        self.shared.state().trace.value()
    }

    /// Advances all clocks.
    pub fn pass_ms(&self, ms: u64) {
        let mut state = self.shared.state();
        state.now_ms = state.now_ms.saturating_add(ms);
        state.elapsed_ms = state.elapsed_ms.saturating_add(ms);
    }

    /// From now on, only [`SimDisk::pass_ms`] advances the clocks. Two disks then have the same
    /// time, whatever their operations are.
    pub fn stop_clocks(&self) {
        self.shared.state().operation_ms = 0;
    }

    /// Sets the wall clock. Each operation except a read advances it by 1 ms.
    pub fn set_now_ms(&self, now_ms: u64) {
        self.shared.state().now_ms = now_ms;
    }

    /// How many writes each new queue accepts at once. 1 simulates the blocking queue.
    pub fn set_queue_depth(&self, depth: usize) {
        self.shared.state().queue_depth = depth;
    }

    /// The names of the files, sorted.
    #[must_use]
    pub fn files(&self) -> Vec<String> {
        let state = self.shared.state();
        let is_file = |name: &String| matches!(state.names.get(name), Ok(Node::File(_)));
        state.names.list().into_iter().map(|entry| entry.name).filter(is_file).collect()
    }

    /// The content of a file, as a reader sees it.
    ///
    /// # Panics
    /// If the file does not exist.
    #[must_use]
    pub fn read_file(&self, name: &str) -> Vec<u8> {
        self.inode(name).image().content()
    }

    /// Creates or replaces a file, durably.
    pub fn write_file(&self, name: &str, bytes: &[u8]) {
        let inode = Inode::durable(bytes.to_vec());
        self.shared.state().names.put_durably(name, Node::File(inode));
    }

    /// Removes a file, durably and under all its names.
    pub fn remove_file(&self, name: &str) {
        self.shared.state().names.remove_durably(name);
    }

    /// Moves the directory away from its path, or back. As on a real disk, open handles continue to
    /// work.
    pub fn set_moved(&self, is_moved: bool) {
        self.shared.state().is_moved = is_moved;
    }

    /// Sets the length of a file by adding zeros or dropping bytes, and makes the file durable.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn truncate_file(&self, name: &str, bytes: u64) {
        let len = usize::try_from(bytes).expect("usize is 64 bits wide");
        self.inode(name).image().truncate(len);
    }

    /// Flips a bit of a file, durably. Bit 0 is the lowest bit of the first byte.
    ///
    /// # Panics
    /// If the file does not exist or is too short.
    pub fn flip_bit(&self, name: &str, bit: u64) {
        let bit = usize::try_from(bit).expect("usize is 64 bits wide");
        self.inode(name).image().flip_bit(bit);
    }

    /// Creates a directory, durably, and replaces the file of that name.
    pub fn plant_directory(&self, name: &str) {
        let mut state = self.shared.state();
        let directory = Node::Directory(state.next_number());
        state.names.put_durably(name, directory);
    }

    pub(super) fn inode(&self, name: &str) -> Arc<Inode> {
        match self.shared.state().names.get(name) {
            Ok(Node::File(inode)) => Arc::clone(inode),
            _ => panic!("there is no file {name}"),
        }
    }

    /// The `nth` operation of a kind fails once; the next one is 1.
    ///
    /// After a failed write the cache shows its bytes, and any part of them may be on the medium.
    /// After a write that failed with [`StorageFull`](io::ErrorKind::StorageFull), both lack at
    /// least its last block. A failed sync is reported once, as by a kernel that marks pages clean
    /// after an error. The next sync succeeds without writing those pages.
    ///
    /// # Panics
    /// If `nth` is 0.
    pub fn fail_nth(&self, kind: OperationKind, nth: u64, error: io::ErrorKind) {
        self.shared.state().inject(kind, nth, Step::Failed(error));
    }

    /// Calls so far: operations, reads, and requests for a file's length. A restart does not reset
    /// the count.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.shared.state().calls
    }

    /// Makes the calls with these numbers fail with an error of the device, whatever their kind.
    /// The next call is `calls() + 1`. Replaces the previous range, so an empty one ends the fault.
    pub fn fail_calls(&self, numbers: Range<u64>) {
        self.shared.state().failing_calls = numbers;
    }

    /// Whether a fault still waits for its `nth` operation.
    #[must_use]
    pub fn has_pending_faults(&self) -> bool {
        self.shared.state().has_pending_faults()
    }

    /// The `nth` write reports success but is not stored. The cache shows it until a restart; a
    /// direct read does not.
    ///
    /// # Panics
    /// If `nth` is 0.
    pub fn lose_nth_write(&self, nth: u64) {
        self.shared.state().inject(OperationKind::Write, nth, Step::Lost);
    }

    /// The `nth` write reports success but is stored at another position: at `offset` (whole
    /// sectors) of the file `name`, which grows if necessary. The medium keeps its old bytes at the
    /// intended position.
    ///
    /// # Panics
    /// If `nth` is 0, or the file does not exist.
    pub fn misdirect_nth_write(&self, nth: u64, name: &str, offset: u64) {
        let offset = usize::try_from(offset).expect("usize is 64 bits wide");
        let target = Target { inode: self.inode(name), offset };
        self.shared.state().inject(OperationKind::Write, nth, Step::Misdirected(target));
    }

    /// The `nth` write stores only its first `bytes` bytes, rounded down to whole sectors. It
    /// returns [`WriteZero`](io::ErrorKind::WriteZero), as the real disk does after a short write.
    ///
    /// # Panics
    /// If `nth` is 0.
    pub fn shorten_nth_write(&self, nth: u64, bytes: usize) {
        self.shared.state().inject(OperationKind::Write, nth, Step::Short(bytes));
    }

    /// The `nth` operation of a kind never ends. Its caller waits until another thread cuts the
    /// power, restarts the disk or kills the process. For a write of a queue only the completion is
    /// missing, and any part of the write can be stored.
    ///
    /// # Panics
    /// If `nth` is 0.
    pub fn hang_nth(&self, kind: OperationKind, nth: u64) {
        self.shared.state().inject(kind, nth, Step::Hung);
    }

    /// The threads of the operations that have hung so far. For a write of a queue, this is the
    /// thread that waited for completions.
    #[must_use]
    pub fn hung_threads(&self) -> Vec<ThreadId> {
        self.shared.state().hung.clone()
    }

    /// Limits the free space to this many bytes; `None` removes the limit.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        let mut state = self.shared.state();
        state.capacity_bytes = bytes.map(|bytes| bytes.saturating_add(state.names.used_bytes()));
    }

    /// Lets the engine see the limit of [`SimDisk::set_free_bytes`] before a write fails.
    pub fn report_space(&self) {
        self.shared.state().reports_space = true;
    }

    /// If `copies_on_write`, a write inside a file also needs free space for its bytes, as on ZFS.
    /// The overwritten space is freed when the write completes.
    pub fn set_copy_on_write(&self, copies_on_write: bool) {
        self.shared.state().copies_on_write = copies_on_write;
    }

    /// The logical block size: direct reads and writes fail unless they cover whole blocks. 512
    /// by default.
    pub fn set_logical_block_bytes(&self, bytes: usize) {
        self.shared.state().logical_block_bytes = bytes;
    }

    /// If `read_only`, every operation that would change the disk fails with
    /// [`ReadOnlyFilesystem`](io::ErrorKind::ReadOnlyFilesystem), and so does opening a file for
    /// writing. This simulates a file system that the kernel has remounted after an error.
    pub fn set_read_only(&self, read_only: bool) {
        self.shared.state().read_only = read_only;
    }

    /// Whether direct reads bypass the page cache. If not, the disk behaves like a file system
    /// without `O_DIRECT`.
    pub fn set_direct_reads(&self, direct_reads: bool) {
        self.shared.state().direct_reads = direct_reads;
    }

    /// Makes every read that touches a range of a file fail until the sectors are written again. A
    /// restart does not change that.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn make_unreadable(&self, name: &str, range: Range<u64>) {
        self.make_unreadable_for(name, range, u64::MAX);
    }

    /// Like [`SimDisk::make_unreadable`], for `ms` milliseconds only, as with network storage that
    /// is briefly unavailable.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn make_unreadable_for(&self, name: &str, range: Range<u64>, ms: u64) {
        let now_ms = self.shared.state().elapsed_ms;
        self.inode(name).image().make_unreadable(to_usize_range(&range), now_ms.saturating_add(ms));
    }

    /// Makes every read and write that touches a range of a file fail permanently, as on a disk
    /// without spare sectors.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn break_sectors(&self, name: &str, range: Range<u64>) {
        self.inode(name).image().break_sectors(to_usize_range(&range));
    }

    /// If `stale`, cached reads show the current content even after later writes, as if the pages
    /// in the cache were older than the medium.
    ///
    /// # Panics
    /// If the file does not exist.
    pub fn set_stale(&self, name: &str, stale: bool) {
        self.inode(name).image().set_stale(stale);
    }
}

fn to_usize_range(range: &Range<u64>) -> Range<usize> {
    let start = usize::try_from(range.start).expect("usize is 64 bits wide");
    let end = usize::try_from(range.end).expect("usize is 64 bits wide");
    start..end
}
