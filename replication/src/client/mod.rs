//! The client of a cluster.
//!
//! The crate root re-exports what programs use; this module's own public names are deprecated.
//!
//! - `handle`: the client itself. `append`, `appender` and `reader` are its calls, `options` their
//!   settings, `error` how they fail.
//! - `address` checks what a program gives, and `slow_connect` tells it that no server answers.
//! - `time_search` finds a record by its time, and `logs` the log of a stream.
//! - `retry` (whether and where to retry), `window` (appends in flight) and `cursor` (the position
//!   of a reader) decide, and do no I/O.
//! - `cluster` shares connections, `leader_watch` learns of new leaders, `lineages` of logs that
//!   were continued elsewhere, `producers` numbers records, and `net` is the seam to the transport.
//!   `suspension` notices when the process did not run.
//!
//! Bounds: those of `ClientConfig`. Every call ends by its deadline, except a reader that waits for
//! new records and an appender whose appends are being acknowledged.

#![cfg_attr(not(feature = "server"), allow(dead_code, reason = "a node uses more of it"))]

mod address;
pub(crate) mod append;
pub(crate) mod appender;
mod claims;
mod cluster;
mod cursor;
pub(crate) mod error;
pub(crate) mod handle;
pub(crate) mod leader_watch;
mod lineages;
pub(crate) mod logs;
pub(crate) mod net;
mod older_leaders;
pub(crate) mod options;
mod producers;
pub(crate) mod reader;
mod retry;
pub(crate) mod slow_connect;
pub(crate) mod streams;
mod suspension;
#[cfg(test)]
mod test_cluster;
mod time_search;
mod window;

pub use self::error::{ClientError, Why};
pub use self::options::Numbering;
pub use crate::compat::client::*;
