//! Reads the records that some streams got in a period, also those that are dead by now.
//!
//! A first pass replays the period, to learn which records were aborted, and a second one extracts
//! the others. A replay is possible only in a range to which the log can be restored. So the period
//! has one *section* for each such range, which also covers the part of the log before that range.
//! There, only the records that are alive in the range's first checkpoint count.
//!
//! Invariants, with their tests in cli/tests/backup/periods.rs and cli/tests/kafka/periods.rs
//!  PERIOD-1. No record is returned that was aborted, or erased before the newest checkpoint.
//!  PERIOD-2. If a record of the period may be absent, the result has a [`Lack`].
//!  PERIOD-3. Each object of the period is read at most twice. Earlier ones are read only to find a
//!      stream that no checkpoint has, and later ones only to find the end of a transaction.
//!      Test: `a_period_costs_only_its_objects` in replication/tests/periods.rs.
//!
//! Bounds: those of `walk`, one table of streams besides the newest, and the watched generations.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

use cairnlog_engine::streams::server::{
    Extraction, Fate, Generation, PeriodHistory, StreamHistory, Unseen, UnseenCause,
};
use cairnlog_engine::streams::{StreamInfo, StreamRecord};
use cairnlog_engine::{Lsn, LsnRange};

use super::walk::{Piece, Visited};
use super::{LogBackup, load, unreadable};
use crate::plan::Restorable;
use crate::restore::select::find_doubt;
use crate::{Progress, RestoreError, Target};

/// Why the records of a period may be incomplete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lack {
    /// The backup does not show these records, which may also have ended transactions.
    Unseen(Unseen),
    /// No usable checkpoint tells which of these records were aborted or erased.
    NoCheckpoint(LsnRange),
    /// The period begins before its checkpoint, in which records of this stream are dead.
    Dead {
        /// The name of the stream.
        stream: String,
        /// The part of the period before the checkpoint.
        lsns: LsnRange,
        /// When the checkpoint was taken, in milliseconds since 1970.
        checkpoint_ms: u64,
    },
    /// The backup does not have the end of a transaction.
    Open {
        /// A stream with records of that transaction.
        stream: String,
        /// The first of these records.
        offset: u64,
    },
}

/// The records of one batch, each with the name of its stream.
pub type NamedRecords<'a> = Vec<(&'a str, StreamRecord)>;

/// A period of one log, after the first pass.
pub struct LogPeriod<'a> {
    backup: &'a LogBackup<'a>,
    sections: Vec<Section>,
    /// What the first pass has found.
    lacks: Vec<Lack>,
}

struct Section {
    /// Its part of the period.
    lsns: LsnRange,
    /// The end of the table from which it was replayed.
    checkpoint_lsn: Lsn,
    generations: Vec<Generation>,
    /// By id, the streams whose trims before the checkpoint may have reached the period.
    trimmed: BTreeMap<Lsn, Lack>,
}

/// The first pass through a section.
struct Scan<'a> {
    replay: PeriodHistory<'a>,
    times_ms: &'a Range<u64>,
    /// Whole objects at first. The batches narrow it to the period.
    lsns: LsnRange,
    /// Where the replay has leapt to; 0 if it has not.
    leap_lsn: Lsn,
    /// Whether the leap has passed the creation of a stream that has records in the period.
    has_missed_stream: bool,
}

/// What the first pass looks for, and what it has found.
struct Search<'a, 'b, W> {
    period: LogPeriod<'a>,
    times_ms: &'b Range<u64>,
    newest: &'b StreamHistory,
    is_watched: W,
    progress: &'b mut dyn FnMut(Progress),
}

impl<'a> LogBackup<'a> {
    /// The first pass through the records that have arrived at these times, in milliseconds since
    /// 1970. `newest` is the history in the newest checkpoint, and watches the same streams.
    ///
    /// # Errors
    /// As for [`LogBackup::replay`], or the period has an erasure that no checkpoint reflects, or
    /// it begins or ends at records that were dated ahead.
    pub fn search_period(
        &'a self,
        times_ms: &Range<u64>,
        newest: &StreamHistory,
        is_watched: impl Fn(&str) -> bool + Clone + Send + 'static,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<LogPeriod<'a>, RestoreError> {
        for time_ms in [times_ms.start, times_ms.end] {
            if (1..u64::MAX).contains(&time_ms)
                && let Some(doubt) = find_doubt(&self.store, &self.outline, time_ms)?
            {
                let text = format!("log {}: {doubt}. Choose a wider period", self.log);
                return Err(RestoreError::Unavailable(text));
            }
        }
        let last = self.outline.object_at(&self.store, times_ms.end)?;
        let end_lsn = last.map_or(self.end_lsn(), |object| object.end.lsn);
        let mut rest = self.end_lsn_before(times_ms.start)?.max(Lsn::FIRST)..end_lsn;
        let period = LogPeriod { backup: self, sections: Vec::new(), lacks: Vec::new() };
        let mut search = Search { period, times_ms, newest, is_watched, progress };
        for range in self.replayable_ranges() {
            // PERIOD-1. The erasure may not have reached this backup.
            let range = range.start.max(newest.erase_lsn())..range.end;
            if !rest.is_empty() && rest.start < range.end && range.start <= range.end {
                rest = search.add_section(&range, rest)?;
            }
        }
        if !rest.is_empty() {
            search.period.lacks.push(Lack::NoCheckpoint(rest));
        }
        Ok(search.period)
    }

    /// The ranges to which the log can be restored, oldest first.
    fn replayable_ranges(&self) -> Vec<Restorable> {
        let manifest = self.manifest();
        let mut all = Vec::new();
        for span in &manifest.spans {
            let mut ranges = manifest.restorable_ranges(span);
            // A prune may leave the first objects as they are. Compacted ones follow, and only the
            // oldest checkpoint knows how the transactions between the two have ended.
            if let Some(oldest) = span.checkpoints.first() {
                ranges.retain(|range| range.end.get() >= oldest.lsn);
            }
            all.extend(ranges);
        }
        all
    }
}

impl<W: Fn(&str) -> bool + Clone + Send + 'static> Search<'_, '_, W> {
    /// Adds the section of `range`, which begins with `rest`. Returns what is left of the period.
    fn add_section(
        &mut self,
        range: &Restorable,
        rest: LsnRange,
    ) -> Result<LsnRange, RestoreError> {
        let lsns = rest.start..rest.end.min(range.end);
        let Some(history) = self.history_for(range, lsns.start)? else { return Ok(rest) };
        let checkpoint_lsn = history.end_lsn();
        let at_checkpoint = history.watched();
        let deleted_names = history.deleted_names();

        let mut scan = Scan::new(PeriodHistory::new(history, self.newest), self.times_ms, &lsns);
        if checkpoint_lsn < lsns.start {
            scan.replay.leap_to(lsns.start);
            scan.leap_lsn = lsns.start;
        }
        scan.run(self.period.backup, range, self.progress)?;
        if scan.has_missed_stream {
            drop(scan);
            let Some(history) = self.history_for(range, lsns.start)? else { return Ok(rest) };
            let whole = history.end_lsn().min(lsns.start)..lsns.end;
            scan = Scan::new(PeriodHistory::new(history, self.newest), self.times_ms, &whole);
            scan.run(self.period.backup, range, self.progress)?;
        }
        let Scan { replay, lsns: narrowed, .. } = scan;
        if replay.history().erase_lsn() > checkpoint_lsn.max(narrowed.start) {
            let text = "the backup has no checkpoint after an erasure yet: continue the backup";
            return Err(RestoreError::Unavailable(text.to_owned()));
        }

        let lacks = &mut self.period.lacks;
        lacks.extend(replay.unseen().iter().cloned().map(Lack::Unseen));
        if let Some((stream, offset)) = replay.open_records(narrowed.end) {
            lacks.push(Lack::Open { stream, offset });
        }
        let left = if narrowed.end < lsns.end { rest.end..rest.end } else { lsns.end..rest.end };
        let generations = replay.finish();
        let trimmed = BTreeMap::new();
        let section = Section { lsns: narrowed, checkpoint_lsn, generations, trimmed };
        self.period.push(section, &at_checkpoint, deleted_names, self.times_ms.end);
        Ok(left)
    }

    /// The history in the newest intact checkpoint of `range` up to `lsn`, or else in its oldest.
    fn history_for(
        &self,
        range: &Restorable,
        lsn: Lsn,
    ) -> Result<Option<StreamHistory>, RestoreError> {
        let backup = self.period.backup;
        if range.start <= lsn {
            let history = backup.history_near(Target::Lsn(lsn), self.is_watched.clone())?;
            if history.end_lsn() >= range.start {
                return Ok(Some(history));
            }
        }
        let lsns = range.start.get()..=range.end.get();
        for checkpoint in backup.checkpoints().filter(|one| lsns.contains(&one.lsn)) {
            let mut history = StreamHistory::new(self.is_watched.clone());
            if load(&backup.store, checkpoint, &mut history)? {
                return Ok(Some(history));
            }
        }
        Ok(None)
    }
}

impl<'a> Scan<'a> {
    fn new(replay: PeriodHistory<'a>, times_ms: &'a Range<u64>, lsns: &LsnRange) -> Scan<'a> {
        Scan { replay, times_ms, lsns: lsns.clone(), leap_lsn: Lsn::NONE, has_missed_stream: false }
    }

    /// Replays the period, and as much of the rest of `range` as its transactions need.
    fn run(
        &mut self,
        backup: &LogBackup<'_>,
        range: &Restorable,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), RestoreError> {
        // A single walk would read ahead beyond the period (PERIOD-3).
        backup.walk(self.lsns.clone(), &mut |piece| self.visit(piece), progress)?;
        if !self.has_missed_stream && self.replay.open_records(self.lsns.end).is_some() {
            let later = self.replay.history().end_lsn()..range.end;
            backup.walk(later, &mut |piece| self.visit(piece), progress)?;
        }
        Ok(())
    }

    fn visit(&mut self, piece: Piece<'_>) -> Visited {
        let start_lsn = match &piece {
            Piece::Batch { header, .. } => {
                if !header.is_lost_range() && header.last_time_ms() < self.times_ms.start {
                    self.lsns.start = self.lsns.start.max(header.end_lsn());
                }
                if !header.is_lost_range() && header.time_ms >= self.times_ms.end {
                    self.lsns.end = self.lsns.end.min(header.base_lsn);
                }
                header.base_lsn
            }
            Piece::Absent { lsns, .. } | Piece::Damaged { lsns, .. } => lsns.start,
        };
        if start_lsn >= self.lsns.end && self.replay.open_records(self.lsns.end).is_none() {
            return Ok(ControlFlow::Break(()));
        }
        match piece {
            Piece::Batch { header, bytes } => {
                if self.lsns.contains(&start_lsn)
                    && self.replay.lacks_stream_of(header, bytes, self.leap_lsn)
                {
                    self.has_missed_stream = true;
                    return Ok(ControlFlow::Break(()));
                }
                self.replay.add(header, bytes).map_err(unreadable)?;
            }
            Piece::Absent { lsns, cause } => self.replay.skip(lsns, cause),
            Piece::Damaged { lsns, .. } => self.replay.skip(lsns, UnseenCause::Damaged),
        }
        Ok(ControlFlow::Continue(()))
    }
}

impl Section {
    /// The part of the period before the checkpoint.
    fn early_lsns(&self) -> LsnRange {
        self.lsns.start..self.lsns.end.min(self.checkpoint_lsn)
    }

    /// The part of the period that may have records of the generations.
    fn lsns_to_read(&self, extraction: &Extraction<'_>) -> Option<LsnRange> {
        let used = extraction.lsns()?;
        Some(used.start.max(self.lsns.start)..used.end.min(self.lsns.end))
    }
}

impl LogPeriod<'_> {
    /// Adds a section, and what its checkpoint says of the records before it (PERIOD-2).
    fn push(
        &mut self,
        mut section: Section,
        at_checkpoint: &[Generation],
        mut deleted_names: BTreeSet<String>,
        until_ms: u64,
    ) {
        let lsns = section.early_lsns();
        if lsns.is_empty() {
            return self.sections.push(section);
        }
        let checkpoint =
            self.backup.checkpoints().rfind(|one| one.lsn <= section.checkpoint_lsn.get());
        let checkpoint_ms = checkpoint.map_or(0, |checkpoint| checkpoint.time_ms);
        let dead = |stream: String| Lack::Dead { stream, lsns: lsns.clone(), checkpoint_ms };

        for Generation { info, .. } in at_checkpoint {
            // A compacted batch may cover a creation after the period, so the LSNs do not tell.
            let is_later = info.created_ms >= until_ms && info.branch.is_none();
            if is_later || info.last_lsn < lsns.start {
                continue;
            }
            // Without compaction by key, each hole is an aborted or erased record.
            let is_cleaned = info.options.keys.is_some() || info.cleaned_sequence > 0;
            if is_cleaned && info.removed_records > 0 {
                self.lacks.push(dead(info.name.clone()));
            } else if info.sequences.start > 0 {
                section.trimmed.insert(info.id, dead(info.name.clone()));
            }
        }
        // A checkpoint may have forgotten the name of a stream that the previous section has.
        let previous = self.sections.last().into_iter().flat_map(|last| &last.generations);
        for Generation { info, .. } in previous.filter(|one| one.fate == Fate::Exists) {
            if info.id < lsns.start {
                deleted_names.insert(info.name.clone());
            }
        }
        // A stream that has had its name throughout rules out a deletion.
        for Generation { info, .. } in at_checkpoint.iter().filter(|one| one.info.id < lsns.start) {
            deleted_names.remove(&info.name);
        }
        self.lacks.extend(deleted_names.into_iter().map(dead));
        self.sections.push(section);
    }

    /// The watched streams that the first pass has met. Some have no record in the period.
    pub fn streams(&self) -> impl Iterator<Item = &StreamInfo> {
        self.sections.iter().flat_map(|section| &section.generations).map(|one| &one.info)
    }

    /// Whether a part of the period precedes its checkpoint, and so has only live records.
    #[must_use]
    pub fn precedes_checkpoint(&self) -> bool {
        self.sections.iter().any(|section| !section.early_lsns().is_empty())
    }

    /// The second pass. Passes the records to `take` in the order of the log, until that breaks,
    /// and returns what they may lack. The first batch may begin before the period.
    ///
    /// # Errors
    /// As for [`LogBackup::replay`].
    pub fn read<'s>(
        &'s self,
        take: &mut dyn FnMut(NamedRecords<'s>) -> ControlFlow<()>,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Vec<Lack>, RestoreError> {
        let mut lacks = self.lacks.clone();
        let mut flow = ControlFlow::Continue(());
        for section in &self.sections {
            let generations: Vec<&'s Generation> = section.generations.iter().collect();
            let mut extraction = Extraction::new(&generations);
            let stream_ids: BTreeSet<Lsn> = extraction.stream_ids().collect();
            let mut trimmed = section.trimmed.clone();
            let lsns = section.lsns_to_read(&extraction).filter(|_| flow.is_continue());
            let visit = &mut |piece: Piece<'_>| -> Visited {
                note_unseen(&mut lacks, &piece, section.checkpoint_lsn);
                let Piece::Batch { header, bytes } = piece else { return Ok(flow) };
                // PERIOD-1. A server may have repaired an object since the first pass.
                if self.was_unseen(header.base_lsn) {
                    return Ok(flow);
                }
                let mut records = Vec::new();
                for (index, record) in extraction.add(header, bytes).map_err(unreadable)? {
                    let generation = generations[index];
                    // If an older record is alive, the trims have not reached the period.
                    if let Some(lack) = trimmed.remove(&generation.info.id)
                        && record.sequence == generation.first_kept_sequence()
                    {
                        lacks.push(lack);
                    }
                    records.push((generation.info.name.as_str(), record));
                }
                if !records.is_empty() {
                    flow = take(records);
                }
                Ok(flow)
            };
            if let Some(lsns) = lsns {
                let end_lsn = section.checkpoint_lsn;
                self.backup.walk_streams(&stream_ids, end_lsn, lsns, visit, progress)?;
            }
            lacks.extend(trimmed.into_values());
        }
        Ok(lacks)
    }

    /// Whether the first pass has not applied this record.
    fn was_unseen(&self, lsn: Lsn) -> bool {
        self.lacks.iter().any(|lack| matches!(lack, Lack::Unseen(one) if one.lsns.contains(&lsn)))
    }
}

/// Adds a piece of the second pass to `lacks`, if it may hide records and is not among them yet. A
/// prune may have changed the backup since the first pass.
fn note_unseen(lacks: &mut Vec<Lack>, piece: &Piece<'_>, checkpoint_lsn: Lsn) {
    let (lsns, cause) = match piece {
        Piece::Batch { header, .. } if header.is_lost_range() => {
            (header.base_lsn..header.end_lsn(), UnseenCause::Lost)
        }
        Piece::Batch { header, .. } if header.horizon_lsn() > checkpoint_lsn => {
            (header.base_lsn..header.end_lsn(), UnseenCause::Compacted)
        }
        Piece::Batch { .. } => return,
        Piece::Absent { lsns, cause } => (lsns.clone(), *cause),
        Piece::Damaged { lsns, .. } => (lsns.clone(), UnseenCause::Damaged),
    };
    for lack in lacks.iter_mut() {
        if let Lack::Unseen(known) = lack
            && known.cause == cause
            && (known.lsns.start..=known.lsns.end).contains(&lsns.start)
        {
            known.lsns.end = known.lsns.end.max(lsns.end);
            return;
        }
    }
    lacks.push(Lack::Unseen(Unseen { lsns, cause, since_ms: 0 }));
}
