//! The request of `cairnlog log tier`, which is not covered by semantic versioning.

use super::error::ClientError;
use super::handle::Client;
use crate::wire::json::JsonRequest;
use crate::wire::tiering::TierOutcome;

/// For commands. This method is not a part of the API.
#[doc(hidden)]
impl Client {
    /// Checks whether this client's log can be tiered, and with `confirm` tiers it.
    ///
    /// # Errors
    /// There is no leader, or the leader does not support tiering.
    pub async fn tier_log(&self, confirm: bool) -> Result<TierOutcome, ClientError> {
        self.request_about_streams(&JsonRequest::TierLog { confirm }).await
    }
}
