//! Finds the other partitions of a Kafka topic. Each is a stream of its own, which an erasure
//! deletes only if it is named.
//!
//! Partition 0 stores the number of partitions. Partition N has the same name with the suffix `~N`.

use cairnlog_replication::frontend::TOPIC_NOTE;
use cairnlog_replication::{ClientError, StreamError, StreamInfo};

use crate::args::EraseArgs;

/// The maximum number of partitions of a topic.
const PARTITIONS_MAX: u16 = 1000;
/// The number of streams that are listed at a time.
const PAGE_STREAMS: usize = 1000;

/// A topic of which some partitions outlive the erasure.
pub(super) struct Partitions {
    /// The stream of partition 0.
    pub(super) first: String,
    pub(super) count: u16,
    /// The streams that exist, besides the named one.
    pub(super) remaining: Vec<String>,
}

/// Looks for the partitions of the named stream's topic, or for those of `--check-partitions`. Call
/// it before the stream is deleted. `None` if none remains.
pub(super) fn find(
    args: &EraseArgs,
    describe: impl Fn(&str) -> Result<StreamInfo, ClientError>,
    list: impl Fn(&str, Option<&str>, usize) -> Result<Vec<StreamInfo>, ClientError>,
) -> Result<Option<Partitions>, ClientError> {
    let (first, count) = match (&args.stream, &args.check_partitions) {
        (Some(stream), _) => {
            let first = stream.rsplit_once('~').map_or(stream.as_str(), |(first, _)| first);
            let count = match if_existing(describe(first))? {
                Some(info) => info.options.notes.get(TOPIC_NOTE).and_then(|text| text.parse().ok()),
                None if partition_number(first, stream).is_some() => {
                    Some(count_by_names(first, list)?)
                }
                None => return Ok(None),
            };
            (first, count.unwrap_or(1))
        }
        (None, Some((first, count))) => (first.as_str(), *count),
        (None, None) => return Ok(None),
    };
    let mut names = vec![first.to_owned()];
    names.extend((1..count).map(|partition| format!("{first}~{partition}")));
    if args.stream.as_ref().is_some_and(|stream| !names.contains(stream)) {
        return Ok(None);
    }

    let mut remaining = Vec::new();
    for name in names {
        if args.stream.as_ref() != Some(&name) && if_existing(describe(&name))?.is_some() {
            remaining.push(name);
        }
    }
    Ok((!remaining.is_empty()).then(|| Partitions { first: first.to_owned(), count, remaining }))
}

/// The number of partitions of a topic whose partition 0 is gone, judged by the names of streams.
fn count_by_names(
    first: &str,
    list: impl Fn(&str, Option<&str>, usize) -> Result<Vec<StreamInfo>, ClientError>,
) -> Result<u16, ClientError> {
    let prefix = format!("{first}~");
    let mut highest = 0;
    let mut after: Option<String> = None;
    loop {
        let page = list(&prefix, after.as_deref(), PAGE_STREAMS)?;
        let Some(last) = page.last() else { return Ok(highest + 1) };
        after = Some(last.name.clone());
        let numbers = page.iter().filter_map(|info| partition_number(first, &info.name));
        highest = numbers.fold(highest, u16::max);
    }
}

fn partition_number(first: &str, stream: &str) -> Option<u16> {
    let suffix = stream.strip_prefix(first)?.strip_prefix('~')?;
    suffix.parse().ok().filter(|number| *number < PARTITIONS_MAX)
}

fn if_existing(found: Result<StreamInfo, ClientError>) -> Result<Option<StreamInfo>, ClientError> {
    use StreamError::{Deleted, Expired, LeftToBranches, Name, Unknown};
    match found {
        Err(ClientError::Stream(
            Unknown(_) | Deleted(_) | Expired(_) | LeftToBranches(_) | Name(_),
        )) => Ok(None),
        found => found.map(Some),
    }
}
