//! Makes lists of streams and reads of a prefix linearizable, as in Raft. Before such an operation,
//! the node obtains a [`ReadIndex`], and the result then includes all records before that index.
//!
//! Invariants
//!  READ-INDEX-1. A node uses its own replica of a log only if the replica has reached the read
//!      index. Otherwise the node sends the request to the leader, and fails without one. Test:
//!      `a_node_without_a_majority_lists_nothing` in tests/node_streams/responses.rs.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_client::boxed::BoxFuture;
use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::logs::log_numbers_for_prefix;
use cairnlog_client::wire::json::JsonRequest;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::LogList;

use super::NodeStreams;
use super::log_handle::LogHandle;
use super::route::{LocalRetry, Need, Route, local_log, route, with_time_limit};

/// The end of the records that were acknowledged before an operation began, for each log that can
/// contain streams with the operation's prefix.
#[derive(Debug)]
pub(super) struct ReadIndex {
    logs: Arc<LogList>,
    /// For each log of the prefix, an LSN after all acknowledged records.
    lsns: BTreeMap<u32, Lsn>,
}

impl ReadIndex {
    /// The list of logs. It includes every log to which an append was acknowledged.
    pub(super) fn logs(&self) -> &LogList {
        &self.logs
    }

    /// The LSN that the replica of a log must have reached. For a log that was added after the read
    /// index was obtained, this is `Lsn::NONE`, which every replica has reached.
    pub(super) fn lsn_of(&self, log: u32) -> Lsn {
        self.lsns.get(&log).copied().unwrap_or(Lsn::NONE)
    }
}

impl NodeStreams {
    /// Requests the read index of the streams whose names begin with `prefix` from the leaders.
    #[inline(never)]
    pub(super) fn read_index<'a>(
        &'a self,
        prefix: &'a str,
    ) -> BoxFuture<'a, Result<ReadIndex, ClientError>> {
        Box::pin(async move {
            let log_1_lsn = with_time_limit(self.first_log().read_index_lsn()).await?;
            let logs = with_time_limit(self.first_log().log_list_at(log_1_lsn)).await?;

            let mut lsns = BTreeMap::from([(1, log_1_lsn)]);
            // Skip the first entry: it is log 1, which was handled above.
            for number in log_numbers_for_prefix(&logs, prefix).into_iter().skip(1) {
                let lsn = with_time_limit(self.log(number)?.read_index_lsn()).await?;
                lsns.insert(number, lsn);
            }
            Ok(ReadIndex { logs, lsns })
        })
    }
}

impl LogHandle {
    /// Returns an LSN after all acknowledged records of this log, and waits up to 1 s for the local
    /// replica to reach that LSN. It is [`Lsn::MAX`] if this node has no replica of the leader's
    /// log.
    pub(super) async fn read_index_lsn(&self) -> Result<Lsn, ClientError> {
        let node = self.node()?;
        let Some(replica) = local_log(&node, Need::Replica) else {
            // There is no local replica. If one opens in the meantime, it may lack any number of
            // records, so return an LSN that it can never reach.
            return Ok(Lsn::MAX);
        };
        if let Some(log) = local_log(&node, Need::Leadership) {
            match log.read_lsn().await {
                // This node has just stopped leading. Fall through to the path of a follower.
                Err(_) if !log.leads() => {}
                result => return Ok(result?),
            }
        }
        let caught_up = self.catch_up(&node, replica, None).await?;
        Ok(if caught_up.is_follower { caught_up.committed.lsn } else { Lsn::MAX })
    }

    /// The list of logs, including all changes that log 1 recorded before `read_index`.
    async fn log_list_at(&self, read_index: Lsn) -> Result<Arc<LogList>, ClientError> {
        let node = self.node()?;
        if let Some(replica) = local_log(&node, Need::RecordsBefore(read_index))
            && let Some(logs) = replica.committed_view(|streams| Ok(streams.logs())).await?
        {
            return Ok(logs);
        }

        let mut retry = LocalRetry::start();
        let client = loop {
            let log = match route(&node, Need::Leadership) {
                Route::Local(log) => log,
                Route::Remote(client) => break client,
            };
            let attempt = log.committed_logs().await;
            if let Some(result) = retry.finish_or_back_off(log, attempt).await {
                return result.map(|logs| logs.list);
            }
        };
        let (logs, _is_newest): (LogList, bool) =
            client.request_about_streams(&JsonRequest::Logs).await?;
        Ok(Arc::new(logs))
    }
}
