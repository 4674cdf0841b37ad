//! The oracle: what clients have done to each log of each lineage, and what the backup owes them.
//! It knows nothing of manifests, objects or forks.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::Lsn;

/// Precedes the number of a record.
const MARK: &str = "#record ";
const NUMBER_DIGITS: usize = 6;

/// For each stream, the numbers of its records.
pub(crate) type Streams = BTreeMap<String, Vec<u64>>;

/// A cluster, from its start until a recovery replaces it. They are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lineage(pub(crate) u32);

impl Lineage {
    /// The lineage id of one of its logs. That of log 1 stands for the cluster.
    pub(crate) fn id_of(self, log: u32) -> u128 {
        u128::from(self.0 << 4 | log) * 0x0000_0001_0000_0001_0000_0001_0000_0001
    }

    pub(crate) fn of_id(id: u128) -> Lineage {
        Lineage(u32::try_from(id >> 100).expect("28 bits are left"))
    }
}

/// A record whose number is unique in the run, so that no other history has it.
pub(crate) fn record(number: u64, bytes: usize) -> Vec<u8> {
    let mut record = format!("{MARK}{number:0NUMBER_DIGITS$}").into_bytes();
    record.resize(bytes.max(record.len()), b'.');
    record
}

/// The numbers of all records in these bytes.
pub(crate) fn numbers_in(bytes: &[u8]) -> Vec<u64> {
    let text = String::from_utf8_lossy(bytes);
    let starts = text.split(MARK).skip(1);
    starts.filter_map(|start| start.get(..NUMBER_DIGITS)?.parse().ok()).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Append { number: u64 },
    Delete,
}

/// An acknowledged change of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The end of the log after the change.
    pub(crate) end_lsn: Lsn,
    /// By the simulation's clock, which is never wrong.
    pub(crate) time_ms: u64,
    pub(crate) stream: String,
    pub(crate) change: Change,
}

/// The changes of one log in one lineage, including those that it has inherited.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) entries: Vec<Entry>,
    /// A copy or a recovery has reported that the backup has the records below this LSN.
    pub(crate) backed_up_lsn: Lsn,
}

/// What is known of a lineage.
#[derive(Debug)]
pub(crate) struct Ledger {
    /// By the numbers of the logs.
    pub(crate) logs: BTreeMap<u32, History>,
    /// From whose log 1 it continues.
    pub(crate) source: Option<Lineage>,
    /// The time of its recovery, by the clock of that machine.
    pub(crate) since_ms: u64,
    /// Whether an erasure or a prune has had the right to delete its fork.
    pub(crate) may_be_deleted: bool,
}

impl History {
    /// The history of a log that ends at `end_lsn`.
    pub(crate) fn before(&self, end_lsn: Lsn) -> History {
        let entries = self.entries.iter().filter(|entry| entry.end_lsn <= end_lsn);
        History { entries: entries.cloned().collect(), ..History::default() }
    }

    /// The history of a log at a time.
    pub(crate) fn before_time(&self, time_ms: u64) -> History {
        let entries = self.entries.iter().filter(|entry| entry.time_ms < time_ms);
        History { entries: entries.cloned().collect(), ..History::default() }
    }

    pub(crate) fn streams(&self) -> Streams {
        let mut streams = Streams::new();
        for Entry { stream, change, .. } in &self.entries {
            match change {
                Change::Append { number } => {
                    streams.entry(stream.clone()).or_default().push(*number);
                }
                Change::Delete => {
                    streams.remove(stream);
                }
            }
        }
        streams
    }

    /// The records that may stay when everything that was dead at `end_lsn` is erased.
    pub(crate) fn survivors_of_erasure(&self, end_lsn: Lsn) -> BTreeSet<u64> {
        let mut numbers: BTreeSet<u64> =
            self.before(end_lsn).streams().into_values().flatten().collect();
        for entry in self.entries.iter().filter(|entry| entry.end_lsn > end_lsn) {
            if let Change::Append { number } = entry.change {
                numbers.insert(number);
            }
        }
        numbers
    }
}
