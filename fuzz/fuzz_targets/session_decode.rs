//! Arbitrary bytes as the frames of an append session: see [`cairnlog_fuzz::session`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::session::check(bytes));
