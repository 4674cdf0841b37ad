//! Keeps an HTTP request from affecting only partition 0 of a Kafka topic by mistake. That
//! partition's stream has the name of the topic. So if there are further partitions, some requests
//! are refused unless they name it as `NAME~0`. [`NamedStream`] has the rule.
//!
//! Call a check only after the client's permission is checked: a refusal describes the topic.

use cairnlog_kafka::NamedStream;
use cairnlog_replication::{ClientError, Command, Envelope, StreamAppend, StreamInfo};
use cairnlog_server::frontend::{NodeStreams, Operation, StreamUse};

use super::{Context, HttpError};

/// A client that may do none of these to a stream must not learn that the stream is a topic.
const STREAM_OPERATIONS: [Operation; 8] = [
    Operation::Append,
    Operation::Read,
    Operation::CheckTail,
    Operation::Trim,
    Operation::Fence,
    Operation::GetStreamConfig,
    Operation::ReconfigureStream,
    Operation::DeleteStream,
];

/// The kinds of requests that are refused if they name a topic with several partitions.
#[derive(Clone, Copy)]
pub(crate) enum Action {
    /// Appends a record with a key.
    AppendKey,
    Claim,
    /// Closes or fences the stream.
    Close,
    Commit,
    Configure,
    Delete,
    Trim,
}

impl Action {
    /// The action of the first record in `append` that has a key or is a command (trim or fence).
    /// `None` if there is no such record.
    pub(crate) fn of_records(append: &StreamAppend<'_>) -> Option<Action> {
        if !append.has_envelopes() {
            return None;
        }
        (0..append.record_bytes().len()).find_map(|index| {
            let envelope = Envelope::of_valid(append.envelope_bytes(index));
            match envelope.command() {
                Some(Command::Trim(_)) => Some(Action::Trim),
                Some(_) => Some(Action::Close),
                None => envelope.key().map(|_| Action::AppendKey),
            }
        })
    }

    /// How to do this to a whole topic.
    fn advice(self, topic: &str) -> String {
        match self {
            Action::AppendKey => format!(
                "where the key selects the partition, use `cairnlog append --topic {topic}` or a \
                 Kafka client"
            ),
            Action::Claim => {
                format!("claim from each partition, or use `cairnlog work --topic {topic}`")
            }
            Action::Close => "send the request to each partition".to_owned(),
            Action::Commit => format!("use `cairnlog group seek` with --topic {topic}"),
            Action::Configure => format!("use `cairnlog topic set {topic}`"),
            Action::Delete => format!("use `cairnlog topic delete {topic}`"),
            Action::Trim => format!("use `cairnlog topic trim {topic}`"),
        }
    }
}

/// Finds the stream that `name` refers to: `NAME~0` can mean partition 0 of a topic, which is
/// stored as `NAME`. Only a name with that ending costs lookups.
pub(crate) async fn resolve(context: &Context<'_>, name: String) -> Result<NamedStream, HttpError> {
    let Some(first) = NamedStream::first_in(&name) else { return Ok(NamedStream::literal(name)) };
    let is_allowed = |operation| context.permissions.check_operation(operation, first).is_ok();
    if !STREAM_OPERATIONS.into_iter().any(is_allowed) {
        return Ok(NamedStream::literal(name));
    }
    // Boxed, so that the future of an append stays small.
    let own = Box::pin(describe(context.streams, &name)).await?;
    let first = Box::pin(describe(context.streams, first)).await?;
    Ok(NamedStream::resolve(&name, own.as_ref(), first))
}

/// Refuses the `action` if `name` is a topic with several partitions. It is cheap enough for
/// frequent requests: it looks up the stream only if this node's replica cannot rule that out.
pub(crate) async fn check(
    streams: &NodeStreams,
    name: &NamedStream,
    action: Action,
) -> Result<(), HttpError> {
    if name.is_explicit() || !streams.may_have_partitions(&name.stream) {
        return Ok(());
    }
    Box::pin(check_with_leader(streams, name, action)).await
}

/// Like [`check`], for the keys and commands among the records of `append`.
pub(crate) async fn check_records(
    streams: &NodeStreams,
    name: &NamedStream,
    append: &StreamAppend<'_>,
) -> Result<(), HttpError> {
    match Action::of_records(append) {
        Some(action) => check(streams, name, action).await,
        None => Ok(()),
    }
}

/// Like [`check`], but also right on a follower that lags.
pub(crate) async fn check_with_leader(
    streams: &NodeStreams,
    name: &NamedStream,
    action: Action,
) -> Result<(), HttpError> {
    match describe(streams, &name.stream).await? {
        Some(info) => check_described(name, &info, action),
        None => Ok(()),
    }
}

/// Like [`check`], for a stream that the caller has looked up.
pub(crate) fn check_described(
    name: &NamedStream,
    info: &StreamInfo,
    action: Action,
) -> Result<(), HttpError> {
    match name.ambiguity(info) {
        Some(found) => Err(HttpError::invalid(found.refusal(&action.advice(&found.topic)))),
        None => Ok(()),
    }
}

/// Looks up a stream. A missing stream is `None` and no error, because the handler reports it.
async fn describe(streams: &NodeStreams, stream: &str) -> Result<Option<StreamInfo>, HttpError> {
    match streams.look(stream, StreamUse::Look).await {
        Ok(info) => Ok(Some(info)),
        Err(ClientError::Stream(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
