//! `stream erase --key`: removes the records of a key from a stream and the other partitions of its
//! topic. The key itself is never printed.
//!
//! [`FoundKey`] has the three steps: `search` counts the records, and `remove` removes them from
//! the streams. The caller then erases them from the files. At last, `check_later_records` looks
//! for records with the key that were appended meanwhile.

use std::collections::BTreeSet;
use std::time::Instant;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::KeySearch;
use cairnlog_replication::StreamInfo;

use super::partitions::Partitions;
use super::report::Report;
use super::{PROGRESS_INTERVAL, next_command};
use crate::args::EraseArgs;
use crate::exit::Failure;
use crate::output::print_message;

/// Takes one step of a search, in a directory or on a leader.
type Step<'a> = &'a dyn Fn(&KeySearch) -> Result<KeySearch, Failure>;

/// What the check of the records that were appended during an erasure needs.
pub(super) struct LaterRecords<'a> {
    pub(super) step: Step<'a>,
    pub(super) describe: &'a dyn Fn(&str) -> Result<StreamInfo, Failure>,
    /// The erasure covers the transactions that were aborted before this LSN.
    pub(super) erased_lsn: Lsn,
}

/// The finished searches for a key, one for each stream.
pub(super) struct FoundKey(Vec<KeySearch>);

impl FoundKey {
    /// Reads all streams, and changes nothing. Fails if no record has the key, or one has to stay.
    pub(super) fn search(
        args: &EraseArgs,
        partitions: Option<Partitions>,
        step: Step<'_>,
    ) -> Result<FoundKey, Failure> {
        let others = partitions.map(|topic| topic.remaining).unwrap_or_default();
        let searches = args.stream.iter().chain(&others).map(|stream| KeySearch::new(stream));
        let found = run_searches("searching", searches, step)
            .map_err(|failure| failure.with_note("nothing was changed"))?;
        if found.records() == 0 {
            let losses = found.losses().map(|loss| format!(". Also, {loss}")).collect::<Vec<_>>();
            return Err(Failure::no(format!(
                "no record has the key, so nothing was changed. The files may still have it in \
                 records that were trimmed, superseded, aborted, or removed by an earlier run. To \
                 erase those, run `{}`{}",
                next_command(args, &Report::new(args)),
                losses.concat()
            )));
        }
        Ok(found)
    }

    pub(super) fn records(&self) -> u64 {
        self.0.iter().map(KeySearch::found_records).sum()
    }

    pub(super) fn remove(&self, step: Step<'_>, report: &mut Report) -> Result<(), Failure> {
        run_searches("removing the key from", self.0.iter().map(KeySearch::removing), step)
            .map_err(|failure| {
                failure.with_note("the key is not erased: run the same command again")
            })?;
        report.set_removed_key(self.records(), self.streams());
        for loss in self.losses() {
            report.add_key_problem(loss);
        }
        Ok(())
    }

    fn streams(&self) -> BTreeSet<String> {
        self.0.iter().map(|search| search.stream().to_owned()).collect()
    }

    /// A message for each stream in which lost records could not be searched.
    fn losses(&self) -> impl Iterator<Item = String> {
        self.0.iter().filter_map(KeySearch::describe_loss)
    }

    /// Reports records with the key that were appended since the search, also aborted ones, and new
    /// records that a trim has hidden from this check. `partitions` are the present ones, because
    /// the topic may have grown.
    pub(super) fn check_later_records(
        &self,
        partitions: Result<Option<Partitions>, Failure>,
        records: &LaterRecords<'_>,
        report: &mut Report,
    ) {
        let problem = partitions
            .and_then(|partitions| self.find_later_problem(partitions, records))
            .unwrap_or_else(|failure| {
                let reason = failure.message.unwrap_or_default();
                Some(format!("cannot check the new records: {reason}"))
            });
        if let Some(problem) = problem {
            report.add_key_problem(problem);
        }
    }

    /// Why the files may still have the key. `None` if they do not.
    fn find_later_problem(
        &self,
        partitions: Option<Partitions>,
        records: &LaterRecords<'_>,
    ) -> Result<Option<String>, Failure> {
        let mut added = partitions.map(|topic| topic.remaining).unwrap_or_default();
        added.retain(|stream| self.0.iter().all(|search| search.stream() != stream.as_str()));
        let known = self.0.iter().map(KeySearch::of_later_records);
        let searches: Vec<_> = known.chain(added.iter().map(|name| KeySearch::new(name))).collect();
        let later = run_searches("checking", searches.iter().cloned(), records.step)?;
        if later.records() > 0 {
            let problem = "new records have the key: stop their writer, and erase the key again";
            return Ok(Some(problem.to_owned()));
        }
        for search in &searches {
            let info = (records.describe)(search.stream())?;
            // Records were aborted or removed by key since the erasure began. The search above has
            // skipped them, but the files still have them.
            if info.removed_records > 0 && info.revision >= records.erased_lsn {
                let with_holes = std::iter::once(search.including_holes());
                if run_searches("checking", with_holes, records.step)?.records() > 0 {
                    return Ok(Some(format!(
                        "new records of {:?} have the key, and the files keep them although they \
                         were aborted or superseded: stop their writer, and run `cairnlog stream \
                         erase` without a name",
                        search.stream()
                    )));
                }
            }
            // Describe the stream again, because a trim may have removed records before either
            // search has read them.
            if (records.describe)(search.stream())?.sequences.start > search.unread().start {
                return Ok(Some(format!(
                    "new records of {:?} were trimmed before their keys were checked, and the \
                     files still have them: stop any writer of the key, and run `cairnlog stream \
                     erase` without a name",
                    search.stream()
                )));
            }
        }
        Ok(later.losses().next())
    }
}

/// Runs the searches to their ends, with lines of progress that begin with `verb`.
fn run_searches(
    verb: &str,
    searches: impl Iterator<Item = KeySearch>,
    step: Step<'_>,
) -> Result<FoundKey, Failure> {
    let mut finished = Vec::new();
    let mut printed_at = Instant::now();
    for mut search in searches {
        while !search.is_done() {
            search = step(&search)?;
            if printed_at.elapsed() >= PROGRESS_INTERVAL {
                let unread = search.unread();
                print_message(format_args!(
                    "{verb} {}: offset {} of {}, {} records with the key",
                    search.stream(),
                    unread.start,
                    unread.end,
                    search.found_records()
                ));
                printed_at = Instant::now();
            }
        }
        finished.push(search);
    }
    Ok(FoundKey(finished))
}
