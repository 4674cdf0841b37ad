//! Arbitrary bytes as the index of a backup: see [`cairnlog_fuzz::index`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::index::check(bytes));
