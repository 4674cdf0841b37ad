//! Servers and clients in one process, on real disks and networks. All tests are one program, so
//! that they wait side by side. `cargo test -p cairnlog-replication --test all
//! quorum::` runs those of one file; `-- --include-ignored` adds those of the second tier.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod backup;
mod backup_compaction;
mod backup_server;
mod callers;
mod client;
mod common;
mod competing;
mod deleting;
mod each_call;
mod envelopes;
#[cfg(feature = "etcd")]
mod etcd;
mod failover;
mod founding;
mod gaps;
mod history;
mod holes;
mod listing;
mod logs;
mod node_streams;
mod overtaken;
mod pair;
mod periods;
mod producers;
mod quorum;
mod reading;
mod replaced;
mod replicated_kv;
mod replicated_state;
mod retention;
mod runner;
mod servers;
mod streams;
mod uncommitted;
mod weather;
