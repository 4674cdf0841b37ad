//! Claims for the workers that use this node.
//!
//! Invariant K1. Workers that want the same share one question to the leader of each log, and there
//! are [`QUESTIONS_MAX`]: a connection between nodes has 256 lanes. test
//! `many_workers_wait_at_a_follower` in tests/node_streams.rs

use std::time::Duration;

use cairnlog_engine::streams::{StreamInfo, StreamUse};
use tokio::time::{Instant, timeout_at};

use super::NodeStreams;
use crate::client::error::ClientError;
use crate::client::handle::Client;
use crate::events::now_ms;
use crate::wire::request::Outcome;
use crate::wire::streams::{Claim, ClaimOptions, StreamRequest};

/// Questions that wait at the same time. Others take turns.
pub(super) const QUESTIONS_MAX: usize = 64;
/// Longest time of a turn.
const TURN: Duration = Duration::from_secs(1);
/// The same while others may wait for theirs.
const BUSY_TURN: Duration = Duration::from_millis(100);

/// The logs that a worker asks for records.
struct Logs {
    open: Vec<Client>,
    /// Why a further log cannot be asked.
    closed: Option<ClientError>,
}

impl NodeStreams {
    /// The client that reaches the leader of a log, also if that is this node.
    fn client_of(&self, log: u32) -> Result<Client, ClientError> {
        Ok(self.of(log)?.node()?.client().clone())
    }

    /// As [`Client::claim`], for the streams of all logs, and without the records.
    ///
    /// # Errors
    /// The same. Also [`ClientError::Stream`] if the worker names a stream that does not exist.
    pub async fn claim(&self, wanted: &ClaimOptions) -> Result<Option<Claim>, ClientError> {
        wanted.check_lengths().map_err(ClientError::Stream)?;
        let ends = Instant::now() + wanted.wait;
        let wanted = ClaimOptions { wait: Duration::ZERO, ..wanted.clone() };
        let mut turn = None;
        loop {
            let logs = self.logs_with_work(&wanted).await?;
            let question = match &turn {
                Some(_) => timeout_at(ends, self.0.questions.acquire()).await.ok(),
                None => None,
            };
            let turn_max = match &question {
                None => Duration::ZERO,
                Some(_) if self.0.questions.available_permits() == 0 => BUSY_TURN,
                Some(_) => TURN,
            };
            let wait = ends.saturating_duration_since(Instant::now()).min(turn_max);
            let failure = match Client::claim_from(&logs.open, &wanted, wait).await {
                Ok(Some(claimed)) => return Ok(Some(self.for_any_node(claimed.claim))),
                Ok(None) => logs.closed,
                Err(error @ ClientError::Stream(_)) => return Err(error),
                Err(error) if error.outcome() == Outcome::Final && logs.open.len() == 1 => {
                    return Err(error);
                }
                Err(error) => Some(error),
            };
            drop(question);
            if turn.is_none() {
                turn = self.0.turns.take(&wanted, ends).await;
            }
            if Instant::now() >= ends {
                return failure.map_or(Ok(None), Err);
            }
        }
    }

    /// The logs that may have records for a worker.
    async fn logs_with_work(&self, wanted: &ClaimOptions) -> Result<Logs, ClientError> {
        let mut numbers = if wanted.is_stream {
            vec![self.look(&wanted.prefix, StreamUse::Look).await?.log]
        } else {
            self.logs_below(&wanted.prefix).await?
        };
        // Each log is the first one at times.
        let first = now_ms() % numbers.len() as u64;
        numbers.rotate_left(usize::try_from(first).unwrap_or(0));
        let mut logs = Logs { open: Vec::new(), closed: None };
        for number in numbers {
            match self.client_of(number) {
                Ok(client) => logs.open.push(client),
                Err(error) => logs.closed = Some(error),
            }
        }
        match logs.closed {
            Some(error) if logs.open.is_empty() => Err(error),
            _ => Ok(logs),
        }
    }

    /// A worker may send its claim to any node, and older nodes refuse a claim with a holder.
    fn for_any_node(&self, claim: Claim) -> Claim {
        let node = self.node().ok();
        let log = node.as_ref().and_then(|node| node.log());
        if log.is_some_and(|log| log.all_support_holders()) {
            return claim;
        }
        Claim { holder: None, ..claim }
    }

    /// As [`Client::keep_claim`].
    ///
    /// # Errors
    /// The same.
    pub async fn keep_claim(&self, claim: &Claim, seconds: u64) -> Result<bool, ClientError> {
        claim.check_lengths().map_err(ClientError::Stream)?;
        let log = self.look(&claim.stream, StreamUse::Look).await?.log;
        self.client_of(log)?.keep_here(claim, seconds).await
    }

    /// The claims of a stream, each with the milliseconds until it ends.
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn open_claims(&self, info: &StreamInfo) -> Result<Vec<(Claim, u64)>, ClientError> {
        let request = StreamRequest::OpenClaims(info.name.clone());
        self.client_of(info.log)?.ask_about_streams(&request).await
    }
}
