//! The one throttle that the catch-up threads of all logs of a node share. It supplies `throttle`
//! with the time, and with the appends to all logs.

use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;

use super::storage::Storage;
use super::throttle::{Appended, CatchUpThrottle};

/// Decides the time and the size of the reads for replicas that catch up, in all logs.
#[derive(Debug)]
pub(crate) struct SharedThrottle {
    throttle: Mutex<CatchUpThrottle>,
    logs: Mutex<Vec<Weak<Storage>>>,
    started: Instant,
}

impl SharedThrottle {
    /// Without a rate, reads get what appends leave free.
    pub(crate) fn new(bytes_per_second: Option<u64>) -> SharedThrottle {
        SharedThrottle {
            throttle: Mutex::new(CatchUpThrottle::new(bytes_per_second)),
            logs: Mutex::default(),
            started: Instant::now(),
        }
    }

    /// Counts the appends to this log for as long as it is open.
    pub(super) fn add_log(&self, storage: &Arc<Storage>) {
        let mut logs = self.logs.lock();
        logs.retain(|log| log.strong_count() > 0);
        logs.push(Arc::downgrade(storage));
    }

    /// The time of the throttle, in microseconds.
    pub(super) fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// The maximum size of a read that begins now.
    pub(super) fn read_bytes_max(&self, now_us: u64) -> u64 {
        let is_sample_due = self.throttle.lock().is_sample_due(now_us);
        if is_sample_due {
            let appended = self.appended();
            self.throttle.lock().handle_appended(now_us, appended);
        }
        self.throttle.lock().read_bytes_max(now_us)
    }

    /// See [`CatchUpThrottle::gives_way_to`].
    pub(super) fn gives_way_to(&self, now_us: u64) -> Option<u64> {
        self.throttle.lock().gives_way_to(now_us)
    }

    /// See [`CatchUpThrottle::handle_read`].
    pub(super) fn handle_read(&self, began_us: u64, read_bytes: u64) -> u64 {
        self.throttle.lock().handle_read(began_us, read_bytes)
    }

    fn appended(&self) -> Appended {
        let logs = self.logs.lock().clone();
        let mut appended = Appended::default();
        for storage in logs.iter().filter_map(Weak::upgrade) {
            let stats = storage.replica().log().stats();
            appended.batches += stats.batches;
            appended.records += stats.records;
            appended.bytes += stats.batch_bytes;
        }
        appended
    }
}
