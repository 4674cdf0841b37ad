//! Finds the remaining partitions of a topic whose partition 0 was deleted. Partition 0 stores the
//! number of partitions, so that number has to be inferred from the other streams.
//!
//! Partition N of a topic is the stream `FIRST~N`, where `FIRST` is the stream of partition 0. Some
//! partitions are marked as such by a note, which is a named text in the options of a stream.
//!
//! Invariants
//!  REMNANTS-1. Its name alone does not make a stream a partition, because any program may use a
//!      name such as `draft~5`. Test: `a_name_alone_makes_no_partition` in tests/kafka.

use std::collections::BTreeSet;

use cairnlog_replication::{OptionsChange, StreamInfo};
use cairnlog_server::frontend::Permissions;

use super::broker::Client;
use super::names::partition_of_stream;
use super::refusal::Refusal;

/// The name of the note that marks a stream as a partition. Its text is the partition's index.
const NOTE: &str = "kafka.partition";
/// How many streams are listed at a time.
const PAGE_STREAMS: usize = 1000;

/// A stream that has the name of a partition.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    pub(super) partition: i32,
    created_ms: u64,
    is_marked: bool,
}

impl Candidate {
    pub(super) fn of(info: &StreamInfo) -> Candidate {
        let (_, partition) = partition_of_stream(&info.name);
        let is_marked = info.options.notes.get(NOTE) == Some(&partition.to_string());
        Candidate { partition, created_ms: info.created_ms, is_marked }
    }
}

/// Adds the mark to the options of a new partition above 0. Notes cost memory, so only partition 1
/// and the last partition get one.
pub(super) fn with_mark(options: OptionsChange, partition: i32, count: i32) -> OptionsChange {
    if partition == 1 || partition == count - 1 {
        return options.note(NOTE, partition.to_string());
    }
    options
}

/// Infers the number of partitions from the highest candidate that is marked, or that was created
/// in the same millisecond as the one before it. The second rule also finds the topics of versions
/// that set no marks.
pub(super) fn count_of(candidates: &[Candidate]) -> i32 {
    let created: BTreeSet<(i32, u64)> =
        candidates.iter().map(|found| (found.partition, found.created_ms)).collect();
    let partitions = candidates.iter().filter(|found| {
        found.is_marked || created.contains(&(found.partition - 1, found.created_ms))
    });
    partitions.map(|found| found.partition + 1).max().unwrap_or(1)
}

/// The streams that are named like later partitions. `first` is the stream of partition 0.
pub(super) async fn find(client: &Client, first: &str) -> Result<Vec<Candidate>, Refusal> {
    let prefix = format!("{first}~");
    let all = Permissions::all();
    let mut candidates = Vec::new();
    let mut after: Option<String> = None;
    loop {
        let summarize = |info: StreamInfo| (Candidate::of(&info), info.name);
        let streams = client.streams();
        let mut page =
            streams.list_readable(&all, &prefix, after.as_deref(), PAGE_STREAMS, summarize).await?;
        for (candidate, name) in &page {
            if partition_of_stream(name).0 == first {
                candidates.push(*candidate);
            }
        }
        if page.len() < PAGE_STREAMS {
            return Ok(candidates);
        }
        after = page.pop().map(|(_, name)| name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmarked_partitions_are_recognized_by_their_creation() {
        let unmarked =
            |(partition, created_ms)| Candidate { partition, created_ms, is_marked: false };
        assert_eq!(count_of(&[(1, 70), (2, 70), (3, 80), (5, 70)].map(unmarked)), 3);
        assert_eq!(count_of(&[(1, 70), (2, 80)].map(unmarked)), 1);
    }
}
