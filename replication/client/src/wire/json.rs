//! The requests that are JSON in their frames. A node that lacks such a request responds with a
//! failure, whereas a frame of an unknown kind makes it close the connection.
//!
//! Invariants
//!  JSON-REQUEST-1. Unsupported JSON is refused in the words of serde, because clients read from
//!      these words what a node lacks. Test: `unsupported_json_keeps_its_refusal`.

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::{KeySearch, StreamUse};
use cairnlog_protocol::layout::{Decoder, Layout, Malformed, Sink, Text};
use serde::{Deserialize, Serialize};

use super::claims::{PassClaims, RenewClaim, TakeClaim};
use super::erasure::Copies;
use super::gaps::ReadWithHoles;
use super::history::ResumeOffset;
use super::largest::UsageQuery;
use super::prefix::Scan;
use super::request::{Failure, JSON_BYTES_MAX, Outcome, Reason};
use super::streams::{LogLimits, NewLogs};
use super::version::{is_retired_json, old_client_refusal};

/// Precedes the parse error in the refusal of unsupported JSON.
pub(crate) const UNSUPPORTED_PREFIX: &str = "this version does not know the request: ";

/// A request about streams, claims, logs or erasures. All but `TakeClaim` and `Administer` are
/// idempotent. A type after a colon is that of the response. Dead records are those that were
/// deleted, expired, trimmed, or removed by key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the description of a variant explains its fields")]
pub enum JsonRequest {
    /// Describe a stream: a `StreamInfo`.
    Info {
        /// Its name.
        stream: String,
    },
    /// Describe a stream, and record that it was accessed: a `StreamInfo`.
    Look {
        /// Its name.
        stream: String,
        /// The kind of access to record.
        kind: StreamUse,
    },
    /// How far the leader has committed: a `Committed` that covers everything acknowledged at
    /// `quorum` so far.
    CommitLsn {
        /// The streams that clients of the asking follower have used, and how, so that the leader
        /// does not expire them as idle.
        uses: Vec<(String, StreamUse)>,
    },
    /// Send a `Committed` at once, and another one whenever the leader has committed more.
    WatchCommits,
    /// The consumers of the whole log: `ConsumerInfo`s.
    LogConsumers,
    /// Whether expiry of streams and their records is in effect for this log: a `bool`.
    Expires,
    /// To the leader: ends the pause of the log's age limit on all nodes. The response is whether
    /// the log has streams, whose expiry needs an operation too.
    ResumeAgeLimit,
    /// The server's logs: a pair of a `LogList`, and whether the responding node knows that this
    /// list is the newest one.
    Logs,
    /// Create logs for a prefix of streams: a `LogChange`.
    AddLogs(NewLogs),
    /// Change the limits of a log: a `LogChange`.
    SetLog(LogLimits),
    /// The claims of the stream with this name, each with the milliseconds until it expires.
    OpenClaims(String),

    /// Claim records for a worker: a `HeldClaim`, or `null` if there is no work for `wait_ms`.
    TakeClaim(TakeClaim),
    /// Renew a claim. The response is whether the worker still holds it.
    RenewClaim(RenewClaim),
    /// A new leader fetches the claims of a former leader: a `ClaimsPage`. A request for the empty
    /// page at the end confirms that all claims have arrived.
    PassClaims(PassClaims),
    /// Locate the records of all streams under a prefix: a `Scanned` of `Located` records.
    ScanPrefix(Scan),

    /// The sequence number of the first record with at least this stream time. `id` is the id that
    /// the stream must have.
    SequenceAtTimestamp { stream: String, id: Lsn, timestamp: u64 },
    /// List up to `max` streams by name, after `after`: a `StreamPage`, which fits into a frame.
    ListPage { prefix: String, after: Option<String>, max: usize },

    /// To the leader: erases what has been dead for this long. The response is the `end_lsn`, or
    /// null if the log has no record of that age.
    StartErasure { dead_for_ms: u64 },
    /// To the leader, which asks the other nodes. The response is a `LogErasure`.
    LogErasure { end_lsn: Lsn, copies: Copies },
    /// To any node. It refuses the request if `node_id` is that of another node. The response is a
    /// `NodeErasure`.
    NodeErasure { node_id: Option<u64>, end_lsn: Lsn, copies: Copies },
    /// To the leader. The response is a list of the branches that keep this deleted stream, or
    /// any deleted stream.
    BranchesKeeping { stream: Option<String> },

    /// To any node, on a connection for log 1: measures one of its logs, or all. The response is a
    /// `DiskUsage`.
    DiskUsage { query: UsageQuery, log: Option<u32> },

    /// To the leader: turns compaction on, once the backup has reached `backup_lsn`, or by default
    /// the newest segment. The response is a `CompactionStart`.
    StartCompaction { backup_lsn: Option<Lsn> },
    /// To the leader, which asks all nodes. The response is a list of `NodeCompaction`.
    LogCompaction { end_lsn: Lsn },
    /// To this node: frees what was dead at `end_lsn` now, with `skips_backup` also if the backup
    /// lacks it. The response is a `NodeCompaction`.
    NodeCompaction {
        node_id: u64,
        end_lsn: Lsn,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        skips_backup: bool,
    },

    /// To the leader: checks whether the log can be tiered, and with `confirm` tiers it. The
    /// response is a `TierOutcome`.
    TierLog { confirm: bool },
    /// To this node, which first tries to read the backup's manifest up to `backup_lsn`. The
    /// response is a `NodeTiering`.
    NodeTiering { node_id: u64, backup_lsn: Lsn },

    /// To the handler that the node's program has registered, which defines `body` and the
    /// response. With `needs_leader`, a follower redirects the client.
    Administer { body: String, needs_leader: bool },

    /// To the leader: one step in finding or removing the records of a
    /// key. The response is the next `KeySearch`.
    SearchKey { search: Box<KeySearch>, key: Vec<u8> },

    /// Read records of a stream.
    ReadWithHoles(ReadWithHoles),

    /// The `History` of the log on this node. With `needs_leader`, a follower redirects the client.
    History { needs_leader: bool },
    /// To the leader: the offset at which the reader of a stream resumes in this history.
    ResumeOffset(ResumeOffset),
    /// The `EpochList` of the log on this node. With `needs_leader`, a follower redirects the
    /// client.
    Epochs { needs_leader: bool },

    /// Like `ListPage`, to a standby that has lost its leader. The response is a `StandbyPage`.
    ListAtStandby { prefix: String, after: Option<String>, max: usize },
}

/// The JSON text of a frame, and the request that it contains. Any text is a valid body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonBody {
    text: String,
    /// Boxed, so that an append does not have the size of the largest JSON request.
    request: Box<Result<JsonRequest, Failure>>,
}

impl JsonBody {
    pub(crate) fn new(request: JsonRequest) -> JsonBody {
        let text = serde_json::to_string(&request).expect("plain data serializes");
        JsonBody { text, request: Box::new(Ok(request)) }
    }

    /// Parses the text of a frame.
    pub fn parse(text: String) -> JsonBody {
        let request = serde_json::from_str(&text).map_err(|error| refusal_of(&text, &error));
        JsonBody { text, request: Box::new(request) }
    }

    /// The request, or the response to it if this version does not support it.
    pub fn into_request(self) -> Result<JsonRequest, Failure> {
        *self.request
    }

    /// The request, if this version supports it.
    pub fn request(&self) -> Option<&JsonRequest> {
        (*self.request).as_ref().ok()
    }

    /// The JSON as it is in the frame.
    pub fn text(&self) -> &str {
        &self.text
    }
}

/// The response to JSON that does not parse as a request of this version (JSON-REQUEST-1).
fn refusal_of(text: &str, error: &serde_json::Error) -> Failure {
    if is_retired_json(text) {
        return old_client_refusal();
    }
    let text = format!("{UNSUPPORTED_PREFIX}{error}");
    Failure { outcome: Outcome::Final, reason: Reason::Invalid, text }
}

impl Layout for JsonBody {
    const BYTES_MIN: usize = Text::<JSON_BYTES_MAX>::BYTES_MIN;

    fn put(body: &JsonBody, out: &mut impl Sink) {
        Text::<JSON_BYTES_MAX>::put(&body.text, out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<JsonBody, Malformed> {
        Text::<JSON_BYTES_MAX>::take(from).map(JsonBody::parse)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden_tests::assert_kept;

    #[test]
    fn key_search_bytes_stay() {
        let search = Box::new(KeySearch::new("a"));
        let request = JsonRequest::SearchKey { search, key: b"42".to_vec() };
        let bytes = JsonBody::new(request.clone()).text().as_bytes().to_vec();
        assert_kept("key_search", [(request, bytes)]);
    }

    #[test]
    fn administration_bytes_stay() {
        let request = JsonRequest::Administer { body: "{}".to_owned(), needs_leader: true };
        let bytes = JsonBody::new(request.clone()).text().as_bytes().to_vec();
        assert_kept("administration", [(request, bytes)]);
    }
}
