//! A simulated cluster in one thread: nodes, disks, network and clients. The same seed gives the
//! same run, bit for bit.
//!
//! The nodes run the code of a server: the engine, the event loop with the protocol, and the
//! admission and acknowledgement of appends.
//!
//! - [`world::World`] runs the cluster.
//! - [`network`] loses, delays and blocks messages.
//! - [`check`] verifies the promises to the clients.

pub mod check;
mod keyed;
pub mod network;
pub mod random;
mod record;
mod report;
mod transactional;
pub mod world;

pub use check::Broken;
pub use report::{
    AppendReport, CompactionReport, KeysReport, LossReport, Report, RetentionReport, SpaceReport,
    TieringReport, TransactionsReport,
};
pub use world::{Recovery, World};
