//! Encodes messages as bytes.
//!
//! [`frame`] has the messages between nodes, [`request`] those between clients and nodes, with
//! their frames in [`request_codec`]. No input causes a panic, or an allocation larger than itself.

pub(crate) mod claims;
pub mod frame;
pub(crate) mod prefix;
pub mod request;
pub mod request_codec;
pub mod streams;
pub(crate) mod timed;
