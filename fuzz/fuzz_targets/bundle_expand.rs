//! Arbitrary bytes as a bundle: see [`cairnlog_fuzz::bundle`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::bundle::check(bytes));
