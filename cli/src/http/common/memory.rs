//! Memory for requests or for answers, shared by all connections.
//!
//! Bounds: [`ALL_BYTES_MAX`] for each share. What is shorter than [`SHORT_BYTES`] is bounded by the
//! number of connections.

use std::sync::Arc;
use std::time::Duration;

use axum::http::Extensions;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::answer::Refusal;

const ALL_BYTES_MAX: usize = 128 << 20;
pub(in crate::http) const SHORT_BYTES: usize = 8 << 10;
/// A request waits this long for memory.
const WAIT: Duration = Duration::from_secs(10);

/// See the module documentation.
#[derive(Clone, Debug)]
pub(crate) struct Memory {
    free: Arc<Semaphore>,
    /// What its users have in common besides.
    pub(in crate::http) shared: Arc<Mutex<Extensions>>,
}

/// Returns its part of the memory when it is dropped.
#[derive(Debug, Default)]
pub(in crate::http) struct Held(Option<OwnedSemaphorePermit>);

impl Default for Memory {
    fn default() -> Memory {
        Memory { free: Arc::new(Semaphore::new(ALL_BYTES_MAX)), shared: Arc::default() }
    }
}

impl Memory {
    /// Waits until there is memory.
    pub(in crate::http) async fn hold(&self, bytes: usize) -> Result<Held, Refusal> {
        if bytes <= SHORT_BYTES {
            return Ok(Held::default());
        }
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let held = timeout(WAIT, Arc::clone(&self.free).acquire_many_owned(permits)).await;
        let busy = || {
            let text = format!(
                "long requests or answers already take {} MiB: try again",
                ALL_BYTES_MAX >> 20
            );
            Refusal::later(text)
        };
        Ok(Held(Some(held.map_err(|_| busy())?.map_err(|_| busy())?)))
    }

    /// Whether half of it is taken.
    pub(crate) fn is_scarce(&self) -> bool {
        self.free.available_permits() < ALL_BYTES_MAX / 2
    }

    /// An answer that holds its memory until it is sent.
    pub(crate) async fn keep(&self, bytes: Vec<u8>) -> Result<Bytes, Refusal> {
        Ok(self.hold(bytes.len()).await?.with(bytes))
    }
}

impl Held {
    /// Bytes that hold this memory until they are dropped.
    pub(in crate::http) fn with(self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(Sent { bytes, _held: self })
    }

    /// Adds more memory to this part.
    pub(in crate::http) fn add(&mut self, more: Held) {
        match (&mut self.0, more.0) {
            (Some(all), Some(more)) => all.merge(more),
            (all, more) => *all = all.take().or(more),
        }
    }
}

struct Sent {
    bytes: Vec<u8>,
    _held: Held,
}

impl AsRef<[u8]> for Sent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
