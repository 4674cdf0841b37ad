//! The log on simulated and real disks. These tests are one program, so that cargo builds it once
//! and runs them in parallel. `cargo test -p cairnlog-engine --test all explorer::` runs those of
//! one file; `-- --include-ignored` adds the slow ones.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod awaited;
mod checkpoints;
mod clock;
mod common;
mod concurrency;
mod consumers;
mod damage;
mod each_call;
mod embedding;
mod explorer;
mod forged;
mod fork;
mod golden;
mod growth;
mod horizon;
mod io_faults;
mod jobs;
mod last_values;
mod lies;
mod model;
mod packing;
mod parity;
mod power_cut;
mod raft_log;
mod reader_end;
mod recovery_edges;
mod regression;
mod repair;
mod replica;
mod runs;
mod segment_repair;
mod snapshot_install;
mod streams;
mod truncate;
