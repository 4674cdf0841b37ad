//! The stored state of one of Kafka's groups: see [`cairnlog_fuzz::group_snapshot`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::group_snapshot::check(bytes));
