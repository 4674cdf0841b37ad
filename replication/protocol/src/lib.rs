//! A replication node as a state machine, without I/O, clock or randomness.
//!
//! The caller passes messages, finished disk operations and the time to [`node::Node`], and carries
//! out the [`action::Action`]s that it returns. Two more state machines run beside the node:
//! `failover::Failover` decides when the node campaigns, and `anti_entropy::AntiEntropy`
//! compares and repairs sealed segments.
//!
//! `replication/PROTOCOL.md` describes the protocol. [`layout`] encodes the fields of its messages.
//!
//! **This crate is not an API.** It is a part of `cairnlog-replication`, and may change in any
//! release.
#![forbid(unsafe_code)]

pub mod action;
pub mod alone;
pub mod anti_entropy;
pub mod bootstrap;
#[cfg(test)]
mod common_tests;
mod data_loss;
pub mod delays;
pub mod divergence;
pub mod drain;
mod election;
pub mod epoch_list;
pub mod failover;
mod flows;
mod follower;
pub mod gaps;
pub mod grant;
mod growth;
pub mod handover;
pub mod history;
mod idle;
mod inbound;
mod invariants;
pub mod layout;
mod leader;
pub mod lease;
pub mod lineages;
pub mod manual_election;
pub mod members;
pub mod message;
pub mod node;
pub mod node_id;
mod outbound;
pub mod pacing;
pub mod partial_checkpoint;
mod peer;
pub mod priorities;
pub mod quorum;
mod reconfiguration;
pub mod register;
pub mod resignation;
pub mod rollback_detection;
pub mod room;
pub mod segment_offset;
pub mod snapshot_install;
pub mod timeouts;
pub mod view;
