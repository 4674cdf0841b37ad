//! Performs the appends of a front end: directly on the local log if this node leads, and otherwise
//! by forwarding them to the leader.
//!
//! Invariants
//!  FORWARD-1. An append keeps the same producer id and sequence number for all its attempts, on
//!      this node and on any later leader, so it is stored once. Test:
//!      `every_node_has_what_was_acknowledged` in tests/node_streams.rs.
//!  FORWARD-2. An append that is bound to an epoch is never forwarded, and is retried only in that
//!      epoch. Otherwise a batch that its producer has given up could join the next transaction.
//!      Test: `a_deposed_leader_forwards_no_batch` in cli/tests/kafka/transactions.
//!
//! Bounds: if the cluster has several logs, at most `IN_FLIGHT_BYTES_MAX` are in flight to each.

use std::sync::Arc;

use cairnlog_client::boxed::BoxFuture;
use cairnlog_client::client::append::{AppendAttempt, Completed, SequenceUse};
use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::handle::Client;
use cairnlog_client::client::options::Ack;
use cairnlog_client::client::streams::{AppendedToStreams, appended_from_response};
use cairnlog_client::wire::request::{Outcome, Sequence};
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::streams::server::ExpandedBundles;
use tokio::time::timeout;

use super::NodeStreams;
use super::log_handle::{LogHandle, request_permit};
use super::node_streams::search_log_of;
use super::route::{LocalRetry, Need, OPERATION_TIMEOUT, Route, route};
use crate::admission::{Append, Content};
use crate::node::LocalNode;
use crate::node::append::TimedResponse;
use crate::traffic::changes::StreamChanges;

impl NodeStreams {
    /// Appends to streams of one log atomically, and waits for the ack level. A part can also
    /// create, close, trim or delete its stream, or commit the position of a consumer: see
    /// [`StreamAppend`].
    ///
    /// The result has the sequence numbers of each part.
    /// [`append_with_receipt`](Self::append_with_receipt) also returns their times.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if a stream refuses its part, or if the streams are in several logs.
    /// Other errors report whether the append may have been stored.
    pub async fn append(
        &self,
        appends: &[StreamAppend<'_>],
        ack: Ack,
    ) -> Result<AppendedToStreams, ClientError> {
        // Collect the trims, deletions and new limits in the append, to log who requested them.
        let mut found = StreamChanges::default();
        if self.has_requester() {
            for part in appends {
                // Pass no current state of the stream, because this node's replica may lag. The
                // front ends themselves skip changes that have no effect.
                found.add(part, |_| None);
            }
        }
        let changes = self.begin_changes(found.into_changes(1));
        let result = self.append_to_log_of_streams(appends, ack).await;
        match &result {
            Ok(appended) if appended.lsns.is_empty() => changes.discard(),
            Ok(_) => changes.succeed(),
            Err(error) => changes.fail(error.outcome()),
        }
        result
    }

    /// Finds the log that has the streams, and appends to it.
    #[inline(never)]
    fn append_to_log_of_streams<'a>(
        &'a self,
        appends: &'a [StreamAppend<'_>],
        ack: Ack,
    ) -> BoxFuture<'a, Result<AppendedToStreams, ClientError>> {
        Box::pin(async move {
            let process = self.process()?;
            let first_stream =
                appends.iter().find_map(StreamAppend::stream_name).unwrap_or_default();
            let mut search = search_log_of(first_stream, &process);
            loop {
                let number = search.log;
                let log = self.log(number)?;
                // The list contains only the logs that were added after log 1.
                let has_several_logs = !process.logs.list().logs.is_empty();
                let _in_flight = if has_several_logs {
                    Some(log.appends.reserve(number, record_bytes(appends))?)
                } else {
                    None
                };

                let attempt = log.append(appends, ack).await;
                // `None` means that the search continues, with the log that is now in `search.log`.
                if let Some(result) = search.follow(attempt).await {
                    return result.map(|appended| AppendedToStreams { log: number, ..appended });
                }
            }
        })
    }
}

impl LogHandle {
    /// Appends to this log. This is the only place where an append of a front end gets its producer
    /// id and sequence number.
    pub(super) async fn append(
        &self,
        appends: &[StreamAppend<'_>],
        ack: Ack,
    ) -> Result<AppendedToStreams, ClientError> {
        let node = self.node()?;
        let _permit = request_permit(&node)?;

        let is_single_node = node.context.config.peers.len() <= 1;
        let appended = async {
            if let Some(epoch) = appends.iter().find_map(StreamAppend::leader_epoch) {
                return Box::pin(self.append_in_epoch(&node, epoch, appends, ack)).await;
            }
            if is_single_node {
                // No sequence number is needed: only a retry on another leader could store the
                // append twice, and there is no other node.
                return Ok(self.append_with_sequence(&node, appends, ack, None).await?.appended);
            }
            let append = |sequence| self.append_with_sequence(&node, appends, ack, Some(sequence));
            self.client.with_own_sequence(append).await
        };
        timeout(OPERATION_TIMEOUT, appended).await.unwrap_or_else(|_| {
            Err(ClientError::unknown(format!(
                "the append was not acknowledged within {} s: the records may or may not be stored",
                OPERATION_TIMEOUT.as_secs()
            )))
        })
    }

    /// Appends only while this node leads `epoch`. The append is never forwarded or retried, so it
    /// cannot reach a later leader. It has no time limit.
    pub(super) async fn append_as_leader(
        &self,
        epoch: Epoch,
        parts: Vec<StreamAppend<'_>>,
    ) -> Result<(), ClientError> {
        let node = self.node()?;
        let _permit = request_permit(&node)?;
        let Some(log) = node.log().filter(|log| log.led() == Some(epoch)) else {
            return Err(node.not_leading().into());
        };
        let parts: Vec<_> = parts.into_iter().map(|part| part.led_in(epoch)).collect();
        let append = Append {
            ack: Ack::Quorum.into(),
            sequence: None,
            content: Content::Streams(&parts),
            bytes: record_bytes(&parts),
        };
        let timed = log.append(&self.appends.responder(log), append).await;
        appended_from_response(timed.response).map(drop)
    }

    /// Appends on this node, and retries only while it leads `epoch`. Never forwards (FORWARD-2).
    async fn append_in_epoch(
        &self,
        node: &Arc<LocalNode>,
        epoch: Epoch,
        appends: &[StreamAppend<'_>],
        ack: Ack,
    ) -> Result<AppendedToStreams, ClientError> {
        let append = Append {
            ack: ack.into(),
            sequence: None,
            content: Content::Streams(appends),
            bytes: record_bytes(appends),
        };
        let mut retry = LocalRetry::start();
        while let Some(log) = node.log().filter(|log| log.led() == Some(epoch)) {
            let responder = self.appends.responder(log);
            let TimedResponse { response, time_ms } = log.append(&responder, append).await;
            let attempt = appended_from_response(response)
                .map(|appended| AppendedToStreams { time_ms, ..appended });
            if let Some(result) = retry.finish_or_back_off(log, attempt).await {
                return result;
            }
        }
        Err(node.not_leading().into())
    }

    /// Appends, and retries with the same `sequence` until the append has a final result.
    async fn append_with_sequence(
        &self,
        node: &Arc<LocalNode>,
        appends: &[StreamAppend<'_>],
        ack: Ack,
        sequence: Option<Sequence>,
    ) -> Result<Completed<AppendedToStreams>, ClientError> {
        let append = Append {
            ack: ack.into(),
            sequence,
            content: Content::Streams(appends),
            bytes: record_bytes(appends),
        };
        let mut retry = LocalRetry::start();
        let mut is_in_doubt = false;
        let client = loop {
            let log = match route(node, Need::Leadership) {
                Route::Local(log) => log,
                Route::Remote(client) => break client,
            };
            let responder = self.appends.responder(log);
            let TimedResponse { response, time_ms } = log.append(&responder, append).await;
            let attempt = appended_from_response(response)
                .map(|appended| AppendedToStreams { time_ms, ..appended });

            let is_unknown =
                attempt.as_ref().is_err_and(|error| error.outcome() == Outcome::Unknown);
            if is_unknown && sequence.is_some() {
                // The append may or may not be stored. The network client resends it with the same
                // sequence number to the next leader, which detects a duplicate.
                is_in_doubt = true;
                break node.client();
            }
            if let Some(result) = retry.finish_or_back_off(log, attempt).await {
                let appended = result?;
                // No attempt is in doubt here: that would have ended the loop above.
                let sequence_use =
                    if appended.lsns.is_empty() { SequenceUse::Unused } else { SequenceUse::Used };
                return Ok(Completed { appended, sequence_use });
            }
        };

        let attempt = AppendAttempt { sequence, is_in_doubt };
        // Boxed, so that the future of a local append stays small.
        Box::pin(forward(client, appends, ack, attempt)).await
    }
}

/// Sends an append to the leader. The protocol has no bundles, so their records take their place.
async fn forward(
    client: &Client,
    appends: &[StreamAppend<'_>],
    ack: Ack,
    attempt: AppendAttempt,
) -> Result<Completed<AppendedToStreams>, ClientError> {
    if !appends.iter().any(StreamAppend::has_bundles) {
        return client.forward_append(appends, ack, attempt).await;
    }
    // An earlier attempt on this node may have stored the append.
    let expanded =
        ExpandedBundles::of(appends).map_err(|error| ClientError::unknown(error.to_string()))?;
    client.forward_append(&expanded.parts(), ack, attempt).await
}

fn record_bytes(appends: &[StreamAppend<'_>]) -> usize {
    appends.iter().map(StreamAppend::stored_bytes).sum()
}
