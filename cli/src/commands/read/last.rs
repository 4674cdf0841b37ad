//! `--last`: finds where the newest records of some streams begin.
//!
//! Holes, commands and `--key` make that offset unknown, so each stream is searched backward, in
//! windows that double. The cost follows the distance of the wanted records from the end.
//!
//! Bounds: memory holds the place of each wanted record, but no record.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::{ControlFlow, Range};

use cairnlog_engine::Lsn;

use super::printer::Printer;
use super::source::{Source, Step};
use crate::exit::Failure;

/// The first window has this many offsets more than the wanted records, for markers and holes.
const WINDOW_SLACK: u64 = 8;

/// Where a record is. Places sort in the order in which their records are printed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    time_ms: u64,
    lsn: Lsn,
    /// The index of its stream in the search.
    stream: usize,
    offset: u64,
}

/// Returns an offset for each range of a stream. The ranges have `count` records from these offsets
/// on that the printer selects, or all such records if there are fewer.
pub(super) fn first_offsets(
    source: &Source<'_>,
    ranges: &[(&str, Range<u64>)],
    count: u64,
    printer: &Printer<'_>,
) -> Result<Vec<u64>, Failure> {
    let mut newest: BinaryHeap<Reverse<Place>> = BinaryHeap::new();
    for (stream, (name, offsets)) in ranges.iter().enumerate() {
        let mut end = offsets.end;
        let mut window = count.saturating_add(WINDOW_SLACK);
        let mut found = 0;
        let mut has_passed_since = false;
        while found < count && end > offsets.start && !has_passed_since {
            let start = end.saturating_sub(window).max(offsets.start);
            source.read(name, &Step::of_offsets(start..end), |offset, record| {
                has_passed_since |= record.time_ms < printer.since_ms();
                if printer.selects(record) {
                    found += 1;
                    let place = Place { time_ms: record.time_ms, lsn: record.lsn, stream, offset };
                    newest.push(Reverse(place));
                    if newest.len() as u64 > count {
                        newest.pop();
                    }
                }
                ControlFlow::Continue(())
            })?;
            end = start;
            window = window.saturating_mul(2);
        }
    }

    let mut firsts: Vec<u64> = ranges.iter().map(|(_, offsets)| offsets.end).collect();
    for Reverse(place) in newest {
        firsts[place.stream] = firsts[place.stream].min(place.offset);
    }
    Ok(firsts)
}
