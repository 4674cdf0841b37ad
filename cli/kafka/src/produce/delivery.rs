//! Passes the batches of a Produce request to the connection's writer task in one message, a
//! delivery. Their results come back in one message too, when the last batch has its result.

use std::sync::Arc;

use cairnlog_server::frontend::Reservation;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::decoding::Decoded;
use super::description::Stored;
use crate::refusal::Refusal;

/// One for each batch of a delivery. `None` if the writer has ended before it had a result.
pub(super) type Results = Vec<Option<Result<Stored, Refusal>>>;

/// Consecutive batches of one request.
pub(super) struct Delivery {
    batches: Vec<Decoded>,
    shared: Shared,
}

/// Sends the results, and frees the memory, when the last batch of a delivery has its result.
struct Shared {
    results: Mutex<Results>,
    /// `None` only during the drop.
    sender: Option<oneshot::Sender<Results>>,
    _memory: Reservation,
    _frame_memory: Option<Arc<Reservation>>,
}

/// The handle with which the writer reports the result of one batch.
pub(super) struct Reply {
    shared: Arc<Shared>,
    index: usize,
}

impl Delivery {
    /// `frame_memory` is that of the frame, if the batches refer to it.
    pub(super) fn new(
        batches: Vec<Decoded>,
        memory: Reservation,
        frame_memory: Option<Arc<Reservation>>,
    ) -> (Delivery, oneshot::Receiver<Results>) {
        let (sender, receiver) = oneshot::channel();
        let shared = Shared {
            results: Mutex::new(batches.iter().map(|_| None).collect()),
            sender: Some(sender),
            _memory: memory,
            _frame_memory: frame_memory,
        };
        (Delivery { batches, shared }, receiver)
    }

    pub(super) fn batches(&self) -> &[Decoded] {
        &self.batches
    }

    pub(super) fn into_batches(self) -> impl Iterator<Item = (Decoded, Reply)> {
        let shared = Arc::new(self.shared);
        let batches = self.batches.into_iter().enumerate();
        batches.map(move |(index, batch)| (batch, Reply { shared: Arc::clone(&shared), index }))
    }
}

impl Reply {
    pub(super) fn send(self, result: Result<Stored, Refusal>) {
        self.shared.results.lock()[self.index] = Some(result);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(sender) = self.sender.take() {
            // The connection may have ended.
            let _ = sender.send(std::mem::take(self.results.get_mut()));
        }
    }
}
