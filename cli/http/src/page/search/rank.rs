//! Orders the records of all partitions of a topic for a search: by stream time, then by LSN,
//! partition and offset.
//!
//! A record's stream time is its timestamp, corrected so that it never decreases within a stream.

use cairnlog_replication::Lsn;
use serde::{Deserialize, Serialize};

/// The place of a record in that order. It rises within a partition.
///
/// In a cursor it is a string, because JavaScript would round a timestamp in nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct Rank {
    pub(super) stream_time_ms: u64,
    pub(super) lsn: Lsn,
    pub(super) partition: i32,
    pub(super) offset: u64,
}

impl Rank {
    pub(super) const LAST: Rank =
        Rank { stream_time_ms: u64::MAX, lsn: Lsn::MAX, partition: 0, offset: 0 };
}

impl From<Rank> for String {
    fn from(rank: Rank) -> String {
        let Rank { stream_time_ms, lsn, partition, offset } = rank;
        format!("[{stream_time_ms},{},{partition},{offset}]", lsn.get())
    }
}

impl TryFrom<String> for Rank {
    type Error = serde_json::Error;

    fn try_from(text: String) -> Result<Rank, Self::Error> {
        let (stream_time_ms, lsn, partition, offset) = serde_json::from_str(&text)?;
        Ok(Rank { stream_time_ms, lsn, partition, offset })
    }
}
