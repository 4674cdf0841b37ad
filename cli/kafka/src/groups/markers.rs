//! Finds the commits after which only the markers of erasures follow.
//!
//! kafkajs commits the offset after the last record that its application got. Its group would have
//! a lag until the next record.

use std::collections::BTreeSet;

use cairnlog_replication::{Command, StreamInfo};
use cairnlog_server::frontend::{MergeStep, MergedVisitor, RecordView};

use crate::broker::Client;

/// A commit with a greater lag is not examined, so that a replay reads nothing twice.
pub(super) const LAG_MAX: u64 = 1000;

/// Moves each offset past the markers that follow it.
struct Skipper {
    offsets: Vec<u64>,
}

impl MergedVisitor for Skipper {
    fn visit(&mut self, index: usize, record: RecordView<'_>) -> MergeStep {
        if !matches!(record.envelope.command(), Some(Command::Trim(0))) {
            return MergeStep::EndStream;
        }
        self.offsets[index] = record.sequence + 1;
        MergeStep::Continue
    }
}

/// The streams and offsets from which only markers are left. A failed read finds none.
pub(super) async fn finished<'a>(
    client: &Client,
    commits: &[(&'a StreamInfo, u64)],
) -> BTreeSet<(&'a str, u64)> {
    let offsets = commits.iter().map(|(_, offset)| *offset).collect();
    let read = client.streams().read_many(commits, Skipper { offsets });
    let mut finished = BTreeSet::new();
    if let Ok((skipper, _)) = Box::pin(read).await {
        for (&(info, offset), skipped) in commits.iter().zip(skipper.offsets) {
            if skipped == info.sequences.end {
                finished.insert((info.name.as_str(), offset));
            }
        }
    }
    finished
}
