//! Requests to the coordinator of Kafka's groups: see [`cairnlog_fuzz::groups`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::groups::check(bytes));
