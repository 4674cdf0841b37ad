//! What the two protocols for streams, `durable` and `s2`, have in common.

pub(super) mod answer;
pub(super) mod body;
pub(super) mod memory;
pub(super) mod offset;
pub(super) mod records;
pub(super) mod request;
mod waiting;

use std::ops::ControlFlow;
use std::time::Duration;

use cairnlog_replication::{NodeStreams, StreamInfo};

pub(super) use self::answer::{EVENTS, Refusal, empty, events_of, json_answer};
pub(super) use self::body::{Gathered, MESSAGES_MAX, gather};
pub(super) use self::memory::{Memory, SHORT_BYTES};
pub(super) use self::offset::Offset;
pub(super) use self::records::{Form, Limits, NUMBERED_BYTES, Piece, RecordReader, write_numbered};
pub(super) use self::request::{decode, header, pairs};
use super::access::Rights;

/// Without records, events have a comment after this time. A reader that is gone is noticed then.
const QUIET_MAX: Duration = Duration::from_secs(15);

/// A request that has stored nothing is tried this often, if others change its stream.
pub(super) const ATTEMPTS_MAX: usize = 8;

/// A request, without its body.
pub(super) struct Call<'a> {
    pub(super) streams: &'a NodeStreams,
    pub(super) rights: &'a Rights,
    pub(super) bodies: &'a Memory,
    pub(super) answers: &'a Memory,
    /// `http` or `https`.
    pub(super) scheme: &'static str,
    /// The stream, of a request about one.
    pub(super) name: String,
}

/// Marks an answer that can end after each part: the client knows how to go on.
#[derive(Clone, Copy, Debug)]
pub(in crate::http) struct CanEnd;

/// A reader that waits uses its stream again after this time, which keeps it from expiring.
pub(in crate::http) fn quiet_max(info: &StreamInfo) -> Duration {
    let idle = info.settings.expire_idle_seconds.map(|seconds| Duration::from_secs(seconds) / 2);
    idle.map_or(QUIET_MAX, |idle| idle.min(QUIET_MAX))
}

/// Whether a piece of an answer takes more records.
pub(super) fn until(is_full: bool) -> ControlFlow<()> {
    if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}
