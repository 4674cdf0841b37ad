//! Arbitrary bytes as a request of Durable Streams: see [`cairnlog_fuzz::durable`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::durable::check(bytes));
