//! Calls of a `StreamLog` or a `StateLog`, with crashes: see [`cairnlog_fuzz::states`].
#![no_main]

use cairnlog_fuzz::states::{Case, check};

libfuzzer_sys::fuzz_target!(|case: Case| check(&case));
