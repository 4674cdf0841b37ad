//! Binary formats that clients send: compressed messages, the frames of S2's sessions, and S2's
//! appends in protobuf. Each parser turns bytes into a value or an error of its own.

pub mod append_input;
pub mod codec;
pub mod frame;
