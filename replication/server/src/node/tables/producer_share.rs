//! Counts the Kafka producers of all logs of a node, because they share one limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// What one log has added to the count of its node. Dropping it takes that back.
pub(super) struct ProducerShare {
    node_count: Arc<AtomicUsize>,
    own_count: usize,
}

impl ProducerShare {
    pub(super) fn of(node_count: Arc<AtomicUsize>) -> ProducerShare {
        ProducerShare { node_count, own_count: 0 }
    }

    /// Publishes the count of this log, and returns that of the other logs.
    pub(super) fn exchange(&mut self, own_count: usize) -> usize {
        let node_count = if own_count >= self.own_count {
            self.node_count.fetch_add(own_count - self.own_count, Relaxed)
        } else {
            self.node_count.fetch_sub(self.own_count - own_count, Relaxed)
        };
        let other_count = node_count - self.own_count;
        self.own_count = own_count;
        other_count
    }
}

impl Drop for ProducerShare {
    fn drop(&mut self) {
        self.exchange(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_learns_the_producers_of_the_other_open_logs() {
        let node_count = Arc::default();
        let [mut first, mut second] = [(); 2].map(|()| ProducerShare::of(Arc::clone(&node_count)));
        assert_eq!(first.exchange(7), 0);
        assert_eq!(second.exchange(5), 7);
        assert_eq!(first.exchange(2), 5);
        assert_eq!(second.exchange(5), 2);
        drop(second);
        assert_eq!(first.exchange(2), 0);
    }
}
