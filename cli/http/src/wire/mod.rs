//! Binary formats that clients send: compressed messages, the frames of S2's sessions, and S2's
//! appends in protobuf. Each parser turns bytes into a value or an error of its own.
//!
//! The fuzz targets compile this folder as a module of their crate (fuzz/src/lib.rs), because the
//! program is not a library. So nothing here may import from the rest of the program.

pub(crate) mod append_input;
pub(crate) mod codec;
pub(crate) mod frame;
