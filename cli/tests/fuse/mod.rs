//! Tests with disk faults. A FUSE file system loses power, fails, fills up, slows down, hangs or
//! turns read-only below the `cairnlog` binary and below the engine, with both disk drivers.
//!
//! The name of a test starts with its row in `FAULTS.md`. The tests need root and `/dev/fuse`.

mod backend;
mod cases_clusters;
mod cases_errors;
mod cases_limits;
mod cases_nth;
mod cases_power;
mod cases_slow;
mod faults;
mod filesystem;
mod mount;
mod program;
mod store;
mod workload;
