//! Turns a table into an *archive*, with which a backup is read in place: it keeps the records that
//! are trimmed or removed by key from then on, and its replay may leave out parts of the log.
//!
//! No log has such a table, and it is never saved or rolled back.
//!
//! Invariant ARCHIVE-1. An aborted record stays a hole, also in a branch. So does a record whose
//! transaction may have ended in a part that the replay has left out.
//! Tests: queries/history/period.rs.

use super::{Stream, StreamTable};
use crate::Lsn;
use crate::streams::names::{TRANSACTIONS_PREFIX, transactional_id_of};
use crate::streams::operation::settings::StreamSettings;
use crate::streams::operation::transaction::{TransactionOutcome, TransactionStep};

impl StreamTable {
    pub(in crate::streams) fn become_archive(&mut self) {
        self.is_archive = true;
    }

    /// Moves to `end_lsn` without the records before it. `later` is a later table of the same log,
    /// from which it takes the streams that those records have created.
    pub(in crate::streams) fn leap_to(&mut self, end_lsn: Lsn, later: &StreamTable) {
        self.abort_open_transactions();
        self.adopt_streams_before(end_lsn, later);
        self.advance(end_lsn);
        self.settle(end_lsn);
    }

    /// Creates the streams that `later` has from the records between this table and `end_lsn`.
    pub(in crate::streams) fn adopt_streams_before(&mut self, end_lsn: Lsn, later: &StreamTable) {
        let lsns = self.end_lsn..end_lsn;
        for stream in later.streams.iter().filter(|stream| lsns.contains(&stream.id)) {
            // The next step of a transactional id creates its stream, together with its state.
            if !stream.is_deleted && !stream.name.starts_with(TRANSACTIONS_PREFIX) {
                let branch = stream.inherited().map(|inherited| inherited.branch);
                let settings = StreamSettings::default();
                self.create(stream.id, &stream.name, stream.created_ms, &settings, branch);
            }
        }
    }

    /// Call this before the replay leaves out records (ARCHIVE-1). A transaction that goes on after
    /// them begins anew with its next records.
    pub(in crate::streams) fn abort_open_transactions(&mut self) {
        let open = self.open_transactions(Lsn::NONE);
        let names: Vec<_> = open.map(|(stream, _)| stream.name.clone()).collect();
        let abort = TransactionStep::End(TransactionOutcome::Abort);
        for name in names {
            self.apply_transaction_step(self.end_lsn, transactional_id_of(&name), &abort);
        }
    }

    /// Gives a new branch the holes of its source (ARCHIVE-1). A log refuses a source with holes,
    /// but a trim that the archive has ignored may have dropped them.
    pub(super) fn inherit_holes(&mut self, lsn: Lsn, name: &str, source_id: Lsn) {
        let Some(holes) = self.find_by_id(source_id).map(Stream::holes).cloned() else { return };
        self.change_stream(lsn, name, |branch| {
            let inherited = holes.within(&branch.sequences());
            branch.add_aborted(lsn, &inherited);
        });
    }

    /// The names of the deleted streams that the table knows of.
    pub(in crate::streams) fn deleted_names(&self) -> impl Iterator<Item = &str> {
        let remembered = self.metadata.deleted.iter().map(|deleted| deleted.name.as_str());
        let sources = self.named_from("").filter(|stream| stream.is_left_to_branches());
        remembered.chain(sources.map(|stream| &*stream.name))
    }
}
