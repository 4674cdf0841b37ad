//! Finds the topic that a stream is a partition of.

use cairnlog_kafka::{Topic, partition_of_stream, topic_of_stream};
use cairnlog_replication::StreamInfo;

use crate::exit::Failure;

/// A partition of a topic that has several.
pub(super) struct Partition {
    pub(super) topic: String,
    pub(super) index: i32,
}

impl Partition {
    /// `None` if the stream is no partition, or the only one. `look_up` describes a stream.
    pub(super) fn among_several(
        stream: &str,
        look_up: impl FnOnce(&str) -> Option<StreamInfo>,
    ) -> Option<Partition> {
        let (first, index) = partition_of_stream(stream);
        let topic = topic_of_stream(first)?;
        let partitions = Topic::of(&look_up(first)?).partitions;
        (partitions > index.max(1)).then_some(Partition { topic, index })
    }
}

/// The failure for a topic whose partition 0 does not exist.
pub(super) fn unknown_topic(topic: &str) -> Failure {
    Failure::no(format!(
        "there is no topic {topic}: see `cairnlog topic list`, or run `cairnlog topic create {topic}`"
    ))
}
