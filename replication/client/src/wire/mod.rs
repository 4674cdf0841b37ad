//! Encodes messages as bytes.
//!
//! [`frame`] encodes the messages between nodes, and `compressed` their log data. `messages` and
//! `json` declare and encode those between clients and nodes, and [`request_codec`] builds their
//! frames from borrowed records. The other modules have the fields and responses of one feature
//! each. Decoding never panics, and checks each declared length before it allocates.

pub(crate) mod claims;
pub(crate) mod compaction;
pub(crate) mod compressed;
pub(crate) mod envelopes;
pub(crate) mod erasure;
pub mod frame;
pub(crate) mod fuzzing;
pub(crate) mod gaps;
pub(crate) mod history;
pub(crate) mod json;
pub(crate) mod listing;
pub(crate) mod login;
pub(crate) mod messages;
pub(crate) mod prefix;
pub mod request;
pub mod request_codec;
pub mod streams;
pub(crate) mod timed;
pub(crate) mod usage;
