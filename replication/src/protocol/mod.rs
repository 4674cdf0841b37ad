//! A replication node as a state machine, without I/O, clock or randomness.
//!
//! The caller passes messages, finished disk operations and the time to [`node::Node`], and carries
//! out the [`action::Action`]s that it returns. Two more state machines run beside the node:
//! `failover::Failover` decides when the node campaigns, and `anti_entropy::AntiEntropy`
//! compares and repairs sealed segments.
#![doc = include_str!("../../PROTOCOL.md")]
#![cfg_attr(not(feature = "server"), allow(dead_code, reason = "the client uses its types alone"))]

pub mod action;
pub mod alone;
pub(crate) mod anti_entropy;
pub(crate) mod bootstrap;
#[cfg(test)]
mod common_tests;
pub(crate) mod delays;
pub mod divergence;
mod election;
pub mod failover;
mod follower;
mod handover;
mod leader;
pub mod lease;
pub mod lineages;
pub(crate) mod manual_election;
pub mod members;
pub mod message;
pub mod node;
pub mod node_id;
pub mod register;
pub mod rollback_detection;
pub mod snapshot_install;
pub(crate) mod timeouts;
pub mod view;

pub(crate) use self::{
    action::*, alone::*, anti_entropy::*, divergence::*, failover::*, handover::*, lease::*,
    lineages::*, manual_election::*, members::*, message::*, node::*, node_id::*,
    rollback_detection::*, snapshot_install::*, view::*,
};
use self::{election::*, follower::*, leader::*};
