//! The client of a cluster.
//!
//! An append is *in doubt* if an earlier attempt may have been stored.
//!
//! | modules | job |
//! | --- | --- |
//! | `handle`, `options`, `error` | the client itself, its settings, and how calls fail |
//! | `append`, `appender` | single appends, and pipelines of appends |
//! | `losses` | finds the appends that were acknowledged below `quorum`, and then lost |
//! | `reader`, `read_lane`, `time_search` | reads of a log, by LSN or by time |
//! | `streams`, `stream_reader`, `claims` | calls about streams |
//! | `history` | finds out whether a restore has removed what a reader has seen |
//! | `compaction`, `erasure` | remove dead records on all nodes |
//! | `tiering` | lets a log keep its old records only in its backup |
//! | `usage` | asks a node what fills its disks |
//! | `log_parts` | fetches the log as it is on disk, for a backup |
//! | `status` | reads the few fields of a node's status that the client needs |
//! | `logs` | finds the log that has a stream |
//! | `retry`, `window`, `cursor` | decisions without I/O: retries, appends in flight, reading |
//! | `producers` | the sequence numbers that make appends idempotent |
//! | `cluster`, `leader_watch`, `lineages` | shared connections, and what is known of the servers |
//! | `address`, `slow_connect`, `suspension` | mistyped addresses, slow servers, a paused process |
//! | `net` | the interface to the transport, which tests replace |
//!
//! Bounds: those of `ClientConfig`. Every call ends by its deadline, except a reader that waits for
//! new records and an appender whose appends are being acknowledged.

mod address;
mod administration;
pub mod append;
pub mod appender;
pub mod claims;
mod cluster;
mod compaction;
pub mod cursor;
mod erasure;
pub mod error;
pub mod handle;
pub mod history;
pub mod leader_watch;
mod lineages;
pub mod log_parts;
pub mod logs;
mod losses;
pub(crate) mod net;
pub mod options;
mod producers;
mod read_lane;
pub mod reader;
mod record;
mod retry;
pub mod seen_epochs;
pub mod slow_connect;
mod standby;
pub mod status;
mod stream_reader;
pub mod streams;
mod suspension;
#[cfg(test)]
mod test_cluster;
mod tiering;
mod time_search;
mod usage;
mod window;
