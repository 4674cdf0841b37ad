//! The io_uring queue: one thread has several durable writes in flight.
//!
//! The queue does not link requests (`IOSQE_IO_LINK`): a short write would break the chain, or let
//! the sync run before the rest is written. It uses neither SQPOLL nor busy polling: a kernel
//! worker finishes each sync, and a spinning thread would take its CPU.
//!
//! Invariants
//!  RING-1. `writes` keeps the bytes and the file of a write until its completion was read.
//!  RING-2. Each completion's length and error is checked. After a short write the rest is
//!      submitted.
//!  RING-3. A sync is submitted only after the write it covers completed.
//!  RING-4. A write that is in the ring completes once, even if the kernel did not accept it at the
//!      first attempt. Test: `a_write_that_is_submitted_late_completes_once`.
//!  RING-5. A queue exists only if its ring has completed a request. Test:
//!      `blocking_calls_replace_a_ring_that_cannot_be_entered`.
//!  RING-6. If the kernel cannot start a worker for a request, blocking calls make that write and
//!      all later ones. Test: `blocking_calls_replace_a_missing_worker`.
//!
//! One thread uses the queue. The waker, which only writes to an eventfd, works from any thread.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use io_uring::{IoUring, Probe, opcode, types};
use rustix::event::EventfdFlags;
use rustix::io::Errno;

use super::os::{DurableWrite, OsFile, into_fatal_sync_error};
use super::{Completion, Waker, Write, WriteQueue};

/// Writes in flight at once. For large batches, more than four gained nothing on the device where
/// this was measured.
const DEPTH: u32 = 4;
/// The ring size. It exceeds `DEPTH` because the ring also holds the poll request for the eventfd.
const ENTRIES: u32 = 2 * DEPTH;
/// The user data of the poll request for the eventfd.
const WAKE_USER_DATA: u64 = u64::MAX;
/// Pause after the kernel had no resources for a request.
const RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Attempts to enter a new ring, which a signal or a lack of memory can interrupt.
const ENTER_TRIES: u32 = 100;
/// `RWF_DSYNC` of linux/fs.h, which the io-uring crate does not export.
const RWF_DSYNC: i32 = 0x2;

/// A write queue on an io_uring.
pub(super) struct UringQueue {
    ring: IoUring,
    /// The writes in flight, by slot. The slot is the user data of their requests.
    writes: Vec<Option<InFlight>>,
    wake: Arc<EventFd>,
    /// The ring has a poll request for the eventfd.
    wake_is_armed: bool,
    /// The kernel could not start a worker (RING-6).
    lacks_workers: bool,
    /// The writes that `submit` has made with blocking calls, until the next wait reports them.
    written: Vec<Completion>,
}

struct InFlight {
    write: Write,
    /// Keeps an idle log from closing the descriptor (RING-1).
    descriptor: Arc<File>,
    method: DurableWrite,
    /// Number of bytes that the kernel has written so far.
    written: usize,
    /// All bytes are written, and the request in flight is the sync.
    syncing: bool,
}

/// The state of a write after one of its requests has completed.
enum Progress {
    Durable,
    /// The rest of the bytes, the sync, or an interrupted request must be submitted.
    NeedsRequest,
    /// The request did not run, because the kernel could not start a worker thread for it. Such
    /// workers count towards the limit of threads.
    NoWorker,
}

impl InFlight {
    /// Applies the result of a request: a number of bytes, or a negated error number.
    fn advance(&mut self, result: i32) -> io::Result<Progress> {
        // The conversion fails exactly if the result is negative.
        let Ok(written) = usize::try_from(result) else {
            let error = io::Error::from_raw_os_error(-result);
            return match Errno::from_io_error(&error) {
                Some(Errno::INTR) => Ok(Progress::NeedsRequest),
                Some(Errno::CANCELED | Errno::AGAIN) => Ok(Progress::NoWorker),
                _ if self.syncing => Err(into_fatal_sync_error(error)),
                _ => Err(error),
            };
        };
        if self.syncing {
            return Ok(Progress::Durable);
        }
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }

        self.written += written;
        if self.written < self.write.bytes.len() {
            return Ok(Progress::NeedsRequest);
        }
        if self.method == DurableWrite::Dsync {
            return Ok(Progress::Durable);
        }
        self.syncing = true;
        Ok(Progress::NeedsRequest)
    }
}

struct EventFd(OwnedFd);

impl Waker for EventFd {
    fn wake(&self) {
        #[expect(clippy::host_endian_bytes, reason = "the kernel reads a number of this machine")]
        let one = 1_u64.to_ne_bytes();
        // Fails only if 2^64 - 2 wakes are pending, and then the wait ends anyway.
        let _ = rustix::io::write(&self.0, &one);
    }
}

impl UringQueue {
    /// Whether the kernel provides a ring with all needed operations.
    pub(super) fn probe() -> io::Result<()> {
        let queue = UringQueue::new()?;
        let mut probe = Probe::new();
        queue.ring.submitter().register_probe(&mut probe)?;
        let needed = [opcode::Write::CODE, opcode::Fsync::CODE, opcode::PollAdd::CODE];
        if !needed.into_iter().all(|code| probe.is_supported(code)) {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the kernel lacks a required io_uring operation",
            ));
        }
        if !queue.ring.params().is_feature_ext_arg() {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the kernel does not support io_uring waits with a timeout",
            ));
        }
        Ok(())
    }

    pub(super) fn new() -> io::Result<UringQueue> {
        let mut queue = UringQueue::with_ring(IoUring::new(ENTRIES)?)?;
        queue.check_enter().map_err(|error| {
            io::Error::new(error.kind(), format!("io_uring_enter failed: {error}"))
        })?;
        Ok(queue)
    }

    /// Sends a no-op request through the ring (RING-5). Some sandboxes allow `io_uring_setup`,
    /// and refuse `io_uring_enter`.
    fn check_enter(&mut self) -> io::Result<()> {
        self.push(&opcode::Nop::new().build())?;
        for _ in 0..ENTER_TRIES {
            ignore_transient_error(self.ring.submit_and_wait(1).map(drop))?;
            if let Some(completion) = self.ring.completion().next() {
                return match completion.result() {
                    0.. => Ok(()),
                    errno => Err(io::Error::from_raw_os_error(-errno)),
                };
            }
        }
        Err(io::Error::other("the kernel did not complete an io_uring test request"))
    }

    fn with_ring(ring: IoUring) -> io::Result<UringQueue> {
        let eventfd = rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let writes = (0..DEPTH).map(|_| None).collect();
        Ok(UringQueue {
            ring,
            writes,
            wake: Arc::new(EventFd(eventfd)),
            wake_is_armed: false,
            lacks_workers: false,
            written: Vec::new(),
        })
    }

    fn push(&mut self, entry: &io_uring::squeue::Entry) -> io::Result<()> {
        // SAFETY: `writes` keeps the memory of the entry until its completion (RING-1). The eventfd
        // outlives the ring, because fields drop in order and the ring is first.
        let pushed = unsafe { self.ring.submission().push(entry) };
        pushed.map_err(|_| io::Error::other("the io_uring submission queue is full"))
    }

    /// Queues the next request for the write in `slot`: the rest of the bytes, or the sync.
    fn push_next_request(&mut self, slot: usize) -> io::Result<()> {
        let user_data = u64::try_from(slot).expect("a slot index is below DEPTH");
        let in_flight = self.writes[slot].as_ref().expect("the slot holds a write");
        let fd = types::Fd(in_flight.descriptor.as_raw_fd());
        let entry = if in_flight.syncing {
            opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build()
        } else {
            let rest = &in_flight.write.bytes[in_flight.written..];
            let length = u32::try_from(rest.len()).expect("batches are below 4 GiB");
            let written = u64::try_from(in_flight.written).expect("a length fits in 64 bits");
            let flags = if in_flight.method == DurableWrite::Dsync { RWF_DSYNC } else { 0 };
            opcode::Write::new(fd, rest.as_ptr(), length)
                .offset(in_flight.write.offset + written)
                .rw_flags(flags)
                .build()
        };
        self.push(&entry.user_data(user_data))
    }

    /// Handles one completion of the ring. Returns the write's result if its last request has
    /// completed or any request has failed. In both cases, the write has no more requests in
    /// flight.
    fn handle_completion(&mut self, slot: usize, result: i32) -> Option<Completion> {
        let in_flight = self.writes[slot].as_mut().expect("a completed slot holds a write");
        match in_flight.advance(result) {
            Ok(Progress::Durable) => self.finish(slot, Ok(())),
            Ok(Progress::NeedsRequest) => match self.push_next_request(slot) {
                Ok(()) => None,
                Err(error) => self.finish(slot, Err(error)),
            },
            Ok(Progress::NoWorker) => {
                // All bytes are written again, so the sync does not rely on an earlier write.
                let result = write_blocking(&in_flight.write);
                self.lacks_workers = true;
                self.finish(slot, result)
            }
            Err(error) => self.finish(slot, Err(error)),
        }
    }

    /// Frees the slot of a write that has ended.
    fn finish(&mut self, slot: usize, result: io::Result<()>) -> Option<Completion> {
        let in_flight = self.writes[slot].take()?;
        Some(Completion { id: in_flight.write.id, result })
    }

    /// Makes sure that a write to the eventfd ends the next wait.
    fn arm_wake(&mut self) -> io::Result<()> {
        if self.wake_is_armed {
            return Ok(());
        }
        let events = u32::from(rustix::event::PollFlags::IN.bits());
        let poll = opcode::PollAdd::new(types::Fd(self.wake.0.as_raw_fd()), events);
        self.push(&poll.build().user_data(WAKE_USER_DATA))?;
        self.wake_is_armed = true;
        Ok(())
    }

    fn clear_wake(&mut self) {
        self.wake_is_armed = false;
        // Reset the counter. The eventfd is non-blocking, so the read fails harmlessly if it is 0.
        let _ = rustix::io::read(&self.wake.0, &mut [0; 8]);
    }

    /// Submits the new entries, and waits for one completion or the timeout.
    fn enter(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        let waited = match timeout {
            None => self.ring.submit_and_wait(1),
            Some(timeout) => {
                let timespec = types::Timespec::from(timeout);
                let args = types::SubmitArgs::new().timespec(&timespec);
                self.ring.submitter().submit_with_args(1, &args)
            }
        };
        ignore_transient_error(waited.map(drop))
    }

    /// Passes new entries to the kernel. If the kernel does not accept them now, the next wait
    /// passes them again, and returns the error if there still is one.
    fn submit_entries(&self) {
        let _ = self.ring.submit();
    }
}

/// Filters the result of `io_uring_enter`, and returns an error only if the ring is broken.
/// `EAGAIN` and `EBUSY` are not errors of the disk: the kernel is short of memory, or has
/// completions that must be read first (io_uring_enter(2)).
fn ignore_transient_error(waited: io::Result<()>) -> io::Result<()> {
    let Err(error) = waited else { return Ok(()) };
    match Errno::from_io_error(&error) {
        Some(Errno::TIME | Errno::INTR) => Ok(()),
        Some(Errno::AGAIN | Errno::BUSY) => {
            std::thread::sleep(RETRY_PAUSE);
            Ok(())
        }
        _ => Err(error),
    }
}

fn write_blocking(write: &Write) -> io::Result<()> {
    write.file.write_durable_at(&write.bytes, write.offset)
}

fn file_of(write: &Write) -> io::Result<&OsFile> {
    let file = write.file.as_any().downcast_ref();
    file.ok_or_else(|| {
        io::Error::other(
            "cannot write the file with io_uring: it was opened by another `Disk` implementation",
        )
    })
}

impl WriteQueue for UringQueue {
    fn submit(&mut self, write: Write) -> io::Result<()> {
        let file = file_of(&write)?;
        let descriptor = file.writer()?;
        if self.lacks_workers {
            self.written.push(Completion { id: write.id, result: write_blocking(&write) });
            return Ok(());
        }
        let method = file.durable_write();
        let free = self.writes.iter().position(Option::is_none);
        let slot = free.ok_or_else(|| io::Error::other("the write queue is full"))?;

        self.writes[slot] =
            Some(InFlight { write, descriptor, method, written: 0, syncing: false });
        if let Err(error) = self.push_next_request(slot) {
            self.writes[slot] = None;
            return Err(error);
        }
        self.submit_entries();
        Ok(())
    }

    /// False unless blocking calls have replaced the ring (RING-6), because the kernel moves a
    /// write that would block to a worker thread.
    fn submit_waits(&self) -> bool {
        self.lacks_workers
    }

    fn wait(
        &mut self,
        completions: &mut Vec<Completion>,
        timeout: Option<Duration>,
    ) -> io::Result<()> {
        if !self.written.is_empty() {
            completions.append(&mut self.written);
            return Ok(());
        }
        self.arm_wake()?;
        self.enter(timeout)?;

        let reaped: Vec<(u64, i32)> =
            self.ring.completion().map(|entry| (entry.user_data(), entry.result())).collect();
        for (user_data, result) in reaped {
            if user_data == WAKE_USER_DATA {
                self.clear_wake();
            } else {
                let slot = usize::try_from(user_data).expect("a slot index is below DEPTH");
                completions.extend(self.handle_completion(slot, result));
            }
        }

        if !self.ring.submission().is_empty() {
            self.submit_entries();
        }
        Ok(())
    }

    fn waker(&self) -> Arc<dyn Waker> {
        Arc::clone(&self.wake) as Arc<dyn Waker>
    }

    fn depth(&self) -> usize {
        if self.lacks_workers {
            return 1;
        }
        // The kernel reports a failed write-back to only one sync of the file. With two writes in
        // flight, the error could reach the wrong one.
        let must_be_alone = |in_flight: &InFlight| {
            in_flight.method == DurableWrite::WriteThenSync && !in_flight.write.file.reads_medium()
        };
        if self.writes.iter().flatten().any(must_be_alone) { 1 } else { self.writes.len() }
    }
}

impl Drop for UringQueue {
    /// Waits for the writes in flight, because the kernel reads from the memory that is freed next.
    fn drop(&mut self) {
        let mut completions = Vec::new();
        while self.writes.iter().any(Option::is_some) {
            if self.wait(&mut completions, None).is_err() {
                // The ring itself is broken. Leak the buffers, because the kernel may still read
                // them.
                for write in self.writes.drain(..).flatten() {
                    std::mem::forget(write);
                }
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;
