//! Arbitrary bytes as an append in protobuf: see [`cairnlog_fuzz::protobuf`].
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| cairnlog_fuzz::protobuf::check(bytes));
