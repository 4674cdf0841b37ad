//! Decides when records have reached their ack level.
//!
//! Invariants, asserted in [`AckTarget::check`]
//!  LEVEL-1. Only the progress of the epoch that admitted an append counts for it. A later leader
//!      may have other records at the same LSNs.
//!  LEVEL-2. The level in a response is never higher than the one that the records have reached.
//!  LEVEL-3. The level in a response is lower than the requested level only while the leader runs
//!      in degraded mode.

use cairnlog_client::wire::request::Ack;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::node_id::NodeId;

use super::rejection::Rejection;
use crate::driver::ack_progress::AckProgress;

/// What a response waits for: all records before `lsns.end` must reach a level in an epoch.
#[derive(Clone, Debug)]
pub(crate) struct AckTarget {
    pub(crate) ack: Ack,
    pub(crate) epoch: Epoch,
    /// The LSNs that the response reports.
    pub(crate) lsns: LsnRange,
}

/// The level that records have reached.
#[derive(Debug)]
pub(crate) struct ReachedLevel {
    pub(crate) ack: Ack,
    /// The replicas that are known to have the records on disk.
    pub(crate) replicas: Vec<NodeId>,
}

impl AckTarget {
    /// The target of a response that depends on earlier records, and has none of its own.
    pub(crate) fn records_before(end_lsn: Lsn, ack: Ack, epoch: Epoch) -> AckTarget {
        AckTarget { ack, epoch, lsns: end_lsn..end_lsn }
    }

    /// The level to report, or `None` if the response has to wait. `leader` is this node.
    ///
    /// # Errors
    /// The epoch has ended, so the outcome is unknown.
    pub(crate) fn check(
        &self,
        progress: &AckProgress,
        leader: NodeId,
    ) -> Result<Option<ReachedLevel>, Rejection> {
        if progress.led != Some(self.epoch) {
            return Err(Rejection::EpochEnded);
        }
        let Some(ack) = self.level_to_report(progress) else { return Ok(None) };
        self.assert_invariants(ack, progress);

        let replicas = match ack {
            Ack::Buffered => Vec::new(),
            Ack::Local => vec![leader],
            Ack::Quorum | Ack::All => progress.having(self.lsns.end),
        };
        Ok(Some(ReachedLevel { ack, replicas }))
    }

    /// The requested level, if it is reached. In degraded mode, in which the leader does not wait
    /// for a quorum, `local` is enough. `None` if the response has to wait.
    fn level_to_report(&self, progress: &AckProgress) -> Option<Ack> {
        let end_lsn = self.lsns.end;
        let is_durable = progress.durable_lsn >= end_lsn;
        let is_reached = match self.ack {
            Ack::Buffered => true,
            Ack::Local => is_durable,
            Ack::Quorum => progress.is_on_quorum(end_lsn),
            // `all_lsn` alone covers only the replicas that keep up with the leader. If there are
            // none, it does not imply a quorum, so check both.
            Ack::All => progress.is_on_quorum(end_lsn) && progress.all_lsn >= end_lsn,
        };
        if is_reached {
            Some(self.ack)
        } else if progress.degraded && is_durable {
            Some(Ack::Local)
        } else {
            None
        }
    }

    fn assert_invariants(&self, reported: Ack, progress: &AckProgress) {
        assert_eq!(progress.led, Some(self.epoch), "LEVEL-1");
        if reported >= Ack::Local {
            assert!(progress.durable_lsn >= self.lsns.end, "LEVEL-2: {self:?} is not durable");
        }
        if reported >= Ack::Quorum {
            assert!(progress.commit_lsn >= self.lsns.end, "LEVEL-2: {self:?} is not committed");
        }
        assert!(reported == self.ack || progress.degraded, "LEVEL-3: {self:?} at {reported:?}");
    }
}
