//! [`UsageMeter`]: measures what fills the directory of this node's log.
//!
//! Bounds: one measurement at a time.

use std::sync::Arc;

use cairnlog_client::wire::largest::{Largest, UsageQuery};
use cairnlog_client::wire::request::Failure;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::LogUsage;
use tokio::sync::Mutex;

use crate::node::Log;

/// Lets the measurements of one log take turns.
#[derive(Default)]
pub(crate) struct UsageMeter {
    measuring: Arc<Mutex<()>>,
}

impl UsageMeter {
    pub(crate) async fn measure(
        &self,
        log: &Arc<Log>,
        query: UsageQuery,
    ) -> Result<(LogUsage, Largest), Failure> {
        if log.has_streams() {
            log.wait_for_stream_table().await?;
        }
        let guard = Arc::clone(&self.measuring).lock_owned().await;
        let measured = log.run_blocking(move |log| {
            // The work continues if its caller is cancelled, so the work itself holds the lock.
            let _guard = guard;
            let Some(streams) = log.streams.get() else {
                return Ok((LogUsage::without_streams(log.engine())?, Largest::default()));
            };
            Ok((streams.usage()?, Largest::of(streams.sizes(&query.prefix), &query)))
        });
        measured.await?.map_err(|error: StreamError| log.stream_failure(&error))
    }
}
