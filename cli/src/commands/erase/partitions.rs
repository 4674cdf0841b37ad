//! Finds the other partitions of a Kafka topic. Each is a stream of its own, which an erasure
//! deletes only if it is named.

use cairnlog_kafka::{Topic, partition_of_stream, stream_of_partition};
use cairnlog_replication::{ClientError, StreamError, StreamInfo};

use crate::args::EraseArgs;
use crate::commands::streams::PAGE_STREAMS;

/// A topic of which some partitions outlive the erasure.
pub(super) struct Partitions {
    /// The stream of partition 0.
    pub(super) first: String,
    pub(super) count: i32,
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
            let (first, partition) = partition_of_stream(stream);
            match if_existing(describe(first))? {
                Some(info) => (first, Topic::of(&info).partitions),
                None if partition > 0 => (first, count_by_names(first, list)?),
                None => return Ok(None),
            }
        }
        (None, Some((first, count))) => (first.as_str(), i32::from(*count)),
        (None, None) => return Ok(None),
    };
    let names: Vec<String> = (0..count).map(|index| stream_of_partition(first, index)).collect();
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
) -> Result<i32, ClientError> {
    let prefix = format!("{first}~");
    let mut highest = 0;
    let mut after: Option<String> = None;
    loop {
        let page = list(&prefix, after.as_deref(), PAGE_STREAMS)?;
        let Some(last) = page.last() else { return Ok(highest + 1) };
        after = Some(last.name.clone());
        for (stream, partition) in page.iter().map(|info| partition_of_stream(&info.name)) {
            if stream == first {
                highest = partition.max(highest);
            }
        }
    }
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
