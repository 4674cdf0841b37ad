//! `--last`: finds where the newest records of some streams begin.
//!
//! That offset cannot be computed, because records may have been removed, or may not be printed
//! (commands, other keys than `--key`). So each stream is searched backward, in windows of offsets
//! that double. The cost follows the distance of the wanted records from the end.
//!
//! Bounds: memory holds the place of each wanted record, but no record.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::{ControlFlow, Range};

use cairnlog_engine::Lsn;

use super::format::OutputRecord;
use super::printer::Printer;
use super::source::{Source, Step};
use crate::exit::Failure;

/// The first window has this many offsets more than the wanted records, to allow for the markers of
/// transactions and for removed records.
const WINDOW_SLACK: u64 = 8;

/// Where a record is. Places sort in the order in which their records are printed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    time_ms: u64,
    lsn: Lsn,
    /// The index of its stream in the search.
    stream: usize,
    offset: u64,
}

/// Returns the offset at which to start in each range, so that the printer selects the newest
/// `count` records of all ranges together, or all records if there are fewer.
pub(super) fn first_offsets(
    source: &Source<'_>,
    ranges: &[(&str, Range<u64>)],
    count: u64,
    printer: &Printer<'_>,
) -> Result<Vec<u64>, Failure> {
    let mut search = Search { source, printer, count, newest: BinaryHeap::new() };
    let mut unread: Vec<Unread<'_>> = (0..)
        .zip(ranges)
        .map(|(stream, (name, offsets))| Unread {
            stream,
            name,
            offsets: offsets.clone(),
            before: None,
            window: count.saturating_add(WINDOW_SLACK),
        })
        .collect();
    // The streams take turns, so that those without the key are read only as far as the others.
    while count > 0 && !unread.is_empty() {
        for one in &mut unread {
            search.read_window(one)?;
        }
        unread.retain(|one| search.needs(one));
    }

    let mut firsts: Vec<u64> = ranges.iter().map(|(_, offsets)| offsets.end).collect();
    for Reverse(place) in search.newest {
        firsts[place.stream] = firsts[place.stream].min(place.offset);
    }
    Ok(firsts)
}

/// The part of a stream that the search has not reached.
struct Unread<'a> {
    stream: usize,
    name: &'a str,
    offsets: Range<u64>,
    /// The oldest record that was read. The unread ones sort before it.
    before: Option<Place>,
    /// How many offsets the next read covers.
    window: u64,
}

struct Search<'a> {
    source: &'a Source<'a>,
    printer: &'a Printer<'a>,
    count: u64,
    /// The `count` newest selected records so far, with the oldest one on top.
    newest: BinaryHeap<Reverse<Place>>,
}

impl Search<'_> {
    /// Whether the unread records may be among the wanted ones.
    fn needs(&self, unread: &Unread<'_>) -> bool {
        let is_full = self.newest.len() as u64 >= self.count;
        let oldest_wanted = self.newest.peek().filter(|_| is_full);
        let is_too_old = unread.before.is_some_and(|before| {
            before.time_ms < self.printer.since_ms()
                || oldest_wanted.is_some_and(|Reverse(wanted)| before <= *wanted)
        });
        !unread.offsets.is_empty() && !is_too_old
    }

    /// Reads the newest window of unread offsets, and doubles the window. After an error, discards
    /// what it has read, and narrows the range or the window for another attempt.
    fn read_window(&mut self, unread: &mut Unread<'_>) -> Result<(), Failure> {
        let Range { start: first, end } = unread.offsets;
        let start = end.saturating_sub(unread.window).max(first);
        if start >= end {
            return Ok(());
        }
        let before = unread.before;
        let read =
            self.source.read(unread.name, &Step::of_offsets(start..end), |offset, record| {
                let OutputRecord { time_ms, lsn, .. } = *record;
                let place = Place { time_ms, lsn, stream: unread.stream, offset };
                unread.before = Some(unread.before.map_or(place, |before| before.min(place)));
                if self.printer.selects(record) {
                    self.newest.push(Reverse(place));
                    if self.newest.len() as u64 > self.count {
                        self.newest.pop();
                    }
                }
                ControlFlow::Continue(())
            });
        let Err(failure) = read else {
            unread.offsets.end = start;
            unread.window = unread.window.saturating_mul(2);
            return Ok(());
        };

        // Retention or a deletion may have removed the start of the window.
        let kept = self.source.info(unread.name)?.map_or(end, |info| info.sequences.start);
        if kept > start {
            unread.offsets.start = kept;
        } else if end - start > 1 {
            // The lost or damaged records may be older than the wanted ones.
            unread.window = (end - start) / 2;
        } else {
            return Err(failure);
        }
        unread.before = before;
        self.newest.retain(|Reverse(place)| place.stream != unread.stream || place.offset >= end);
        Ok(())
    }
}
