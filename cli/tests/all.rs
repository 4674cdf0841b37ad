//! Runs the `cairnlog` command as users do. All tests are one program: most of them wait for disks,
//! networks and leaders, and so they wait side by side.
//! `cargo test -p cairnlog --test all cluster:: -- --include-ignored` runs one folder.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod backup;
mod certificates;
mod cluster;
mod commands;
mod common;
mod erasure;
#[path = "../../replication/tests/common/etcd.rs"]
mod etcd;
mod gaps;
mod http;
#[cfg(feature = "kafka")]
mod kafka;
mod manual;
#[cfg(target_os = "linux")]
mod netns;
mod permissions;
mod rollback;
mod server;
mod storage;
mod versions;
mod work;
