//! Serializes the owners and the forks of a manifest.

use cairnlog_engine::Lsn;
use serde::{Deserialize, Serialize};

use super::StoredPosition;
use crate::manifest::{Base, Fork, Owner, PageId, hex, parse_hex};

#[derive(Serialize, Deserialize)]
pub(super) struct StoredOwner {
    id: String,
    lineage_id: String,
    since_ms: u64,
    start_lsn: u64,
    tag: u32,
    source_lineage_id: String,
    logs: Vec<u32>,
}

impl StoredOwner {
    pub(super) fn of(owner: &Owner) -> StoredOwner {
        StoredOwner {
            id: hex(owner.id),
            lineage_id: hex(owner.lineage_id),
            since_ms: owner.since_ms,
            start_lsn: owner.start_lsn.get(),
            tag: owner.tag,
            source_lineage_id: hex(owner.source_lineage_id),
            logs: owner.logs.clone(),
        }
    }

    /// `None` if an id is invalid.
    pub(super) fn decode(self) -> Option<Owner> {
        Some(Owner {
            id: parse_hex(&self.id)?,
            lineage_id: parse_hex(&self.lineage_id)?,
            since_ms: self.since_ms,
            start_lsn: Lsn::new(self.start_lsn),
            tag: self.tag,
            source_lineage_id: parse_hex(&self.source_lineage_id)?,
            logs: self.logs,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredFork {
    owner_id: String,
    replaced_ms: u64,
    end_lsn: u64,
    complete_ms: u64,
    list: PageId,
    base: Option<StoredBase>,
}

#[derive(Serialize, Deserialize)]
struct StoredBase {
    end: StoredPosition,
    checkpoint_lsn: u64,
}

impl StoredFork {
    pub(super) fn of(fork: &Fork) -> StoredFork {
        let base = fork.base.map(|base| StoredBase {
            end: StoredPosition::of(&base.end),
            checkpoint_lsn: base.checkpoint_lsn,
        });
        StoredFork {
            owner_id: hex(fork.owner_id),
            replaced_ms: fork.replaced_ms,
            end_lsn: fork.end_lsn.get(),
            complete_ms: fork.complete_ms,
            list: fork.list,
            base,
        }
    }

    /// `None` if an id is invalid.
    pub(super) fn decode(self) -> Option<Fork> {
        let base = self
            .base
            .map(|base| Base { end: base.end.decode(), checkpoint_lsn: base.checkpoint_lsn });
        Some(Fork {
            owner_id: parse_hex(&self.owner_id)?,
            replaced_ms: self.replaced_ms,
            end_lsn: Lsn::new(self.end_lsn),
            complete_ms: self.complete_ms,
            list: self.list,
            base,
        })
    }
}
