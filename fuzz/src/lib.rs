//! The checks of the fuzz targets. The targets themselves are one line each.
//!
//! Each module lists the properties that it checks. `cargo test -p cairnlog-fuzz` runs the inputs
//! in `corpus` without libFuzzer, with any compiler.

pub mod batch;
pub mod bundle;
pub mod compressed;
pub mod durable;
pub mod envelope;
pub mod frame;
pub mod group_snapshot;
pub mod groups;
pub mod image;
pub mod index;
pub mod kafka_batch;
pub mod kafka_request;
pub mod manifest;
pub mod operations;
pub mod producers;
pub mod protobuf;
pub mod protocol;
pub mod request;
pub mod root;
pub mod s2;
pub mod session;
pub mod states;
pub mod streams;

#[cfg(test)]
mod corpus;
mod forge;
mod model;
