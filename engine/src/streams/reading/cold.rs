//! Extends a search of the index to the cold records of a tiered log: those that only the backup
//! has. The index of the backup leads to an object, and that object to its batches.
//!
//! A search for a record that this node has makes no call to the backup. A live record that the
//! backup lacks is an error, unless a repair has marked records around it as lost (COLD-1).

use super::lookup::Found;
use super::missed::MissedRecord;
use crate::cold::{ColdError, ColdObject};
use crate::error::{Corruption, ReadError};
use crate::format::batch::BatchHeader;
use crate::format::version::Fault;
use crate::read::{ColdView, View};
use crate::streams::error::StreamError;
use crate::streams::index::{BatchEntry, Key, Query};
use crate::streams::shared::Streams;
use crate::streams::shared::cold_searches::Seen;
use crate::streams::table::StreamTable;
use crate::{Lsn, LsnRange};

impl Streams {
    /// [`Streams::search_index`] in a tiered log.
    pub(super) fn search_tiered(&self, view: &View, query: &Query) -> Result<Found, StreamError> {
        loop {
            let cold = view.cold_lsns();
            let found = self.search_both(view, query, &cold);
            // The index forgets a segment that is dropped during the search.
            if view.first_lsn() == cold.end {
                return found;
            }
        }
    }

    fn search_both(
        &self,
        view: &View,
        query: &Query,
        cold: &LsnRange,
    ) -> Result<Found, StreamError> {
        let mut lsns = query.lsns.start.max(cold.start)..query.lsns.end.min(cold.end);
        if let Key::Lsn(lsn) = query.key {
            lsns.start = lsns.start.max(lsn);
        }
        if lsns.is_empty() {
            return self.search_from(view, cold.end, query, query.key);
        }

        let entries = match query.key {
            Key::Sequence(sequence) => {
                if query.lsns.end > cold.end {
                    let local = self.search_from(view, cold.end, query, query.key)?;
                    if local.entries.first().is_some_and(|entry| !query.key.is_before(entry)) {
                        return Ok(local);
                    }
                }
                self.cold_entries_from_sequence(&view.cold()?, query, sequence, &lsns)?
            }
            Key::Lsn(_) => cold_entries_from_lsn(&view.cold()?, query, lsns.clone())?,
        };
        // Of the batch that has the key, the stream's records may all be before it.
        let is_enough = match query.key {
            Key::Sequence(_) => !entries.is_empty(),
            Key::Lsn(_) => entries.last().is_some_and(|entry| entry.lsn >= lsns.start.get()),
        };
        if is_enough || query.lsns.end <= cold.end {
            return Ok(Found { entries, damage: None, is_complete: true });
        }
        let mut found = self.search_from(view, cold.end, query, Key::Lsn(cold.end))?;
        found.entries.splice(..0, entries);
        Ok(found)
    }

    /// Searches this node's index for `key`. Leaves out what it still has before `first_lsn`.
    fn search_from(
        &self,
        view: &View,
        first_lsn: Lsn,
        query: &Query,
        key: Key,
    ) -> Result<Found, StreamError> {
        let lsns = query.lsns.start.max(first_lsn)..query.lsns.end.max(first_lsn);
        let entries_max = query.entries_max + 1;
        let mut found =
            self.search_local(view, &Query { key, lsns, entries_max, ..query.clone() })?;
        found.entries.retain(|entry| entry.lsn >= first_lsn.get());
        found.entries.truncate(query.entries_max);
        Ok(found)
    }

    /// The entries of the first object in `lsns` with a record from `sequence` on. They begin with
    /// the batch that may have that record.
    fn cold_entries_from_sequence(
        &self,
        cold: &ColdView,
        query: &Query,
        sequence: u64,
        lsns: &LsnRange,
    ) -> Result<Vec<BatchEntry>, ColdError> {
        let mut search = self.cold_searches.lock().resume(query.stream_id, sequence, lsns);
        let found = loop {
            if search.walked_lsn() >= lsns.end {
                break Ok(None);
            }
            let summary = match cold.describe(search.next_lsn()) {
                Ok(summary) => summary,
                Err(error) => break Err(error),
            };
            let sequences = summary.contents.sequences_of(query.stream_id);
            if search.handle(&Seen { lsns: summary.lsns.clone(), sequences }) {
                break Ok(Some(summary.lsns.start));
            }
        };
        self.cold_searches.lock().remember(query.stream_id, search);

        let Some(lsn) = found? else { return Ok(Vec::new()) };
        let object = cold.read(lsn)?;
        let batches = || object.batches_of(query.stream_id);
        let started_count = batches().take_while(|(first, _)| *first <= sequence).count();
        let wanted = batches().skip(started_count.saturating_sub(1));
        Ok(entries_of(query, wanted))
    }

    /// Looks for the reason why the backup has not led to a record that lives in the table.
    /// `lsns` is cold, and ends with the place where the record was expected.
    /// Succeeds if a repair has discarded records there.
    pub(super) fn explain_cold_gap(
        &self,
        view: &View,
        missed: &MissedRecord<'_>,
        lsns: LsnRange,
    ) -> Result<(), ReadError> {
        let cold = view.cold()?;
        let table_lsn = self.with_table(StreamTable::end_lsn);
        let mut damage =
            Corruption { segment: 0, offset: 0, lsn: lsns.end, fault: Fault::LivingRecord };
        while damage.lsn > lsns.start {
            let summary = cold.describe(Lsn::new(damage.lsn.get() - 1))?;
            if summary.horizon_lsn > table_lsn {
                let reason = "it was compacted by operations that this node has yet to apply";
                return Err(ColdError::Unavailable(reason.to_owned()).into());
            }
            if summary.contents.has_lost_range() {
                return Ok(());
            }
            damage = Corruption { segment: summary.segment, lsn: summary.lsns.start, ..damage };
            let sequences = summary.contents.sequences_of(missed.origin_id);
            if sequences.is_some_and(|sequences| sequences.start < missed.sequence) {
                break;
            }
        }
        Err(damage.into())
    }
}

/// The first entries of the stream from the batch with the start of `lsns` on. They include one
/// that begins in `lsns`, if there is any.
fn cold_entries_from_lsn(
    cold: &ColdView,
    query: &Query,
    lsns: LsnRange,
) -> Result<Vec<BatchEntry>, ColdError> {
    let mut entries = Vec::new();
    let mut lsn = lsns.start;
    let is_later = |entry: &BatchEntry| entry.lsn >= lsns.start.get();
    while lsn < lsns.end && !entries.last().is_some_and(is_later) {
        let summary = cold.describe(lsn)?;
        if summary.contents.sequences_of(query.stream_id).is_some() {
            let object: &ColdObject = &*cold.read(lsn)?;
            let batches = object.batches_of(query.stream_id);
            entries.extend(entries_of(query, batches.filter(|(_, batch)| batch.end_lsn() > lsn)));
        }
        lsn = summary.lsns.end;
    }
    Ok(entries)
}

/// As many entries as the query wants. Each batch comes with the number of the stream's first
/// record in it.
fn entries_of<'a>(
    query: &Query,
    batches: impl Iterator<Item = (u64, &'a BatchHeader)>,
) -> Vec<BatchEntry> {
    // The first batch may end before the key.
    let wanted = batches.take(query.entries_max.max(2));
    wanted.map(|(sequence, header)| BatchEntry::whole(query.stream_id, sequence, header)).collect()
}
