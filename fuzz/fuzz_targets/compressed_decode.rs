//! Arbitrary bytes as compressed log data from another node: see [`cairnlog_fuzz::compressed`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::compressed::check(bytes));
