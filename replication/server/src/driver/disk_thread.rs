//! The thread that runs the operations on the log in order, and reports their results as events.
//! The thread exits when the event loop ends, or after an operation has failed. An operation that
//! the log only refuses, for example because the disk is full, is not a failure.
//!
//! Limit: one append combines at most `GATHER_BYTES` plus one slice.

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use cairnlog_datadir::storage_error::StorageError;
use cairnlog_protocol::action::Operation;
use tokio::sync::mpsc::UnboundedSender;

use super::event::Event;
use super::storage::{Done, Storage};

/// Queued appends are combined into one write up to this size.
const GATHER_BYTES: usize = 1 << 20;

/// Pause after an operation that was refused or has failed, so that retries do not overload the
/// disk.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Starts the disk thread.
///
/// # Errors
/// The thread cannot be started.
pub(super) fn spawn_disk(
    storage: Arc<Storage>,
    operations: Receiver<Operation>,
    events: UnboundedSender<Event>,
) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name("cairnlog-disk".to_owned());
    thread.spawn(move || run_operations(&storage, &operations, &events))?;
    Ok(())
}

fn run_operations(
    storage: &Storage,
    operations: &Receiver<Operation>,
    events: &UnboundedSender<Event>,
) {
    // An operation that `gather` has taken from the queue, and could not combine.
    let mut leftover = None;
    while let Some(first) = leftover.take().or_else(|| operations.recv().ok()) {
        let (operation, next) = gather(first, || operations.try_recv().ok());
        leftover = next;

        let result = run_with_retries(storage, operation, events);
        let has_failed = result.is_err();
        if result.as_ref().is_ok_and(Done::is_refusal) {
            std::thread::sleep(RETRY_PAUSE);
        }
        if events.send(Event::OperationEnded(result)).is_err() || has_failed {
            return;
        }
    }
}

/// Runs an operation. If the superblock cannot be changed because the disk is full, retries the
/// operation until there is free space or the loop has ended.
fn run_with_retries(
    storage: &Storage,
    operation: Operation,
    events: &UnboundedSender<Event>,
) -> Result<Done, StorageError> {
    // Only these two operations, which write the superblock, are retried here. Any other operation
    // reports a refusal, which the node handles.
    if !matches!(operation, Operation::Promise(_) | Operation::Refilled) {
        return storage.run(operation);
    }
    loop {
        match storage.run(operation.clone()) {
            Err(error) if error.is_full() && !events.is_closed() => {
                std::thread::sleep(RETRY_PAUSE);
            }
            result => return result,
        }
    }
}

/// Combines an append with the appends that were queued during the last write. `next` removes the
/// next operation from the queue. Returns the operation to run now, and the following operation if
/// it was already dequeued but could not be combined.
pub(crate) fn gather(
    first: Operation,
    mut next: impl FnMut() -> Option<Operation>,
) -> (Operation, Option<Operation>) {
    let Operation::Append(mut bytes) = first else { return (first, None) };
    while bytes.len() < GATHER_BYTES {
        match next() {
            Some(Operation::Append(more)) => bytes.extend_from_slice(&more),
            other => return (Operation::Append(bytes), other),
        }
    }
    (Operation::Append(bytes), None)
}
