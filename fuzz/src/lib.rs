//! The checks of the fuzz targets. The targets themselves are one line each.
//!
//! Each module lists the properties that it checks. `cargo test -p cairnlog-fuzz` runs the inputs
//! in `corpus` without libFuzzer, with any compiler.

pub mod batch;
pub mod envelope;
pub mod frame;
pub mod image;
pub mod kafka_batch;
pub mod kafka_request;
pub mod operations;
pub mod producers;
pub mod protobuf;
pub mod protocol;
pub mod request;
pub mod root;
pub mod session;
pub mod states;
pub mod streams;

mod forge;
mod model;
// The program is not a library, so its parsers are compiled here from their source.
#[allow(dead_code, reason = "no target encodes a response")]
#[path = "../../cli/kafka/src/wire/mod.rs"]
mod kafka_wire;
#[path = "../../cli/http/src/wire/mod.rs"]
mod wire;
