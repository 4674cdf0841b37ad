//! Runs a node: passes events to the state machines in `protocol`, and carries out their actions on
//! disk, network and clock.
//!
//! - `node_loop`: the event loop, without threads, sockets and clock. On a server `event_loop` runs
//!   it with its threads. In tests the simulated cluster in `sim` does.
//! - `handle`: how a server creates and controls the loop, and the events that the loop receives.
//! - `storage`: the operations on the log. `catch_up` reads for replicas that are behind, and
//!   `anti_entropy` repairs segments.
//! - `register_client`: asks the register that grants epochs, for `protocol::failover`.
//! - `cluster_state`: the members and their history, as stored in the superblock.
//! - `lineage_file`: what the node knows of its log's lineages, in a file of its own.
//! - `node_status`: what the loop publishes. `watcher` derives the operator's events from it.

pub(crate) mod anti_entropy;
pub(crate) mod catch_up;
pub(crate) mod cluster_state;
pub(crate) mod event_loop;
pub(crate) mod handle;
pub(crate) mod lineage_file;
pub(crate) mod node_loop;
pub(crate) mod node_status;
pub(crate) mod register_client;
pub(crate) mod storage;
mod watcher;

use self::watcher::*;
pub(crate) use self::{
    anti_entropy::*, catch_up::*, event_loop::*, handle::*, node_loop::*, node_status::*,
    register_client::*, storage::*,
};
