//! Keeps partition 0 from being taken for its topic, whose name it has.
//!
//! The command line and HTTP address streams. There, `NAME~0` asks for partition 0, as `NAME~1`
//! asks for partition 1. The bare name of a topic with several partitions is *ambiguous*: a worker,
//! a change or a record with a key would reach one partition, although its user may mean all.
//!
//! This file only decides. Its callers look up the streams.

use cairnlog_replication::StreamInfo;
use cairnlog_server::frontend::TOPIC_NOTE;

use super::names::topic_of_stream;
use super::topics::Topic;

const FIRST_SUFFIX: &str = "~0";

/// The stream that a user has named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedStream {
    /// The name under which the log stores the stream.
    pub stream: String,
    /// Whether the user has asked for partition 0.
    is_explicit: bool,
}

/// The name of a topic with several partitions, where one stream is expected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AmbiguousName {
    /// The name for Kafka's clients.
    pub topic: String,
    stream: String,
    partitions: i32,
}

impl NamedStream {
    /// The name that asks for partition 0 of the topic that is stored in `first`.
    #[must_use]
    pub fn explicit_name(first: &str) -> String {
        format!("{first}{FIRST_SUFFIX}")
    }

    /// `NAME`, if `name` has the form `NAME~0`. Only such a name needs [`NamedStream::resolve`].
    #[must_use]
    pub fn first_in(name: &str) -> Option<&str> {
        name.strip_suffix(FIRST_SUFFIX).filter(|first| topic_of_stream(first).is_some())
    }

    /// The stream that has exactly this name.
    #[must_use]
    pub fn literal(stream: String) -> NamedStream {
        NamedStream { stream, is_explicit: false }
    }

    /// The stream that `NAME~0` stands for. `own` describes the stream with that very name, which
    /// has precedence, and `first` the stream `NAME`.
    #[must_use]
    pub fn resolve(name: &str, own: Option<&StreamInfo>, first: Option<StreamInfo>) -> NamedStream {
        match first {
            Some(first) if own.is_none() && first.options.notes.contains_key(TOPIC_NOTE) => {
                NamedStream { stream: first.name, is_explicit: true }
            }
            _ => NamedStream::literal(name.to_owned()),
        }
    }

    /// Whether the user has asked for partition 0, so that no check is needed.
    #[must_use]
    pub fn is_explicit(&self) -> bool {
        self.is_explicit
    }

    /// `None` if the name stands for just the stream that `info` describes.
    #[must_use]
    pub fn ambiguity(&self, info: &StreamInfo) -> Option<AmbiguousName> {
        let Topic { stream, partitions, .. } = Topic::of(info);
        if self.is_explicit || partitions == 1 {
            return None;
        }
        Some(AmbiguousName { topic: topic_of_stream(&stream)?, stream, partitions })
    }
}

impl AmbiguousName {
    /// What the name stands for.
    #[must_use]
    pub fn describe(&self) -> String {
        let AmbiguousName { topic, stream, partitions } = self;
        format!(
            "{stream:?} is only partition 0 of the topic {topic}, which has {partitions} partitions"
        )
    }

    /// The refusal. `for_topic` says what to do for the whole topic, such as `use --topic orders`.
    #[must_use]
    pub fn refusal(&self, for_topic: &str) -> String {
        format!(
            "{}. For the whole topic, {for_topic}. For partition 0 alone, add {FIRST_SUFFIX} to \
             the name: {}",
            self.describe(),
            NamedStream::explicit_name(&self.stream)
        )
    }
}
