//! The names of the streams in which topics are stored.
//!
//! Each `.` of a topic is a `/` of its stream. Partition 0 is that stream itself, and partition N
//! has the suffix `~N`, which no topic can have.

use std::fmt::Write;

use super::refusal::Refusal;
use super::wire::ErrorCode;

/// The most partitions of a topic.
pub const PARTITIONS_MAX: i32 = 1000;
const SUFFIX_BYTES_MAX: usize = "~999".len();
const TOPIC_BYTES_MAX: usize = 249;
/// Topics that hold the state of Kafka's own brokers.
const INTERNAL_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];
const RESERVED_TOPIC_PREFIX: &str = "__cairnlog.";

/// The stream of partition 0.
pub(super) fn stream_of_topic(topic: &str) -> Result<String, Refusal> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_valid = (1..=TOPIC_BYTES_MAX).contains(&topic.len())
        && topic.bytes().all(is_allowed)
        && topic != "."
        && topic != "..";
    if !is_valid {
        let text = format!(
            "the name of a topic must have 1 to {TOPIC_BYTES_MAX} of the characters A-Z, a-z, \
             0-9, `.`, `_` and `-`"
        );
        return Err(Refusal::new(ErrorCode::INVALID_TOPIC_EXCEPTION, text));
    }
    if INTERNAL_TOPICS.contains(&topic) || topic.starts_with(RESERVED_TOPIC_PREFIX) {
        let text = format!("the name {topic:?} is reserved");
        return Err(Refusal::new(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, text));
    }
    Ok(topic.replace('.', "/"))
}

/// The stream of partition 0, or the reason why no topic can have this name.
pub fn topic_stream(topic: &str) -> Result<String, String> {
    stream_of_topic(topic).map_err(|refusal| match topic_of_stream(partition_of_stream(topic).0) {
        Some(name) => format!("{topic:?} is the name of a stream: its topic is {name}"),
        None => refusal.text,
    })
}

/// The reverse of [`stream_of_partition`]. It judges only by the name.
pub fn partition_of_stream(stream: &str) -> (&str, i32) {
    if let Some((first, suffix)) = stream.rsplit_once('~')
        && let Ok(partition) = suffix.parse::<i32>()
        && (1..PARTITIONS_MAX).contains(&partition)
        && !suffix.starts_with(['0', '+'])
    {
        return (first, partition);
    }
    (stream, 0)
}

/// The stream of a partition. `first` is the stream of partition 0.
pub fn stream_of_partition(first: &str, partition: i32) -> String {
    let mut stream = String::with_capacity(first.len() + SUFFIX_BYTES_MAX);
    stream.push_str(first);
    if partition != 0 {
        write!(stream, "~{partition}").expect("a string takes any text");
    }
    stream
}

/// The stream of a partition that a client has named.
pub(super) fn stream_of(topic: &str, partition: i32) -> Result<String, Refusal> {
    let first = stream_of_topic(topic)?;
    check_partition(topic, partition)?;
    Ok(stream_of_partition(&first, partition))
}

pub(super) fn check_partition(topic: &str, partition: i32) -> Result<(), Refusal> {
    if !(0..PARTITIONS_MAX).contains(&partition) {
        let text = format!("the topic {topic:?} has no partition {partition}");
        return Err(Refusal::new(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, text));
    }
    Ok(())
}

/// The topic whose partition 0 is this stream. `None` if no topic can have that name.
pub fn topic_of_stream(stream: &str) -> Option<String> {
    let topic = stream.replace('/', ".");
    (stream_of_topic(&topic).ok()? == stream).then_some(topic)
}

/// An offset, a time or a size on the wire.
pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_and_streams_correspond() {
        assert_eq!(stream_of("orders.eu", 0).unwrap(), "orders/eu");
        assert_eq!(stream_of("__debezium-heartbeat.a", 7).unwrap(), "__debezium-heartbeat/a~7");
        assert_eq!(topic_of_stream("orders/eu").unwrap(), "orders.eu");
        for stream in ["orders.eu", "orders~1", "é", "__cairnlog/tokens/a", "/"] {
            assert_eq!(topic_of_stream(stream), None, "{stream}");
        }
        for topic in ["", "..", "a/b", "a~1", "__consumer_offsets", &"a".repeat(250)] {
            stream_of_topic(topic).unwrap_err();
        }
        assert_eq!(partition_of_stream("a/b~12"), ("a/b", 12));
        for stream in ["a", "a~", "a~0", "a~01", "a~+1", "a~1000", "a~1/b"] {
            assert_eq!(partition_of_stream(stream), (stream, 0));
        }
        stream_of("a", -1).unwrap_err();
        stream_of("a", PARTITIONS_MAX).unwrap_err();
    }
}
