//! Collects what a restored copy of streams lacks or may lack, before the servers are changed.
//!
//! A generation is one of the streams that have had a name, one after the other. Records are unseen
//! if the replay of the backup could not apply them, for example because of a gap.
//!
//! Invariant LOSSES-1. Damage that may hide records of the wanted streams, or a later generation,
//! needs `--salvage`, and is no success even then. Other damage only causes a warning.
//! Test: `damage_counts_only_if_it_may_hide_records` in cli/tests/backup/single_streams.rs.

use std::collections::BTreeSet;

use cairnlog_backup::Target;
use cairnlog_engine::LsnRange;
use cairnlog_engine::streams::server::{AbsentRecords, Fate, Unseen, UnseenCause};
use cairnlog_replication::StreamInfo;

use super::generations::{Choice, flag_for, time_of};
use super::search::{Found, Search, SearchedLog};
use super::selection::Wanted;
use crate::args::RestoreArgs;
use crate::commands::lacking::reason_for;
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::output::print_message;

/// A stream with records takes this many LSNs: for its creation, a record and its deletion.
const GENERATION_LSNS_MIN: u64 = 3;

/// Why the backup of a log has no earlier records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BackupStart {
    /// The log had none, or its retention had dropped them.
    OfLog,
    /// A prune may have removed them while they were live.
    Pruned,
}

#[derive(Default)]
pub(super) struct Losses {
    /// What prevents the copy, unless the user gives `--salvage`.
    damaged: Vec<String>,
    /// What the copy lacks or may lack against the user's will. The result counts as incomplete.
    missing: Vec<String>,
    /// What somebody has asked to remove, or to leave out.
    removed: Vec<String>,
    /// The records and the offsets of consumers that were in open transactions.
    open_records: u64,
    pending_offsets: usize,
}

impl Losses {
    pub(super) fn missing(&mut self, text: String) {
        self.missing.push(text);
    }

    pub(super) fn removed(&mut self, text: String) {
        self.removed.push(text);
    }

    pub(super) fn add_open(&mut self, records: u64, offsets: usize) {
        self.open_records += records;
        self.pending_offsets += offsets;
    }

    /// Refuses a copy with damage, unless the user has asked for one.
    pub(super) fn check(&self, args: &RestoreArgs) -> Result<(), Failure> {
        if self.damaged.is_empty() || args.salvage {
            return Ok(());
        }
        self.damaged.iter().for_each(print_message);
        Err(Failure::no("nothing was copied: use --salvage to restore the intact records"))
    }

    /// Call this when the copy is complete.
    pub(super) fn report(self, completeness: &Completeness) {
        self.removed.iter().for_each(|text| completeness.removed(text));
        if self.open_records > 0 || self.pending_offsets > 0 {
            completeness.removed(format!(
                "transactions that were open at the restore point count as aborted: the copy lacks \
                 their {} records and {} offsets of groups",
                self.open_records, self.pending_offsets
            ));
        }
        self.report_missing(completeness);
        self.damaged.iter().for_each(|text| completeness.incomplete(text));
    }

    pub(super) fn report_missing(&self, completeness: &Completeness) {
        self.missing.iter().for_each(|text| completeness.incomplete(text));
    }

    /// Adds the records that a stream is known to lack.
    pub(super) fn add_absent(
        &mut self,
        info: &StreamInfo,
        absent: &[AbsentRecords],
        start: BackupStart,
    ) {
        for AbsentRecords { sequences, count, cause, .. } in absent {
            let keys = if info.options.keys.is_some() { ", so keys can be missing" } else { "" };
            let text = format!(
                "the backup lacks {count} records of {:?}, at the offsets {}..{}{keys}: {}",
                info.name,
                sequences.start,
                sequences.end,
                reason_for(*cause)
            );
            match cause {
                UnseenCause::Dropped if start == BackupStart::OfLog => self.removed.push(text),
                UnseenCause::Dropped | UnseenCause::Compacted | UnseenCause::Gap => {
                    self.missing.push(text);
                }
                UnseenCause::Lost | UnseenCause::Damaged => self.damaged.push(text),
            }
        }
    }

    /// Adds the reasons why the choice, or the state of its streams, may be wrong.
    pub(super) fn add_doubts(&mut self, search: &Search<'_>, wanted: &Wanted, choice: &Choice) {
        if let Some((_, damage)) = search.logs.iter().flat_map(|log| &log.replayed.damaged).next() {
            print_message(format_args!(
                "warning: the backup is corrupt: {damage}. `cairnlog backup verify` lists all damage"
            ));
        }
        let (Some(flag), Some(first)) = (&choice.flag, choice.streams.first()) else {
            for log in &search.logs {
                self.add_doubts_of_log(log, search.target);
                if let Some(unseen) = log.replayed.history.unseen() {
                    let subject = format!("streams with the prefix {:?}", wanted.name);
                    self.add_unseen(&subject, &unseen, search.target);
                }
            }
            if search.target == Target::End {
                self.add_prefix_deletions(search, choice);
            }
            return;
        };

        let mut unseen_ranges = choice.streams.iter().map(|found| &found.generation.unseen);
        if let Some(unseen) = unseen_ranges.find_map(Option::as_ref) {
            self.add_unseen(&wanted.subject(), unseen, search.target);
        }
        let logs = search.logs_with(&wanted.name);
        for log in &logs {
            // A name moves only to logs with higher numbers, so the end of a lower one is
            // irrelevant.
            if log.backup.log >= first.log {
                self.add_doubts_of_log(log, search.target);
            }
        }
        if search.target != Target::End {
            return;
        }
        let generations = search.generations(&wanted.name);
        let hiding = logs.iter().find_map(|log| {
            let mut damaged = log.replayed.damaged.iter();
            damaged.find(|(lsns, _)| may_hide_generation(log.backup.log, lsns, first, generations))
        });
        let subject = wanted.subject();
        if let Some((_, damage)) = hiding {
            self.damaged.push(format!(
                "the backup may have had another generation of {subject}, but {damage}. To choose \
                 the one that was found, use {flag}"
            ));
        }
        let is_empty = choice.streams.iter().all(|found| found.generation.info.sequences.end == 0);
        if is_empty && !logs.iter().all(|log| log.replayed.is_whole) {
            self.missing.push(format!(
                "{subject} never had a record. An earlier one of that name may have been deleted \
                 in a part of the log that this backup lacks"
            ));
        }
    }

    /// Reports the deleted streams with the prefix, because a prefix selects only those that exist.
    /// One of those may have taken the name of the stream that the user wants back.
    fn add_prefix_deletions(&mut self, search: &Search<'_>, choice: &Choice) {
        let names = choice.streams.iter().map(|found| found.generation.info.name.as_str());
        let copied: BTreeSet<&str> = names.collect();
        let mut newest_left_out = None;
        for deleted in search.prefix_deletions() {
            let name = deleted.info.name.as_str();
            let event = format!("{name:?} was deleted at {}", time_of(deleted.end_ms));
            let flags = format!("--stream {name} {}", flag_for(deleted, [deleted].into_iter()));
            if copied.contains(name) {
                self.missing.push(format!(
                    "{event}, and created again: the copy has only its later records. For the \
                     earlier ones, use {flags}"
                ));
            } else {
                newest_left_out = Some(format!(
                    "deleted streams with this prefix were not copied. Most recently, {event}: to \
                     recover it, use {flags}"
                ));
            }
        }
        self.removed.extend(newest_left_out);
    }

    /// Adds the reasons why the backup of a log may lack its newest records.
    fn add_doubts_of_log(&mut self, log: &SearchedLog<'_>, target: Target) {
        let backup = log.backup;
        let number = backup.log;
        if backup.is_manifest_salvaged {
            self.damaged.push(format!(
                "log {number}: the manifest (the index of the backup) is corrupt: it was rebuilt, \
                 or an older copy of it was used, so the newest records may be missing"
            ));
        }
        if let Some(lsns) = &backup.omitted_lsns {
            self.missing.push(format!(
                "log {number}: the manifest is outdated. The intact objects that it omits were \
                 read too (LSNs {}..{}), but later records may be missing",
                lsns.start, lsns.end
            ));
        }
        if matches!(target, Target::Time(time_ms) if time_ms > backup.end_ms()) {
            self.missing.push(format!(
                "log {number}: the backup is complete only up to {}, so later records may be \
                 missing",
                time_of(backup.manifest().complete_ms)
            ));
        }
    }

    /// Adds that unseen records may have changed `subject`. That needs `--salvage` if they are lost
    /// or corrupt, or if the user has named a target.
    fn add_unseen(&mut self, subject: &str, unseen: &Unseen, target: Target) {
        let Unseen { lsns, cause, since_ms } = unseen;
        let text = format!(
            "records, settings and consumers' offsets of {subject} may be missing from the LSNs \
             {}..{}, after {}: {}",
            lsns.start,
            lsns.end,
            time_of(*since_ms),
            reason_for(*cause)
        );
        if *cause >= UnseenCause::Lost {
            self.damaged.push(text);
        } else if target == Target::End {
            self.missing.push(text);
        } else {
            let advice = "`cairnlog backup list` shows the points that can be restored";
            self.damaged.push(format!("{text}. {advice}"));
        }
    }
}

/// Whether damaged records of a log may include a generation that would rule out `chosen`.
fn may_hide_generation(log: u32, lsns: &LsnRange, chosen: &Found, generations: &[Found]) -> bool {
    let mut of_log = generations.iter().filter(|found| found.log == log);
    // The generation that had the name during all of these LSNs.
    let owner = of_log.find(|found| {
        let generation = &found.generation;
        generation.info.id < lsns.start
            && (lsns.end <= generation.end_lsn || generation.fate == Fate::Exists)
    });
    match owner {
        // The name was in use. But a stream that looks empty may have had records.
        Some(owner) => !owner.is(chosen) && owner.generation.unseen.is_some(),
        None => {
            let is_earlier = (log, lsns.end) <= (chosen.log, chosen.generation.info.id);
            lsns.end.since(lsns.start) >= GENERATION_LSNS_MIN && (chosen.exists() || !is_earlier)
        }
    }
}
