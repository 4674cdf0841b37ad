//! Lets concurrent Metadata requests share their request for the epoch of a log.
//!
//! Invariants
//!  EPOCHREQUESTS-1. Each log has at most one request in flight, and one that waits for it.
//!  EPOCHREQUESTS-2. A caller gets the response to a request that has begun after its call. An
//!      earlier response could miss a loss of records. Test for both:
//!      `callers_share_the_next_request`.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, watch};

/// The requests to the leaders of all logs.
#[derive(Default)]
pub(super) struct EpochRequests {
    logs: Mutex<HashMap<u32, Arc<LogRequests>>>,
}

#[derive(Default)]
struct LogRequests {
    /// Held by the request in flight.
    turn: AsyncMutex<()>,
    /// Receives the response to the request that has not begun yet.
    waiting: Mutex<Option<watch::Receiver<Option<i32>>>>,
}

impl EpochRequests {
    /// The result of `request`, or of an equal one that already waits for its turn. The request
    /// runs to its end even if the caller stops waiting.
    pub(super) async fn share(
        &self,
        log: u32,
        request: impl Future<Output = Option<i32>> + Send + 'static,
    ) -> Option<i32> {
        let requests = Arc::clone(self.logs.lock().entry(log).or_default());
        let mut response = requests.enqueue(request);
        response.changed().await.ok()?;
        *response.borrow()
    }
}

impl LogRequests {
    fn enqueue(
        self: &Arc<Self>,
        request: impl Future<Output = Option<i32>> + Send + 'static,
    ) -> watch::Receiver<Option<i32>> {
        let mut waiting = self.waiting.lock();
        if let Some(response) = &*waiting {
            return response.clone();
        }
        let (sender, response) = watch::channel(None);
        *waiting = Some(response.clone());
        drop(waiting);

        let requests = Arc::clone(self);
        tokio::spawn(async move {
            let _turn = requests.turn.lock().await;
            *requests.waiting.lock() = None;
            sender.send_replace(request.await);
        });
        response
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI32, Ordering};

    use futures_util::FutureExt;
    use tokio::runtime::Handle;
    use tokio::sync::Semaphore;
    use tokio::task::yield_now;

    use super::*;

    /// Responds to each request with its number, when the test adds a permit.
    struct Leader {
        request_count: AtomicI32,
        responses: Semaphore,
    }

    async fn request(leader: Arc<Leader>) -> Option<i32> {
        let number = leader.request_count.fetch_add(1, Ordering::SeqCst) + 1;
        leader.responses.acquire().await.unwrap().forget();
        Some(number)
    }

    /// EPOCHREQUESTS-1, EPOCHREQUESTS-2.
    #[tokio::test]
    async fn callers_share_the_next_request() {
        let requests = EpochRequests::default();
        let leader =
            Arc::new(Leader { request_count: AtomicI32::new(0), responses: Semaphore::new(0) });
        for _ in 0..100 {
            // These callers stop waiting at once.
            assert_eq!(requests.share(1, request(Arc::clone(&leader))).now_or_never(), None);
            yield_now().await;
        }
        assert_eq!(leader.request_count.load(Ordering::SeqCst), 1);
        assert_eq!(Handle::current().metrics().num_alive_tasks(), 2);
        assert_eq!(requests.share(2, async { Some(7) }).await, Some(7), "another log");

        leader.responses.add_permits(3);
        assert_eq!(requests.share(1, request(Arc::clone(&leader))).await, Some(2));
        assert_eq!(requests.share(1, request(leader)).await, Some(3));
    }
}
