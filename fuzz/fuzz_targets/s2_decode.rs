//! Arbitrary bytes as JSON or a query of the S2 API: see [`cairnlog_fuzz::s2`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::s2::check(bytes));
