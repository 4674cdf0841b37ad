//! Items that this crate exports only for the other crates of Cairnlog: the command line, the
//! fuzzers and the benchmarks.
//!
//! **Nothing here is covered by semantic versioning.** These items follow the needs of those
//! crates, and a program should not depend on them.
//!
//! Besides the items below, those crates and the tests use four modules that are hidden from the
//! documentation. `cargo doc --document-private-items` shows them.
//!
//! | module | contents |
//! | --- | --- |
//! | `protocol` | a node as a state machine, without I/O, clock or randomness |
//! | `wire` | the messages between nodes and clients, and their bytes |
//! | `transport` | QUIC connections that carry these messages |
//! | `producers` | the table that detects duplicate appends |

#[doc(inline)]
pub use crate::backup::fuzzing::decode_unchecked_manifest;
#[doc(inline)]
pub use crate::dates_ahead::{DatesAhead, DoubtfulTime, NotedDates};
#[doc(inline)]
pub use crate::node::{disk_id, rejoin_advice};
#[doc(inline)]
pub use crate::server::predecessor::retry_while_in_use;
#[doc(inline)]
pub use crate::status::kafka_groups::KafkaGroups;
#[doc(inline)]
pub use crate::status::settings::{OtherValue, SettingDifference, SharedSettings};
#[doc(inline)]
pub use crate::storage_error::StorageError;
#[doc(inline)]
pub use crate::text_file::{decode_stream, decode_text, decode_utf8, describe_lookalike};
#[doc(inline)]
pub use crate::transport::Limits;
#[doc(hidden)]
pub use crate::transport::bare_endpoint;
#[doc(inline)]
pub use crate::wire::compaction::{CompactionStart, CompactionState, NodeCompaction};
#[doc(inline)]
pub use crate::wire::compressed::decompress_log_data;
#[doc(inline)]
pub use crate::wire::frame::{FRAME_BYTES_MAX, MEMBERS_MAX};
#[doc(inline)]
pub use crate::wire::fuzzing::{
    normalize_json_request, reencode_login, reencode_request, reencode_response,
};
#[doc(inline)]
pub use crate::wire::request::RECORDS_MAX;
#[doc(inline)]
pub use crate::wire::usage::{DiskUsage, ReplicaUsage};
