//! Tests on failing disks: see `fuse`.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod common;
mod fuse;
