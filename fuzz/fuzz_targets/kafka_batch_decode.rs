//! Arbitrary bytes as a Kafka producer's batch: see [`cairnlog_fuzz::kafka_batch`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::kafka_batch::check(bytes));
