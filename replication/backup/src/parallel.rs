//! Sends several requests to a store at once, so that their latencies overlap.
//!
//! Threads: one for each request in flight. They end with the call.

use std::sync::mpsc::sync_channel;
use std::thread;

use super::store::Store;

/// The most threads that read objects ahead. Each holds an object.
pub(super) const READERS_MAX: usize = 3;

/// Runs `work` for each item in `width` threads, and gives `consume` the results in order. At most
/// `width` results wait in memory. `consume` may stop early. The calling thread does the share of a
/// thread that cannot start, and all work if `width` is 1.
pub(super) fn in_order<T: Sync, R: Send, X>(
    width: usize,
    items: &[T],
    work: &(dyn Fn(&T) -> R + Sync),
    consume: impl FnOnce(&mut dyn Iterator<Item = R>) -> X,
) -> X {
    let width = width.min(items.len());
    if width <= 1 {
        return consume(&mut items.iter().map(work));
    }
    thread::scope(|scope| {
        let mut receivers = Vec::new();
        for first in 0..width {
            let (sender, receiver) = sync_channel(0);
            let started = thread::Builder::new().spawn_scoped(scope, move || {
                for item in items.iter().skip(first).step_by(width) {
                    if sender.send(work(item)).is_err() {
                        break;
                    }
                }
            });
            receivers.push(started.is_ok().then_some(receiver));
        }
        // A thread that has panicked ends the results, and the scope passes its panic on.
        let mut results =
            items.iter().enumerate().map_while(|(nth, item)| match &receivers[nth % width] {
                Some(receiver) => receiver.recv().ok(),
                None => Some(work(item)),
            });
        consume(&mut results)
    })
}

/// Sends a small request for each item, up to the first error. Requests for a few later items may
/// have been sent by then. None is in flight when this returns.
pub(super) fn try_each<T: Sync, E: Send>(
    store: &dyn Store,
    items: &[T],
    request: &(dyn Fn(&T) -> Result<(), E> + Sync),
) -> Result<(), E> {
    in_order(store.requests_max(), items, request, |results| results.collect())
}

/// Like [`in_order`], for a quick check in parallel: the caller may skip each item that `passes`,
/// and examines the others itself. With a `width` of 1 the check would save no time, so it is not
/// run, and no item passes.
pub(super) fn screen<T: Sync, X>(
    width: usize,
    items: &[T],
    passes: &(dyn Fn(&T) -> bool + Sync),
    consume: impl FnOnce(&mut dyn Iterator<Item = bool>) -> X,
) -> X {
    in_order(width, items, &|item| width > 1 && passes(item), consume)
}

/// The number of threads with which the jobs of a server read whole objects from this store.
pub(super) fn readers_of(store: &dyn Store) -> usize {
    store.requests_max().clamp(1, READERS_MAX)
}
