//! The part of the status about a tiered log, whose old records are only in its backup.

use serde::{Deserialize, Serialize};

/// What is local and what is cold on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TieringStatus {
    /// The oldest record that can be read.
    pub oldest_lsn: u64,
    /// The oldest record on this node's disk. Those before it are cold.
    pub local_lsn: u64,
    /// This node knows that the backup has the records below this LSN, and drops no others.
    pub archived_lsn: u64,
    /// Why this node drops nothing now.
    pub stopped_because: Option<String>,
    /// Whether the backup belongs to another lineage, as after a rollback.
    #[serde(rename = "guest")]
    pub is_guest: bool,
    /// An estimate of the size of the live cold records, before compression.
    pub cold_bytes: u64,
    /// The length of the segment files that this node may drop now.
    pub droppable_bytes: u64,
    /// The length of the sealed segment files from `archived_lsn` on.
    pub waiting_bytes: u64,
    /// The estimated time until the disk is full. `None` while the backup works and the node may
    /// drop segments, and if the disk does not fill.
    pub full_in_ms: Option<u64>,
    /// The cold reads of all logs of this node.
    pub cold_reads: ColdReads,
}

/// What a node has downloaded for readers of cold records since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColdReads {
    /// The memory that downloaded objects take now.
    pub cached_bytes: u64,
    /// The number of downloads.
    pub downloads: u64,
    /// Their total length.
    pub downloaded_bytes: u64,
    /// The number of downloads that have failed.
    pub failures: u64,
    /// Whether one has failed within the last minute.
    #[serde(rename = "failing")]
    pub is_failing: bool,
}

impl TieringStatus {
    /// Whether this node reads some records from the backup.
    #[must_use]
    pub fn has_cold_records(&self) -> bool {
        self.oldest_lsn < self.local_lsn
    }
}
