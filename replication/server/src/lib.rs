//! The server of a replicated log: it runs the protocol on disk, network and clock, and serves
//! clients and front ends.
//!
//! The modules, lowest first:
//!
//! | module | job |
//! | --- | --- |
//! | [`coordination`] | the epoch store, which decides who may lead |
//! | [`events`] | tells the operator what has happened |
//! | `driver` | the event loop around the state machines, and its threads for the disk |
//! | `admission`, `tables` | admit and acknowledge appends; keep producers and streams |
//! | `traffic`, `status` | count requests, and report the state of a node |
//! | `node` | one replicated log on this node |
//! | `server` | a process with its nodes and its clients |
//! | [`frontend`] | the operations for front ends, such as the HTTP server |
//! | `sim` | a whole cluster in one thread, for tests |
//!
//! **This crate is not an API.** It is a part of `cairnlog-replication`, and may change in any
//! release.
#![forbid(unsafe_code)]

mod admission;
pub mod coordination;
mod driver;
pub mod events;
pub mod frontend;
#[cfg(test)]
#[path = "../../tests/common/golden.rs"]
mod golden_tests;
mod node;
mod server;
#[cfg(feature = "sim")]
pub mod sim;
mod survival;
mod tables;
mod ticks;
mod traffic;

pub use events::{Event, EventKind};
pub use node::config::{Coordination, ServerConfig};
pub use node::{ServerError, disk_id, rejoin_advice};
pub use server::handle::Server;
pub use server::predecessor::retry_while_in_use;
