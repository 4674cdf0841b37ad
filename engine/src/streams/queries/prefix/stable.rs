//! Hides open and aborted transactions from a read of all streams with a prefix. It cuts a page of
//! that read before its first record in an open transaction, which makes the page "stable".
//!
//! The stable end of a stream is its first record in an open transaction, or else its end. An abort
//! turns records into holes: sequence numbers that readers skip.
//!
//! Invariants
//!  PREFIXSTABLE-1. A stable page has no record that is aborted, then or later. One committed state
//!     of a stream supplies both its stable end and its holes, so no abort falls between them.
//!     Test: `a_stable_page_has_no_record_that_is_aborted_after_its_read`.

use std::collections::{BTreeMap, BTreeSet};

use super::FolderRecord;
use crate::Lsn;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::{Stream, StreamTable};

impl ReplicaStreams {
    /// Cuts a page of [`ReplicaStreams::read_folder`] before its first record that may still be
    /// aborted, and returns that record. Also drops the records that were removed since the read.
    pub fn keep_stable(&self, page: &mut Vec<FolderRecord>) -> Option<FolderRecord> {
        if !self.streams.with_table(StreamTable::has_had_transactional_ids) {
            return None;
        }
        let names: BTreeSet<&str> = page.iter().map(|(name, _)| &**name).collect();
        let ids: Vec<Lsn> = self.streams.with_table(|table| {
            names.iter().filter_map(|name| table.find(name).ok()).map(|stream| stream.id).collect()
        });
        let streams = self.streams.final_streams(&ids);
        let by_name: BTreeMap<&str, &Stream> =
            streams.iter().map(|stream| (&*stream.name, stream)).collect();

        for (name, record) in std::mem::take(page) {
            // A stream that was deleted or replaced since the read is left to the next read.
            let stream = by_name.get(&*name).filter(|stream| stream.id <= record.record.lsn);
            let Some(stream) = stream.filter(|stream| record.sequence < stream.stable_end()) else {
                return Some((name, record));
            };
            if record.sequence >= stream.first_sequence && !stream.holes().contains(record.sequence)
            {
                page.push((name, record));
            }
        }
        None
    }
}
