//! What a list or a read of a prefix must include: all that was acknowledged before it began, in
//! each log that can have such streams.
//!
//! Invariant Z1. A node uses its own copy of a log only if that has reached the horizon. Otherwise
//! it asks the leader, and fails without one.
//!     test `a_node_without_a_majority_lists_nothing` in tests/node_streams/responses.rs

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::LogList;

use super::{NodeStreams, in_time, tell_committed};
use crate::client::error::ClientError;
use crate::client::logs::numbers_below;
use crate::node::{Log, Node};
use crate::wire::request::Visibility;
use crate::wire::streams::StreamRequest;

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Horizon {
    /// Has each log to which an append was acknowledged.
    pub(super) logs: Arc<LogList>,
    /// For each log below the prefix, an LSN after all acknowledged records.
    lsns: BTreeMap<u32, Lsn>,
}

impl Horizon {
    /// The LSN that the copy of a log must have reached. A log that was added later needs none.
    pub(super) fn of(&self, log: u32) -> Lsn {
        self.lsns.get(&log).copied().unwrap_or(Lsn::NONE)
    }
}

/// The copy of a log on this node, if all records before `lsn` are committed there.
pub(super) fn copy_up_to(node: &Node, lsn: Lsn) -> Option<&Arc<Log>> {
    node.log().filter(|log| log.committed_lsn() >= lsn)
}

impl NodeStreams {
    /// Asks the leaders for the horizon of the streams whose names begin with `prefix`.
    pub(super) async fn horizon(&self, prefix: &str) -> Result<Horizon, ClientError> {
        let first_lsn = in_time(self.catch_up()).await?;
        let logs = in_time(self.logs_at(first_lsn)).await?;
        let mut lsns = BTreeMap::from([(1, first_lsn)]);
        for log in numbers_below(&logs, prefix).into_iter().skip(1) {
            lsns.insert(log, in_time(self.of(log)?.catch_up()).await?);
        }
        Ok(Horizon { logs, lsns })
    }

    /// Returns an LSN after all acknowledged records of this log, and gives the copy of this node
    /// 1 s to reach it.
    async fn catch_up(&self) -> Result<Lsn, ClientError> {
        let node = self.node()?;
        // A copy that opens meanwhile must not be used: it may lack any number of records.
        let Some(log) = node.log() else { return Ok(Lsn::MAX) };
        if log.led().is_some() {
            match log.commit_point().await {
                // It has stopped leading.
                Err(_) if log.led().is_none() => {}
                point => return Ok(point?),
            }
        }
        let committed = self.committed(&node, None).await?;
        tell_committed(log, committed);
        log.wait_for(committed.lsn, Visibility::Committed).await;
        Ok(committed.lsn)
    }

    /// The list of logs, with all records of log 1 before `lsn`.
    async fn logs_at(&self, lsn: Lsn) -> Result<Arc<LogList>, ClientError> {
        let node = self.node()?;
        if let Some(log) = copy_up_to(&node, lsn)
            && let Some(logs) = log.committed_view(|streams| Ok(streams.logs())).await?
        {
            return Ok(logs);
        }
        match node.client().ask_about_streams::<(LogList, bool)>(&StreamRequest::Logs).await {
            Ok((logs, _)) => Ok(Arc::new(logs)),
            // A leader of an older version has one log.
            Err(ClientError::Final(_)) => Ok(Arc::default()),
            Err(error) => Err(error),
        }
    }
}
