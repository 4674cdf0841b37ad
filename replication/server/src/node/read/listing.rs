//! Lists of streams on the leader, for clients and other nodes.
//!
//! Invariants
//!  LISTING-1. A list is complete or refused, never silently shortened, and no response exceeds a
//!      frame. Tests: `large_notes_do_not_shorten_a_list` and
//!      `a_list_beyond_one_frame_needs_pages` in tests/listing.rs.
//!
//! Bounds: memory holds one page of streams.

use std::sync::Arc;

use cairnlog_client::wire::request::{Failure, Outcome};
use cairnlog_client::wire::streams::LISTED_MAX;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::StreamPage;

use super::degraded::hide_uncommitted_in_page;
use crate::node::Log;

impl Log {
    /// Describes up to `max` streams whose names begin with `prefix`, and come after `after`. At
    /// most [`LISTED_MAX`].
    pub(crate) async fn list_page(
        self: &Arc<Self>,
        prefix: String,
        after: Option<String>,
        max: usize,
    ) -> Result<StreamPage, Failure> {
        // If full followers cannot store the newest records, a wait for their commit would not end.
        // Then list the streams as of the commit LSN.
        let is_ahead = self.handle.is_ahead_of_capacity();
        let max = max.min(LISTED_MAX);
        let listed_prefix = prefix.clone();
        let listed_after = after.clone();
        let listed = self.leader_view(move |streams| {
            let listed = if is_ahead {
                streams.committed_page(&prefix, after.as_deref(), max)
            } else {
                streams.list_page(&prefix, after.as_deref(), max)
            };
            match listed {
                Ok((page, lsn)) => (Ok((page, lsn)), lsn),
                Err(error) => (Err(error), Lsn::NONE),
            }
        });
        let Some(listed) = listed.await? else { return Ok(StreamPage::default()) };
        let (page, lsn) = listed.map_err(|error| self.stream_failure(&error))?;
        if !self.must_hide_uncommitted(lsn) {
            return Ok(page);
        }
        let committed = self.with_streams(move |streams| {
            hide_uncommitted_in_page(streams, page, &listed_prefix, listed_after.as_deref())
        });
        // A stream may have been deleted since it was listed.
        committed.await.map_err(|error| Failure { outcome: Outcome::Retryable, ..error.into() })
    }
}
