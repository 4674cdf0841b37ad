//! Serves an operator's requests to compact, erase or tier, and logs who made them.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::wire::compaction::CompactionStart;
use cairnlog_client::wire::request::Failure;
use cairnlog_client::wire::tiering::TierOutcome;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::KeySearch;

use super::Process;
use super::memory::Client;
use crate::node::error::RequestError;
use crate::node::{Compaction, Erasure, KeyErasure, Log, TierRequest};
use crate::traffic::changes::{Action, Change, PendingChanges};

impl Process {
    /// Starts a compaction of the log. Logs the request only if it has, or may have, started one.
    pub(super) async fn start_compaction(
        &self,
        log: &Arc<Log>,
        client: &Client,
        backup_lsn: Option<Lsn>,
    ) -> Result<CompactionStart, Failure> {
        let pending = self.begin_change(client, Change::of_log(Action::Compact, log.number()));
        let result = Compaction::start(log, backup_lsn).await;
        match &result {
            Ok(CompactionStart::Started { .. }) => pending.succeed(),
            Ok(_) => pending.discard(),
            Err(failure) => pending.fail(failure.outcome),
        }
        result
    }

    pub(super) async fn start_erasure(
        &self,
        log: &Arc<Log>,
        client: &Client,
        dead_for_ms: u64,
    ) -> Result<Option<Lsn>, Failure> {
        let change = Change::of_log(Action::Erase, log.number())
            .with_limits(&[("dead_for_ms", (dead_for_ms > 0).then_some(dead_for_ms))]);
        let dead_for = Duration::from_millis(dead_for_ms);
        Erasure::start(log, dead_for, || self.begin_change(client, change)).await
    }

    /// Runs one step of the search for the records of a key that is to be erased. The logged event
    /// omits the key, which may be the very data that has to be erased.
    pub(super) async fn search_key(
        &self,
        log: &Arc<Log>,
        client: &Client,
        search: Box<KeySearch>,
        key: Vec<u8>,
    ) -> Result<KeySearch, RequestError> {
        let change = Change::of_stream(Action::EraseKey, search.stream());
        KeyErasure::new(log, key).step(search, || self.begin_change(client, change)).await
    }

    /// Checks whether the log can be tiered, and with `confirm` tiers it.
    pub(super) async fn tier(
        &self,
        log: &Arc<Log>,
        client: &Client,
        confirm: bool,
    ) -> Result<TierOutcome, Failure> {
        let request = TierRequest::new(log);
        let change = Change::of_log(Action::Tier, log.number());
        // Boxed, because the futures would otherwise add their size to the task of every lane.
        if confirm {
            Box::pin(request.carry_out(&self.node, || self.begin_change(client, change))).await
        } else {
            Box::pin(request.plan(&self.node)).await
        }
    }

    /// Prepares the event that names `client` as the author of a change. Call it before the change,
    /// and report the outcome to the result.
    pub(super) fn begin_change(&self, client: &Client, change: Change) -> PendingChanges {
        self.change_log.begin(client.meter.requester().as_ref(), vec![change])
    }
}
