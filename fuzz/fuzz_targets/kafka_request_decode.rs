//! Arbitrary bytes as a Kafka request: see [`cairnlog_fuzz::kafka_request`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::kafka_request::check(bytes));
