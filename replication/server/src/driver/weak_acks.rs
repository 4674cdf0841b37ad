//! Remembers up to which record this node may have acknowledged appends without a quorum.
//!
//! Threads: admission writes, and the event loop reads.

use std::sync::atomic::{AtomicU64, Ordering};

use cairnlog_engine::Lsn;

/// The end of the records that were admitted at the levels `buffered` and `local`.
#[derive(Debug, Default)]
pub(crate) struct WeakAcks {
    /// 0 before the first such append.
    end_lsn: AtomicU64,
}

impl WeakAcks {
    pub(crate) fn extend_to(&self, end_lsn: Lsn) {
        self.end_lsn.fetch_max(end_lsn.get(), Ordering::Relaxed);
    }

    pub(crate) fn end_lsn(&self) -> Option<Lsn> {
        let lsn = self.end_lsn.load(Ordering::Relaxed);
        (lsn > 0).then(|| Lsn::new(lsn))
    }
}
