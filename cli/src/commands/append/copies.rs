//! Warns if the servers acknowledge records with fewer copies than they would with all nodes up.
//!
//! Such records are committed, so the command still succeeds. `tally` counts those that are not.

use std::sync::Once;

use cairnlog_replication::{Ack, NodeId, Status};

use crate::output::print_message;

/// One warning for the whole command, which with `--buffer` connects several times.
static WARNING: Once = Once::new();

/// A witness does not know the members, but always has this many replicas beside it.
const REPLICAS_BESIDE_WITNESS: usize = 2;

/// Compares acknowledgements with the size of the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct CopyCheck {
    /// The number of voters that the cluster should have.
    voters: usize,
}

impl CopyCheck {
    /// `status` may be that of any node.
    pub(super) fn new(status: &Status) -> CopyCheck {
        if status.is_witness() {
            return CopyCheck { voters: REPLICAS_BESIDE_WITNESS };
        }
        CopyCheck { voters: status.members.len() + status.awaited.len() }
    }

    pub(super) fn warn_if_too_few(self, ack: Ack, replicas: &[NodeId]) {
        let reached = ack.in_cluster(replicas, self.voters);
        if reached < ack {
            WARNING.call_once(|| {
                print_message(format_args!(
                    "the cluster is degraded: it acknowledges records with copies on only {} of \
                     its {} nodes, which amounts to the level `{reached}`, not `{ack}`. Check the \
                     nodes with `cairnlog status`",
                    replicas.len(),
                    self.voters
                ));
            });
        }
    }
}
