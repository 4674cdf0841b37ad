//! Arbitrary bytes as the envelope and the body of a record: see [`cairnlog_fuzz::envelope`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::envelope::check(bytes));
