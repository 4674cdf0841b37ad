//! Runs the `cairnlog` command as users do. All tests are one program: most of them wait for disks,
//! networks and leaders, and so they wait side by side.
//! `cargo test -p cairnlog --test all failover::` runs those of one file.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod backup;
mod bench;
mod buffer;
mod by_time;
mod cli;
mod cluster;
mod common;
mod connecting;
mod contract;
mod damage;
mod demo;
mod each_file;
mod erasure;
#[path = "../../replication/tests/common/etcd.rs"]
mod etcd;
mod failover;
mod filesystems;
mod gaps;
mod health;
mod http;
mod install;
#[cfg(feature = "kafka")]
mod kafka;
mod kill;
mod lineage;
#[path = "common/load.rs"]
mod load;
mod manual;
mod memory;
#[path = "common/moto.rs"]
mod moto;
#[path = "common/mounted.rs"]
mod mounted;
#[cfg(target_os = "linux")]
mod netns;
mod predecessor;
mod reading_elsewhere;
#[path = "common/replicas.rs"]
mod replicas;
mod rollback;
mod s2;
mod server;
mod streams;
mod terminal;
mod versions;
mod whole_records;
mod work;
mod written_files;
