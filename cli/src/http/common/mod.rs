//! What the protocols for streams have in common: the context of a request, its headers and body,
//! responses and refusals.

pub(super) mod body;
mod compression;
mod refusal;
pub(super) mod request;
pub(super) mod response;

use std::time::Duration;

use axum::body::Body;
use axum::http::Response;
use cairnlog_replication::StreamInfo;
use cairnlog_replication::frontend::{
    Caller, ChunkReader, Encoder, NodeStreams, Permissions, Resources,
};

pub(super) use self::refusal::Refusal;

/// How often a request that has stored nothing is attempted while other requests change its stream.
pub(super) const ATTEMPTS_MAX: usize = 8;
/// The longest time for which a waiting reader does not renew its stream.
const RENEWAL_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// The result of a request handler. Each protocol turns the refusal into a response in its format.
pub(super) type Reply = Result<Response<Body>, Refusal>;

/// What a handler needs besides its request.
pub(super) struct Context<'a> {
    pub(super) streams: &'a NodeStreams,
    pub(super) resources: &'a Resources,
    pub(super) permissions: &'a Permissions,
    pub(super) caller: Caller,
}

impl Context<'_> {
    /// A reader of the stream that `info` describes, from the record with the number `from` on.
    pub(super) fn reader<E: Encoder>(
        &self,
        info: &StreamInfo,
        from: u64,
        encoder: E,
    ) -> ChunkReader<E> {
        ChunkReader::new(self.streams, self.resources, info, from, encoder)
    }
}

/// How often a waiting reader uses its stream again, so that the stream does not expire as idle.
/// Event streams send a sign of life at the same time, which reveals a client that has gone.
pub(super) fn renewal_interval(info: &StreamInfo) -> Duration {
    match info.settings.expire_idle_seconds {
        Some(idle_seconds) => (Duration::from_secs(idle_seconds) / 2).min(RENEWAL_INTERVAL_MAX),
        None => RENEWAL_INTERVAL_MAX,
    }
}
