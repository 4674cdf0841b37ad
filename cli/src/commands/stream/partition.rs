//! Warns if a command for streams reaches only one partition of a topic.

use cairnlog_kafka::{Topic, partition_of_stream, topic_of_stream};

use crate::args::StreamCommand;
use crate::commands::streams::Streams;

/// The warning for a command on the stream `name`. Call it before the stream is deleted.
pub(super) fn warning(
    streams: &Streams<'_>,
    command: &StreamCommand,
    name: &str,
) -> Option<String> {
    let (verb, effect) = match command {
        StreamCommand::Set { .. } => ("set", "keep their settings"),
        StreamCommand::Trim { .. } => ("trim", "keep their records"),
        StreamCommand::Delete { .. } => ("delete", "keep their records"),
        _ => return None,
    };
    let (first, partition) = partition_of_stream(name);
    let topic = topic_of_stream(first)?;
    let is_one_of_several = match streams.info(first) {
        Ok(info) => Topic::of(&info).partitions > partition.max(1),
        // The topic may have lost partition 0.
        Err(_) => partition > 0,
    };
    is_one_of_several.then(|| {
        format!(
            "warning: {name:?} is only partition {partition} of the topic {topic}, whose other \
             partitions {effect}: use `cairnlog topic {verb} {topic}` for all of them"
        )
    })
}
