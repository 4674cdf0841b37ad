//! Describes streams on a standby that has lost its leader, so that readers can find them there. A
//! standby is a node that copies the log without being a member.
//!
//! Invariants
//!  STANDBY-1. Only a node that is no member, and has heard no leader for [`SILENCE_MS`], describes
//!      streams from its own table. Test: `only_a_standby_serves_topics_without_a_leader` in
//!      cli/tests/cluster/standby.rs.

use std::sync::Arc;

use cairnlog_client::wire::listing::StandbyPage;
use cairnlog_client::wire::streams::LISTED_MAX;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::StreamPage;

use crate::node::Log;
use crate::node::error::RequestError;

/// An election takes less time than this.
const SILENCE_MS: u64 = 5000;

impl Log {
    /// Whether this node is no member, and has heard no leader for `SILENCE_MS` (STANDBY-1).
    pub(crate) fn is_standby_without_leader(&self) -> bool {
        let status = self.protocol_status();
        let silent_ms = status.heard_ms.unwrap_or_else(|| self.handle.now_ms());
        status.is_formed
            && !status.members.contains(&self.context.config.node)
            && silent_ms > SILENCE_MS
    }

    /// As [`Log::list_page`], from the committed records that this standby has.
    pub(crate) async fn list_at_standby(
        self: &Arc<Self>,
        prefix: String,
        after: Option<String>,
        max: usize,
    ) -> Result<StandbyPage, RequestError> {
        if !self.is_standby_without_leader() {
            return Err(self.not_leading().into());
        }
        let page = if self.has_streams() {
            let listed = self.committed_view(move |streams| {
                let (page, _) =
                    streams.list_page(&prefix, after.as_deref(), max.min(LISTED_MAX))?;
                Ok(page)
            });
            listed.await?.ok_or_else(|| self.not_leading())?
        } else {
            StreamPage::default()
        };
        Ok(StandbyPage { page, logs: Arc::unwrap_or_clone(self.logs().unwrap_or_default()) })
    }

    /// On a standby without a leader: turns the refusal of a stream that this log lacks into a
    /// redirect to the next log that may have it. `None` in all other cases, or if no log is left.
    pub(super) fn redirect_at_standby(&self, refusal: &StreamError) -> Option<StreamError> {
        use StreamError::{Deleted, Expired, Unknown};
        let (Unknown(name) | Deleted(name) | Expired(name) | StreamError::InLog { name, .. }) =
            refusal
        else {
            return None;
        };
        if !self.is_standby_without_leader() {
            return None;
        }
        // A reader begins at log 1, and then tries the other logs, the newest first.
        let own = self.number();
        let is_next = |log: &u32| *log != 1 && (own == 1 || *log < own);
        let log = self.logs()?.logs_with(name).into_iter().find(is_next)?;
        Some(StreamError::InLog { name: name.clone(), log })
    }
}
