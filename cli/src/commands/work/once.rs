//! Decides how `--once` ends. A leader that grants no claim may still have records: those of a
//! stream that waits for a retry, and those of a claim whose response was lost.
//!
//! Bounds: one entry for each stream in which a run has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnlog_replication::{Claim, ClientError};
use tokio::time::{Instant, sleep_until};

use super::processing::{CLAIM_SECONDS, FailedAttempt, Worker};
use super::stop::StopLevel;
use crate::exit::Failure;

/// What this worker has left undone.
#[derive(Default)]
pub(super) struct Leftovers {
    /// The last failure in each stream. Its end includes the records of earlier failures.
    failures: BTreeMap<String, FailedAttempt>,
    /// When the last claim expires that may have been granted without a response.
    lost_claim_expiry: Option<Instant>,
}

impl Leftovers {
    pub(super) fn note_failure(&mut self, claim: &Claim, mut failed: FailedAttempt) {
        if let Some(earlier) = self.failures.get(&claim.stream) {
            failed.end_offset = failed.end_offset.max(earlier.end_offset);
        }
        self.failures.insert(claim.stream.clone(), failed);
    }

    pub(super) fn note_lost_response(&mut self) {
        // The leader may grant the claim a moment after the client has given up.
        self.lost_claim_expiry = Some(Instant::now() + Duration::from_secs(CLAIM_SECONDS + 1));
    }

    /// Whether records may be held by a claim that no worker knows of.
    pub(super) fn may_have_lost_claim(&self) -> bool {
        self.lost_claim_expiry.is_some_and(|expiry| Instant::now() < expiry)
    }

    /// Fails if records that the command has never got wait behind failed ones.
    pub(super) async fn check(&self, worker: &Worker<'_>) -> Result<(), Failure> {
        let mut untried = 0;
        let mut example = None;
        let mut retry_at = Instant::now();
        for (stream, failed) in &self.failures {
            let tried_end = failed.end_offset;
            let info = match worker.client.readable_stream_info(stream).await {
                Ok(info) => info,
                // The stream is gone, with its records.
                Err(ClientError::Stream(_)) => continue,
                Err(error) => return Err(error.into()),
            };
            if info.next_of(&worker.args.consumer) < tried_end && tried_end < info.stable_end() {
                untried += info.stable_end() - tried_end;
                example.get_or_insert(stream);
                retry_at = retry_at.max(failed.retry_at);
            }
        }
        let Some(stream) = example else { return Ok(()) };
        // A worker that starts during the backoff would get no claim, and exit with 0.
        tokio::select! {
            () = sleep_until(retry_at) => {}
            () = worker.stop.wait_for(StopLevel::Graceful) => {}
        }
        Err(Failure::no(format!(
            "{untried} records were not tried, because they wait behind failed records, as in \
             {stream:?}: run the worker again"
        )))
    }
}
