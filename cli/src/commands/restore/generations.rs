//! Chooses among the generations of a name: the topics or streams that have had it, one after the
//! other. A target is the point that `--to-time` or `--to-lsn` names; without one, the restore goes
//! to the end of the backup (`Target::End`).
//!
//! Invariants, with their tests in cli/tests/backup/single_streams.rs
//!  GENERATIONS-1. Without a target, a generation is chosen only if no other one had records.
//!      Test: `each_printed_point_selects_its_generation`.
//!  GENERATIONS-2. A printed flag restores every record of its generation. Same test.

use cairnlog_backup::Target;
use cairnlog_engine::streams::RESERVED_PREFIX;
use cairnlog_engine::streams::server::{Fate, Generation};
use cairnlog_kafka::{RESTORING_TYPE, Topic};

use super::losses::Losses;
use super::search::{Found, Search};
use super::selection::{DELETED_ADVICE, Wanted};
use crate::commands::backup::local_time;
use crate::exit::Failure;
use crate::output::print_message;

/// The streams to copy.
pub(super) struct Choice {
    /// The partitions of a topic in order, or one stream, or the streams with a prefix.
    pub(super) streams: Vec<Found>,
    /// The flag that selects the same streams. `None` for a prefix.
    pub(super) flag: Option<String>,
}

/// One generation of the wanted topic or stream.
struct Candidate<'a> {
    /// The stream itself, or partition 0 of the topic.
    first: &'a Found,
    /// The partitions that the backup knows, with `first`.
    streams: Vec<&'a Found>,
}

impl<'a> Candidate<'a> {
    fn of(first: &'a Found, search: &'a Search<'_>, wanted: &Wanted) -> Candidate<'a> {
        let mut streams = vec![first];
        for name in later_partitions(first, wanted) {
            streams.extend(partition_of(first, &name, search));
        }
        Candidate { first, streams }
    }

    fn had_records(&self) -> bool {
        !self.is_unfinished() && self.streams.iter().any(|found| had_records(found))
    }

    /// Whether it is a copy that a restore has not completed.
    fn is_unfinished(&self) -> bool {
        self.first.generation.info.settings.has_type(RESTORING_TYPE)
    }

    fn flag(&self) -> String {
        let of_log = self.streams.iter().filter(|found| found.log == self.first.log);
        flag_for(&self.first.generation, of_log.map(|found| &found.generation))
    }

    fn describe(&self) -> String {
        let generation = &self.first.generation;
        let infos = self.streams.iter().map(|found| &found.generation.info);
        let records: u64 = infos.map(|info| info.kept_records()).sum();
        let origin = if is_copy(generation) { "restored" } else { "created" };
        let created = time_of(generation.info.created_ms);
        format!("{records} records, {origin} at {created}, {}", describe_fate(generation))
    }
}

/// Whether a restore has created the stream.
pub(super) fn is_copy(generation: &Generation) -> bool {
    generation.first_content_type.as_ref().is_some_and(|text| text.starts_with(RESTORING_TYPE))
}

/// The `--to-time` or `--to-lsn` that restores `first` as it was at its end (GENERATIONS-2).
/// `streams` are its partitions in the same log.
pub(super) fn flag_for<'a>(
    first: &Generation,
    mut streams: impl Iterator<Item = &'a Generation>,
) -> String {
    // A time cannot separate a deletion from the records of the same millisecond.
    let same_millisecond = first.end_ms_lsn..first.end_lsn;
    if streams.any(|one| same_millisecond.contains(&one.info.id.max(one.info.last_lsn))) {
        format!("--to-lsn {}", first.end_lsn)
    } else {
        format!("--to-time {}", time_of(first.end_ms))
    }
}

fn describe_fate(generation: &Generation) -> String {
    let time = time_of(generation.end_ms);
    match generation.fate {
        Fate::Exists => "not deleted at the end of the backup".to_owned(),
        Fate::Deleted => format!("deleted at {time}"),
        Fate::Vanished => format!("deleted after {time}"),
    }
}

pub(super) fn time_of(time_ms: u64) -> String {
    local_time(time_ms).unwrap_or_else(|| "an unknown time".to_owned())
}

fn had_records(found: &Found) -> bool {
    found.generation.info.sequences.end > 0
}

fn later_partitions(first: &Found, wanted: &Wanted) -> Vec<String> {
    if wanted.topic.is_none() {
        return Vec::new();
    }
    Topic::of(&first.generation.info).streams().into_iter().skip(1).collect()
}

/// The generations of a partition that have existed together with partition 0, the oldest first.
fn contemporaries<'a>(first: &Found, name: &str, search: &'a Search<'_>) -> Vec<&'a Found> {
    let overlaps =
        |found: &&Found| found.begins_before_end_of(first) && first.begins_before_end_of(found);
    search.generations(name).iter().filter(overlaps).collect()
}

/// The generation of the partition `name` that belongs to the topic of `first`: the newest one.
/// Without a target, the newest that had records is preferred.
fn partition_of<'a>(first: &Found, name: &str, search: &'a Search<'_>) -> Option<&'a Found> {
    let contemporaries = contemporaries(first, name, search);
    let newest = contemporaries.last().copied();
    if search.target != Target::End {
        return newest;
    }
    contemporaries.into_iter().rfind(|found| had_records(found)).or(newest)
}

/// Whether the wanted stream or one of its partitions does not exist at the target. The search must
/// then cover the whole backup to find its deletion.
pub(super) fn needs_deletions(search: &Search<'_>, wanted: &Wanted) -> bool {
    match search.find(&wanted.name) {
        Some(first) => {
            later_partitions(&first, wanted).iter().any(|name| search.find(name).is_none())
        }
        None => !is_folder(search, wanted),
    }
}

/// Whether streams exist below `NAME/`, so that `--stream NAME` may be meant as a prefix.
fn is_folder(search: &Search<'_>, wanted: &Wanted) -> bool {
    wanted.topic.is_none() && search.list(&wanted.folder()).next().is_some()
}

/// Chooses the streams to copy: one generation of the name, or else all streams with it as their
/// prefix. The result has no streams if the backup does not know the name.
pub(super) fn choose(
    search: &Search<'_>,
    wanted: &Wanted,
    losses: &mut Losses,
) -> Result<Choice, Failure> {
    // These streams hold the state of the servers that wrote the backup.
    if wanted.name.starts_with(RESERVED_PREFIX) {
        return Ok(Choice { streams: Vec::new(), flag: None });
    }
    let generations = search.generations(&wanted.name).iter();
    let candidates: Vec<_> = generations.map(|one| Candidate::of(one, search, wanted)).collect();
    let chosen = if search.target == Target::End {
        choose_without_target(&candidates, search, wanted, losses)?
    } else {
        choose_at_target(&candidates, search, wanted)?
    };
    if matches!(search.target, Target::Lsn(_)) && search.logs.len() > 1 {
        check_one_log(chosen.is_some(), search, wanted)?;
    }
    let Some(chosen) = chosen else {
        let streams = if wanted.topic.is_some() { None } else { Some(search.list(&wanted.name)) };
        return Ok(Choice { streams: streams.into_iter().flatten().collect(), flag: None });
    };
    check_partitions(chosen.first, search, wanted, losses)?;
    let streams = chosen.streams.iter().map(|found| (*found).clone()).collect();
    Ok(Choice { streams, flag: Some(chosen.flag()) })
}

/// The generation that exists at the target. Fails if it was deleted before. `None` if the name is
/// a prefix, or unknown.
fn choose_at_target<'c, 'a>(
    candidates: &'c [Candidate<'a>],
    search: &Search<'_>,
    wanted: &Wanted,
) -> Result<Option<&'c Candidate<'a>>, Failure> {
    let existing = candidates.iter().find(|candidate| candidate.first.exists());
    if existing.is_some() || is_folder(search, wanted) {
        return Ok(existing);
    }
    let with_records = candidates.iter().rfind(|candidate| candidate.had_records());
    if let Some(deleted) = with_records.or(candidates.last()) {
        return Err(deleted_failure(deleted, wanted));
    }
    if search.unknown_deletions(&wanted.name).is_empty() {
        return Ok(None);
    }
    Err(Failure::no(format!("{} was deleted {DELETED_ADVICE}", wanted.subject())))
}

/// The only generation that had records, or else an empty one. Fails, with a list, if the choice is
/// ambiguous (GENERATIONS-1). `None` if the name is a prefix, or unknown.
fn choose_without_target<'c, 'a>(
    candidates: &'c [Candidate<'a>],
    search: &Search<'_>,
    wanted: &Wanted,
    losses: &mut Losses,
) -> Result<Option<&'c Candidate<'a>>, Failure> {
    let existing = candidates.iter().find(|candidate| candidate.first.exists());
    let is_folder = existing.is_none() && is_folder(search, wanted);
    let with_records: Vec<_> = candidates.iter().filter(|one| one.had_records()).collect();
    let unknown_deletions = search.unknown_deletions(&wanted.name);
    if !unknown_deletions.is_empty() || with_records.len() + usize::from(is_folder) > 1 {
        let failure = list_generations(&with_records, &unknown_deletions, wanted);
        let advice = format!("for the streams below it, use --stream {}", wanted.folder());
        return Err(if is_folder { failure.with_note(&advice) } else { failure });
    }
    if is_folder {
        return Ok(None);
    }

    // Clients create an empty successor by using the name. It lacks the settings of the original.
    let oldest = candidates.iter().find(|candidate| !candidate.is_unfinished());
    let empty = if wanted.keeps_offsets { oldest } else { existing };
    let Some(chosen) = with_records.first().copied().or(empty).or(candidates.last()) else {
        return Ok(None);
    };
    let subject = wanted.subject();
    if !chosen.first.exists() {
        if !wanted.keeps_offsets {
            return Err(deleted_failure(chosen, wanted));
        }
        let fate = describe_fate(&chosen.first.generation);
        print_message(format_args!("{subject} was {fate}: restoring the records before that"));
    } else if wanted.keeps_offsets {
        losses.removed(format!(
            "{subject} still exists at the end of the backup, so the copy lacks any later records \
             and changes. `cairnlog backup list` shows the age of the backup"
        ));
    }
    Ok(Some(chosen))
}

fn deleted_failure(deleted: &Candidate<'_>, wanted: &Wanted) -> Failure {
    Failure::no(format!(
        "{} was {}, before the restore point: to recover it, restore again with {}",
        wanted.subject(),
        describe_fate(&deleted.first.generation),
        deleted.flag()
    ))
}

/// Prints a line for each generation, and returns the refusal.
fn list_generations(
    with_records: &[&Candidate<'_>],
    unknown_deletions: &[u64],
    wanted: &Wanted,
) -> Failure {
    let subject = wanted.subject();
    for time_ms in unknown_deletions {
        print_message(format_args!(
            "{subject} was deleted at {}, and cannot be restored as it was then, because the \
             backup has neither its creation nor a checkpoint with it",
            time_of(*time_ms)
        ));
    }
    for candidate in with_records {
        print_message(format_args!("{} restores {}", candidate.flag(), candidate.describe()));
    }
    if with_records.is_empty() {
        return Failure::no("nothing was copied: use an older backup");
    }
    Failure::no(format!(
        "nothing was copied, because {subject} was deleted, and its name was used again: repeat \
         the command with the flag of the generation that you want"
    ))
}

/// Each log has its own LSNs, so an LSN must select a single stream.
fn check_one_log(is_chosen: bool, search: &Search<'_>, wanted: &Wanted) -> Result<(), Failure> {
    let logs = search.logs.iter().filter(|log| log.replayed.history.find(&wanted.name).is_some());
    if is_chosen && logs.count() == 1 {
        return Ok(());
    }
    Err(Failure::no(format!(
        "cannot restore to an LSN, because the backup has several logs, each with its own LSNs, \
         and {} is not in exactly one of them at that LSN: restore to a time instead",
        wanted.subject()
    )))
}

/// Fails if a partition is unknown, and reports those that were deleted on their own.
fn check_partitions(
    first: &Found,
    search: &Search<'_>,
    wanted: &Wanted,
    losses: &mut Losses,
) -> Result<(), Failure> {
    for name in later_partitions(first, wanted) {
        let Some(chosen) = partition_of(first, &name, search) else {
            let text = format!("the partition {name:?} was deleted {DELETED_ADVICE}");
            return Err(Failure::no(text));
        };
        if search.target != Target::End {
            if !chosen.exists() {
                let fate = describe_fate(&chosen.generation);
                losses.removed(format!(
                    "the partition {name:?} was {fate}: the copy has its records before that"
                ));
            }
            continue;
        }
        let contemporaries = contemporaries(first, &name, search);
        if let [oldest, _, ..] = contemporaries[..] {
            let fate = describe_fate(&oldest.generation);
            let event = format!("the partition {name:?} was {fate}, and created again");
            let mut others = contemporaries.iter().filter(|other| !other.is(chosen));
            match others.rfind(|other| had_records(other)) {
                Some(Found { generation, .. }) => losses.missing(format!(
                    "{event}: the copy has only its later records. For the earlier ones, use {}",
                    flag_for(generation, [generation].into_iter())
                )),
                None => losses.removed(event),
            }
        }
    }
    Ok(())
}
