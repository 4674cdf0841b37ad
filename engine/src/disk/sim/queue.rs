//! The write queue of the simulated disk.
//!
//! Writes complete in an order that depends on the disk's seed. From the moment a write is
//! submitted, any part of it can be on persistent storage. It is durable when it completes without
//! an error. The queue holds `depth` writes and rejects more, like a full io_uring. A power cut
//! makes `wait` fail; `completions` then contains the writes that completed earlier.
//!
//! Invariants
//!  SIMQUEUE-1. Each accepted write completes once if the caller waits for it and the power stays
//!      on. Test: `a_queue_completes_in_any_order`.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::file::{Inode, SimFile, StartedWrite, WriteMode, end_write};
use super::image::Durability;
use super::state::{OperationKind, Shared, State, Step};
use crate::disk::{Completion, Shared as Bytes, Waker, Write, WriteQueue, device_error};
use crate::sync::{Arc, MutexGuard};

/// A queue of durable writes, which complete in a random order.
pub(super) struct SimQueue {
    shared: Arc<Shared>,
    generation: u64,
    depth: usize,
    in_flight: Vec<InFlight>,
    waker: Arc<SimWaker>,
}

struct InFlight {
    id: u64,
    inode: Arc<Inode>,
    /// The disk's own ID for the write. `id` is the caller's.
    write: u64,
    range: Range<usize>,
    bytes: Bytes,
    /// Whether the write never completes.
    hung: bool,
}

struct SimWaker {
    shared: Arc<Shared>,
    /// Accessed only under the lock of the state, so that no wake is missed.
    raised: AtomicBool,
}

impl Waker for SimWaker {
    fn wake(&self) {
        let _state = self.shared.state();
        self.raised.store(true, Ordering::Relaxed);
        self.shared.changed.notify_all();
    }
}

impl SimQueue {
    pub(super) fn new(shared: &Arc<Shared>, generation: u64, depth: usize) -> SimQueue {
        let raised = AtomicBool::new(false);
        let waker = Arc::new(SimWaker { shared: Arc::clone(shared), raised });
        SimQueue { shared: Arc::clone(shared), generation, depth, in_flight: Vec::new(), waker }
    }

    /// Completes one of the writes that do not hang. If an injected hang is due, the write is
    /// marked as hung instead.
    fn complete_one(
        &mut self,
        state: &mut State,
        completions: &mut Vec<Completion>,
    ) -> io::Result<()> {
        let completable: Vec<usize> =
            (0..self.in_flight.len()).filter(|n| !self.in_flight[*n].hung).collect();
        if completable.is_empty() {
            return Ok(());
        }

        let step = state.begin(self.generation, OperationKind::Write)?;
        let next = completable[state.random.below(completable.len())];
        match step {
            Step::Cut => {
                self.shared.changed.notify_all();
                return step.result();
            }
            Step::Hung => self.in_flight[next].hung = true,
            step => {
                let InFlight { id, inode, write, range, bytes, .. } = self.in_flight.remove(next);
                // Any growth of the file already happened at submission.
                let step = state.apply_space_limit_to_write(step, range.len(), 0);
                state.trace.add_number(id);
                let stored = state.stored_part(&step, range.len());
                let started =
                    StartedWrite { number: write, range, bytes: &bytes, mode: WriteMode::Durable };
                let result = end_write(&inode, started, &step, stored);
                completions.push(Completion { id, result });
            }
        }
        Ok(())
    }

    /// Waits for the waker, the timeout or a power cut.
    fn wait_while_idle(&self, state: &mut MutexGuard<'_, State>, timeout: Option<Duration>) {
        let changed = &self.shared.changed;
        let raised = &self.waker.raised;
        let is_idle = |state: &mut State| {
            !raised.load(Ordering::Relaxed) && state.check_handle(self.generation).is_ok()
        };
        match timeout {
            None => changed.wait_while(state, is_idle),
            Some(timeout) => {
                changed.wait_while_for(state, is_idle, timeout);
            }
        }
    }
}

impl WriteQueue for SimQueue {
    fn submit(&mut self, write: Write) -> io::Result<()> {
        let file: Option<&SimFile> = write.file.as_any().downcast_ref();
        let range = file.map(|file| file.writable_range(&write.bytes, write.offset)).transpose()?;
        let inode = file.and_then(|file| file.inode_on(&self.shared, self.generation));

        let (mut state, step) = self.shared.begin(self.generation, OperationKind::Submit)?;
        step.check_takes_effect()?;
        let Some((range, inode)) = range.zip(inode) else {
            return Err(io::Error::other("the file belongs to another disk"));
        };
        if self.in_flight.len() >= self.depth {
            return Err(io::Error::other("the write queue is full"));
        }
        if !inode.image().is_writable(range.clone()) {
            return Err(device_error());
        }

        let number = state.next_number();
        state.trace.add_number(write.offset);
        state.trace.add_bytes(&write.bytes);
        inode.image().write(number, &write.bytes, range.start, Durability::InFlight);
        let inode = Arc::clone(inode);
        let Write { id, bytes, .. } = write;
        self.in_flight.push(InFlight { id, inode, write: number, range, bytes, hung: false });
        step.result()
    }

    fn wait(
        &mut self,
        completions: &mut Vec<Completion>,
        timeout: Option<Duration>,
    ) -> io::Result<()> {
        // Lock through a clone, so that the guard does not borrow `self`.
        let shared = Arc::clone(&self.shared);
        let mut state = shared.state();
        let count_before = completions.len();
        loop {
            if self.in_flight.iter().all(|write| write.hung) {
                self.wait_while_idle(&mut state, timeout);
            }
            state.check_handle(self.generation)?;

            let woken = self.waker.raised.swap(false, Ordering::Relaxed);
            let completable = self.in_flight.iter().filter(|write| !write.hung).count();
            // The waker can end the wait before any completion.
            if completable == 0 || (woken && state.random.below(2) == 0) {
                return Ok(());
            }
            // Complete a random number of writes, at least one.
            for _ in 0..=state.random.below(completable) {
                self.complete_one(&mut state, completions)?;
            }
            // If all chosen writes hang, try the others.
            if completions.len() > count_before {
                return Ok(());
            }
        }
    }

    fn waker(&self) -> Arc<dyn Waker> {
        Arc::clone(&self.waker) as Arc<dyn Waker>
    }

    fn depth(&self) -> usize {
        self.depth
    }
}

impl Drop for SimQueue {
    /// The kernel finishes the writes of a dropped queue, but no one reads their results. So they
    /// are in the cache, and a sync makes them durable.
    fn drop(&mut self) {
        for InFlight { inode, write, range, .. } in &self.in_flight {
            inode.image().set_durability(*write, range.clone(), Durability::Dirty);
        }
    }
}
