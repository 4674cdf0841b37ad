//! Chooses between io_uring and blocking calls for durable writes, and implements the queue that
//! uses blocking calls.

use std::io;
use std::time::Duration;

use super::{Completion, Waker, Write, WriteQueue};
use crate::sync::{Arc, Condvar, Mutex};

/// Which queue to use for durable writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackendChoice {
    /// io_uring if the kernel provides it, else blocking calls.
    #[default]
    Auto,
    /// io_uring, or an error when the disk is opened.
    Uring,
    /// Blocking system calls.
    Blocking,
}

/// The queue in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Backend {
    /// io_uring.
    Uring,
    /// Blocking system calls.
    Blocking,
}

/// Returns the backend, and the reason for falling back from io_uring to blocking system calls.
/// The reason is empty if there was no fallback.
#[cfg(all(target_os = "linux", feature = "uring"))]
pub(super) fn choose_backend(choice: BackendChoice) -> io::Result<(Backend, String)> {
    if choice == BackendChoice::Blocking {
        return Ok((Backend::Blocking, String::new()));
    }
    match super::uring::UringQueue::probe() {
        Ok(()) => Ok((Backend::Uring, String::new())),
        Err(error) if choice == BackendChoice::Uring => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!("io_uring is required, but not available: {error}"),
        )),
        Err(error) => Ok((Backend::Blocking, format!("io_uring is not available: {error}"))),
    }
}

#[cfg(all(target_os = "linux", feature = "uring"))]
pub(super) fn new_uring_queue() -> io::Result<Box<dyn WriteQueue>> {
    Ok(Box::new(super::uring::UringQueue::new()?))
}

#[cfg(not(all(target_os = "linux", feature = "uring")))]
pub(super) fn new_uring_queue() -> io::Result<Box<dyn WriteQueue>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// The variant for builds without io_uring. The reason is empty unless `choice` is `Auto`.
#[cfg(not(all(target_os = "linux", feature = "uring")))]
pub(super) fn choose_backend(choice: BackendChoice) -> io::Result<(Backend, String)> {
    let reason = "this program was built without io_uring support";
    if choice == BackendChoice::Uring {
        return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
    }
    let reason = if choice == BackendChoice::Auto { reason } else { "" };
    Ok((Backend::Blocking, reason.to_owned()))
}

/// A write queue that performs each write in `submit`, on the caller's thread, so one write is in
/// flight at a time. As with io_uring here, a successful completion means the write is durable.
#[derive(Default)]
pub(crate) struct BlockingQueue {
    completed: Vec<Completion>,
    signal: Arc<Signal>,
}

#[derive(Default)]
struct Signal {
    raised: Mutex<bool>,
    changed: Condvar,
}

impl WriteQueue for BlockingQueue {
    fn submit(&mut self, write: Write) -> io::Result<()> {
        let result = write.file.write_durable_at(&write.bytes, write.offset);
        self.completed.push(Completion { id: write.id, result });
        Ok(())
    }

    fn wait(
        &mut self,
        completions: &mut Vec<Completion>,
        timeout: Option<Duration>,
    ) -> io::Result<()> {
        if !self.completed.is_empty() {
            completions.append(&mut self.completed);
            return Ok(());
        }

        let mut raised = self.signal.raised.lock();
        if !*raised {
            match timeout {
                None => self.signal.changed.wait(&mut raised),
                Some(timeout) => {
                    self.signal.changed.wait_for(&mut raised, timeout);
                }
            }
        }
        *raised = false;
        Ok(())
    }

    fn waker(&self) -> Arc<dyn Waker> {
        Arc::clone(&self.signal) as Arc<dyn Waker>
    }

    fn depth(&self) -> usize {
        1
    }
}

impl Waker for Signal {
    fn wake(&self) {
        *self.raised.lock() = true;
        self.changed.notify_one();
    }
}
