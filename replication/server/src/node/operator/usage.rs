//! Measures what fills the directory of this node's log.
//!
//! Bounds: one measurement at a time.

use std::sync::Arc;

use cairnlog_engine::internals::{Largest, LogUsage, UsageQuery};

use crate::node::Log;
use crate::wire::request::Failure;

impl Log {
    pub(crate) async fn usage(
        self: &Arc<Self>,
        query: UsageQuery,
    ) -> Result<(LogUsage, Largest), Failure> {
        if self.has_streams() {
            self.wait_for_stream_table().await?;
        }
        let guard = Arc::clone(&self.usage_lock).lock_owned().await;
        let measured = self.run_blocking(move |log| {
            // The work continues if its caller is cancelled, so the work itself holds the lock.
            let _guard = guard;
            match log.streams.get() {
                Some(streams) => streams.usage(&query),
                None => {
                    LogUsage::without_streams(log.engine()).map(|usage| (usage, Largest::default()))
                }
            }
        });
        measured.await?.map_err(|error| self.stream_failure(&error))
    }
}
