//! Finds the sequence number that lies a given number of readable records from another one, by
//! bisection and without I/O. Plain addition would be wrong in a stream with holes: ranges of
//! sequence numbers whose records were removed by key or aborted. All other records are "kept".

use std::ops::Range;

use crate::streams::table::Stream;

impl Stream {
    /// The sequence number from which a read gets the last `count` kept records before `end`.
    pub(in crate::streams) fn sequence_before_last(&self, end: u64, count: u64) -> u64 {
        let later = self.first_sequence.min(end)..end;
        first_where(later, |start| self.kept_in(start + 1..end) < count)
    }

    /// The sequence number that follows the next `count` kept records from `start` on, or else the
    /// end of the stream.
    pub(in crate::streams) fn sequence_after_next(&self, start: u64, count: u64) -> u64 {
        first_where(start..self.next_sequence, |end| self.kept_in(start..end) >= count)
    }

    /// The start of the hole that reaches up to `sequence`, or `sequence` if there is none.
    pub(in crate::streams) fn before_hole(&self, sequence: u64) -> u64 {
        if sequence == 0 || !self.holes().contains(sequence - 1) {
            return sequence;
        }
        first_where(self.first_sequence..sequence, |start| self.kept_in(start..sequence) == 0)
    }

    fn kept_in(&self, sequences: Range<u64>) -> u64 {
        sequences.end - sequences.start - self.holes().count_in(&sequences)
    }
}

/// The first number for which a monotonic condition holds, or else the end of the range.
fn first_where(mut range: Range<u64>, holds: impl Fn(u64) -> bool) -> u64 {
    while !range.is_empty() {
        let middle = range.start + (range.end - range.start) / 2;
        if holds(middle) {
            range.end = middle;
        } else {
            range.start = middle + 1;
        }
    }
    range.end
}
