//! Arbitrary bytes as a backup manifest: see [`cairnlog_fuzz::manifest`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::manifest::check(bytes));
