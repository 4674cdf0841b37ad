//! [`ScopedLog`]: serves the requests whose effect or response depends on who sends them. They have
//! passed [`Principal::check_request`].

use std::sync::Arc;

use cairnlog_client::wire::claims::{HeldClaim, RenewClaim, TakeClaim};
use cairnlog_client::wire::listing::StandbyPage;
use cairnlog_client::wire::request::{Failure, Outcome, Reason};
use cairnlog_client::wire::streams::Claim;
use cairnlog_datadir::token_marks;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_engine::streams::server::{
    ConsumerFilter, STORED_TOKENS_PREFIX, StreamPage, StreamUse,
};
use tokio::task::spawn_blocking;

use super::principal::Principal;
use crate::node::error::RequestError;
use crate::node::{Log, failure};

/// A log, as one client sees it.
pub(super) struct ScopedLog<'a> {
    pub(super) log: &'a Arc<Log>,
    pub(super) principal: &'a Principal,
}

impl ScopedLog<'_> {
    pub(super) async fn info(&self, stream: &str) -> Result<StreamInfo, RequestError> {
        Ok(self.principal.redact_info(self.log.describe_acknowledged(stream).await?))
    }

    pub(super) async fn look(
        &self,
        stream: &str,
        kind: StreamUse,
    ) -> Result<StreamInfo, RequestError> {
        let info = self.log.describe_stream(stream, kind, ConsumerFilter::All).await?;
        Ok(self.principal.redact_info(info))
    }

    pub(super) async fn list_page(
        &self,
        prefix: String,
        after: Option<String>,
        max: usize,
    ) -> Result<StreamPage, Failure> {
        let log = self.log;
        // This is checked first, so that a page that passes is newer than the suspension.
        let is_withheld = prefix == STORED_TOKENS_PREFIX && self.is_suspension_due().await;
        let fetch = move |prefix, after, max| log.list_page(prefix, after, max);
        let page = self.principal.list(prefix, after, max, fetch).await?;
        if is_withheld && !page.streams.is_empty() {
            let text = "the leader has yet to suspend the stored tokens";
            return Err(failure(Outcome::Retryable, Reason::Busy, text));
        }
        Ok(page)
    }

    /// Whether the stored tokens still have to be suspended, which other nodes cannot tell.
    async fn is_suspension_due(&self) -> bool {
        let log = Arc::clone(self.log);
        let check =
            move || token_marks::requests_suspension(&log.context.config.directory).unwrap_or(true);
        spawn_blocking(check).await.unwrap_or(true)
    }

    pub(super) async fn list_at_standby(
        &self,
        prefix: String,
        after: Option<String>,
        max: usize,
    ) -> Result<StandbyPage, RequestError> {
        let log = self.log;
        // The empty page shows that this node is such a standby, and has the list of logs.
        let logs = log.list_at_standby(prefix.clone(), None, 0).await?.logs;
        let fetch = move |prefix, after, max| async move {
            log.list_at_standby(prefix, after, max).await.map(|listed| listed.page)
        };
        Ok(StandbyPage { page: self.principal.list(prefix, after, max, fetch).await?, logs })
    }

    pub(super) async fn take_claim(
        &self,
        request: &TakeClaim,
    ) -> Result<Option<HeldClaim>, RequestError> {
        let mut wanted = request.options();
        wanted.holder_suffix = self.principal.holder_suffix();
        let Some(held) = self.log.claim_for_client(wanted, request.wait_ms).await? else {
            return Ok(None);
        };
        let claim = Claim::from(held);
        // The token may have been revoked during the wait.
        if let Err(refusal) = self.principal.check_read(Some(&claim.stream)) {
            // If the release fails, the claim expires.
            let _ = self.log.work_queues.keep_claim(self.log, claim, 0).await;
            return Err(refusal.into());
        }
        Ok(Some(claim.into()))
    }

    pub(super) async fn renew_claim(&self, request: RenewClaim) -> Result<bool, RequestError> {
        let claim = Claim::from(request.held);
        self.principal.check_holder(&claim)?;
        self.log.work_queues.keep_claim(self.log, claim, request.seconds).await
    }
}
