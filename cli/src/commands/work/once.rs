//! Decides how `--once` ends. A leader that grants no claim may still have records: those that
//! another worker holds, those that wait for a retry, and those of a claim whose response was lost.
//! The exit code is 0 only if the consumer has committed all of them.
//!
//! Bounds: one entry for each stream that has records left when the first claim comes back empty,
//! and one for each stream in which the last run has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnlog_replication::{Claim, Client, ClientError, StreamInfo, StreamReadOptions};
use tokio::time::Instant;

use super::processing::{CLAIM_SECONDS, Processed};
use super::source::Source;
use crate::commands::partitions::describe_on_servers;
use crate::commands::streams::PAGE_STREAMS;
use crate::exit::Failure;
use crate::output::print_message;

/// How long the worker waits for other workers. The claim of a dead one expires within this time.
const WAIT_MAX: Duration = Duration::from_secs(CLAIM_SECONDS + 2);
/// A shorter wait is not reported.
const SILENT_WAIT_MAX: Duration = Duration::from_secs(2);

/// Records of a stream that the consumer has not committed.
struct Backlog {
    stream: String,
    /// Later records do not count, so that a steady producer cannot keep the worker from ending.
    end_offset: u64,
}

/// What a worker does after an empty claim.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterEmptyClaim {
    /// The consumer has committed all records.
    Exit,
    /// Records are left, which a later claim may get.
    ClaimAgain,
}

/// What the consumer has left undone.
#[derive(Default)]
pub(super) struct Leftovers {
    /// The streams in which the last run of this worker has failed, with the records of its claim.
    failed_streams: BTreeMap<String, Backlog>,
    /// `None` until a claim has come back empty.
    backlogs: Option<Vec<Backlog>>,
    /// The backlogs that this worker does not wait for, because it has failed in them itself.
    failed_backlogs: Vec<Backlog>,
    /// Since when the worker has got no claim, and `awaited` has not changed.
    idle_since: Option<Instant>,
    /// The stream and the offset of the record that the worker has last waited for.
    awaited: Option<(String, u64)>,
    has_reported_wait: bool,
}

impl Leftovers {
    pub(super) fn note_claim(&mut self, claim: &Claim, processed: Processed) {
        self.idle_since = None;
        if processed == Processed::Failed {
            let backlog = Backlog { stream: claim.stream.clone(), end_offset: claim.to };
            self.failed_streams.insert(claim.stream.clone(), backlog);
        } else {
            self.failed_streams.remove(&claim.stream);
        }
    }

    /// Looks for records that are left. Fails if there are some that the worker does not wait for
    /// any longer.
    pub(super) async fn handle_empty_claim(
        &mut self,
        client: &Client,
        source: &Source,
        consumer: &str,
    ) -> Result<AfterEmptyClaim, Failure> {
        let backlogs = match &mut self.backlogs {
            Some(backlogs) => backlogs,
            unknown => unknown.insert(find_backlogs(client, source, consumer).await?),
        };
        while let Some(backlog) = backlogs.last() {
            if self.failed_streams.contains_key(&backlog.stream) {
                self.failed_backlogs.extend(backlogs.pop());
            } else if let Some(offset) = backlog.first_offset(client, consumer).await? {
                let records = backlog.describe(offset);
                let awaited = (backlog.stream.clone(), offset);
                self.keep_waiting(awaited, &records)?;
                return Ok(AfterEmptyClaim::ClaimAgain);
            } else {
                backlogs.pop();
            }
        }
        for backlog in self.failed_backlogs.iter().chain(self.failed_streams.values()) {
            if let Some(offset) = backlog.first_offset(client, consumer).await? {
                return Err(Failure::no(format!(
                    "{} are not processed, because a run has failed: run the worker again",
                    backlog.describe(offset)
                )));
            }
        }
        Ok(AfterEmptyClaim::Exit)
    }

    /// Fails after [`WAIT_MAX`] without a claim, in which no other worker has advanced either.
    fn keep_waiting(&mut self, awaited: (String, u64), records: &str) -> Result<(), Failure> {
        const CAUSE: &str = "another worker has claimed them, or they wait for their next attempt";
        if self.awaited.as_ref() != Some(&awaited) {
            self.awaited = Some(awaited);
            self.idle_since = None;
        }
        let waited = self.idle_since.get_or_insert_with(Instant::now).elapsed();
        if waited >= WAIT_MAX {
            return Err(Failure::no(format!(
                "{records} are not processed after {} s, because {CAUSE}: run the worker again",
                WAIT_MAX.as_secs()
            )));
        }
        if waited >= SILENT_WAIT_MAX && !self.has_reported_wait {
            self.has_reported_wait = true;
            print_message(format_args!("waiting for {records}: {CAUSE}"));
        }
        Ok(())
    }
}

impl Backlog {
    fn of(info: &StreamInfo, consumer: &str) -> Option<Backlog> {
        let end_offset = info.stable_end();
        (info.next_of(consumer) < end_offset)
            .then(|| Backlog { stream: info.name.clone(), end_offset })
    }

    /// The offset of the first record that the consumer has not committed, if any. An abort or
    /// compaction by key may have removed the record at its position, so this may have to read.
    async fn first_offset(&self, client: &Client, consumer: &str) -> Result<Option<u64>, Failure> {
        let Some(info) = describe_on_servers(client, &self.stream).await? else { return Ok(None) };
        let from = info.next_of(consumer);
        let to = self.end_offset.min(info.stable_end());
        if from >= to {
            return Ok(None);
        }
        if info.removed_records == 0 {
            return Ok(Some(from));
        }
        let options = StreamReadOptions::default().with_from(from).with_to(to).with_count(1);
        let options = options.after(info.last_lsn);
        let first = async { client.read_stream(&self.stream, options).await?.next_record().await };
        match first.await {
            Ok(record) => Ok(record.map(|record| record.sequence)),
            // The stream was trimmed or deleted meanwhile, which the next look finds.
            Err(ClientError::Stream(_)) => Ok(Some(from)),
            Err(error) => Err(error.into()),
        }
    }

    fn describe(&self, first_offset: u64) -> String {
        format!("records {first_offset} to {} of {:?}", self.end_offset - 1, self.stream)
    }
}

/// The backlogs of all streams of the worker. Also reports the open transactions, whose records
/// belong to no backlog.
async fn find_backlogs(
    client: &Client,
    source: &Source,
    consumer: &str,
) -> Result<Vec<Backlog>, Failure> {
    if source.is_one_stream {
        let info = describe_on_servers(client, &source.prefix).await?;
        info.iter().for_each(report_open_transaction);
        return Ok(info.iter().filter_map(|info| Backlog::of(info, consumer)).collect());
    }
    let mut backlogs = Vec::new();
    let mut after: Option<String> = None;
    loop {
        let mut page = client.list_streams(&source.prefix, after.as_deref(), PAGE_STREAMS).await?;
        for info in page.iter().filter(|info| source.wanted.selects(&info.name)) {
            report_open_transaction(info);
            backlogs.extend(Backlog::of(info, consumer));
        }
        let Some(last) = page.pop() else { return Ok(backlogs) };
        after = Some(last.name);
    }
}

fn report_open_transaction(info: &StreamInfo) {
    if let Some(offset) = info.stable_sequence {
        print_message(format_args!(
            "the work on {:?} stops before offset {offset}, because a Kafka transaction is open: \
             run the worker again after its end, or omit --once to wait for it",
            info.name
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_begins_again_when_another_worker_advances() {
        let mut leftovers = Leftovers::default();
        let mut waits_longer = |offset| {
            leftovers.idle_since = Instant::now().checked_sub(WAIT_MAX);
            leftovers.keep_waiting(("jobs".to_owned(), offset), "records").is_ok()
        };
        assert!(waits_longer(0));
        assert!(waits_longer(1));
        assert!(!waits_longer(1));
    }
}
