//! The requests that a node sends to the register of epochs, and the register's responses.
//! `failover` sends them, and `register` decides on them.
//!
//! The register is the store that grants each epoch to one node. It also has the sets that must
//! vote for that node. A set is one version of the membership.

use std::collections::BTreeMap;

use cairnlog_engine::answers::Epoch;

use super::members::{Members, Sets};
use super::node_id::NodeId;

/// A request for an epoch from the register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EpochRequest {
    /// The highest epoch that the node knows. The granted epoch will be above this one.
    pub above: Epoch,
    /// Whether the register should grant an epoch even if it has already granted an epoch later
    /// than `above` to another node.
    pub insists: bool,
    /// The newest set that the node knows.
    pub members: Members,
    /// The proposed members, each with the id of its data directory. `None` if the membership stays
    /// the same.
    pub wanted: Option<BTreeMap<NodeId, u128>>,
}

/// The register's response to an [`EpochRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EpochGrant {
    /// The epoch is granted. These sets must vote.
    Granted(Epoch, Sets),
    /// The request is denied: another node got a later epoch, or the requester is not a member. The
    /// value is the register's current epoch.
    Denied(Epoch),
    /// No response in time, or an error. The epoch may have been granted nevertheless.
    NoResponse,
}

/// The register's response to a request to mark an epoch as active, which its leader sends once it
/// has committed a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActivationResult {
    /// The epoch is active.
    Active,
    /// The register has granted a later epoch. Its owner may be this node, if a response was lost.
    Superseded,
    /// No response in time, or an error.
    Unknown,
}
