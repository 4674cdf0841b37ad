//! Decides whether ApiVersions offers the new group protocol.
//!
//! Some clients apply the versions of one broker to all. So a node offers none that another broker
//! lacks, unless groups use the new protocol already.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::wire::messages::ApiVersion;
use super::wire::{classic_versions, supported_versions};

/// How long clients wait after a start, until the other nodes have sent their statuses.
const START_DELAY_MAX: Duration = Duration::from_secs(1);

pub(super) struct Offer {
    /// Whether the new protocol is offered. `None` until that is known.
    is_complete: watch::Sender<Option<bool>>,
    deadline: Instant,
}

impl Offer {
    pub(super) fn new() -> Offer {
        Offer { is_complete: watch::Sender::new(None), deadline: Instant::now() + START_DELAY_MAX }
    }

    pub(super) fn decide(&self, is_complete: bool) {
        self.is_complete.send_replace(Some(is_complete));
    }

    pub(super) async fn versions(&self) -> Vec<ApiVersion> {
        let mut decision = self.is_complete.subscribe();
        // A node that cannot be reached hides nothing.
        let _ = timeout_at(self.deadline, decision.wait_for(Option::is_some)).await;
        if *decision.borrow() == Some(false) { classic_versions() } else { supported_versions() }
    }
}
