//! The names of streams that servers reserve for their own state.

/// Servers keep their own state in streams whose names begin with this prefix. Programs cannot
/// create such streams, and a list leaves them out unless its prefix begins with this
/// one.
pub const RESERVED_PREFIX: &str = "__cairnlog/";

/// The folders in which servers keep their state. Other names below [`RESERVED_PREFIX`] may belong
/// to streams of users, from before the prefix was reserved.
const SERVER_FOLDERS: [&str; 7] =
    ["access/", "basins/", "kafka-groups/", "producers/", "quotas/", "tokens/", "transactions/"];

/// The note in which a stream with the state of a server keeps that state.
pub const TEXT_NOTE: &str = "text";

/// Each stored token has a stream without records, whose name begins with this prefix.
pub const STORED_TOKENS_PREFIX: &str = "__cairnlog/access/";

/// The note of a stored token's stream that has the LSN of the last loss since its creation.
pub const LOSS_NOTE: &str = "loss";

/// Each transactional id has a stream without records, whose name begins with this prefix.
pub(super) const TRANSACTIONS_PREFIX: &str = "__cairnlog/transactions/";

/// A stream without records. Its creation or last renewal fences the transactional ids before it.
pub(super) const FENCE_STREAM: &str = "__cairnlog/producers/fence";

pub(super) fn stream_of_transactional_id(id: &str) -> String {
    [TRANSACTIONS_PREFIX, id].concat()
}

pub(super) fn transactional_id_of(stream: &str) -> &str {
    stream.strip_prefix(TRANSACTIONS_PREFIX).unwrap_or(stream)
}

/// Whether this is the name of a stream with the state of a server, which users cannot reach.
#[must_use]
pub fn is_server_stream(name: &str) -> bool {
    name.strip_prefix(RESERVED_PREFIX)
        .is_some_and(|below| SERVER_FOLDERS.iter().any(|folder| below.starts_with(folder)))
}
