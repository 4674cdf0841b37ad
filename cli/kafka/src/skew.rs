//! Records in each partition how far the timestamps of its producers were ahead of the server.
//!
//! A search by time bisects the stream time: a record's timestamp, corrected so that it never
//! decreases and is not after the record's arrival. So the search must begin earlier by this
//! *skew*. Assuming an hour everywhere would make it read an hour of records.
//!
//! The skew is rounded up to one of three classes, and stored as a note, which is a named text in
//! the options of a stream. Each class has its own note, so that concurrent producers cannot
//! replace a greater skew by a smaller one.
//!
//! Invariants
//!  SKEW-1. The note is stored before the batch that needs it. Test:
//!      `a_search_finds_a_record_from_a_fast_clock` in tests/kafka.

use cairnlog_replication::StreamInfo;

/// The skew that a search allows for in every partition, in addition to the noted one.
const USUAL_MS: u64 = 1000;
/// A batch needs a new note if its skew exceeds the noted one by more than this. The rest of
/// [`USUAL_MS`] is for the difference between the clocks of this node and of the leader.
const UNNOTED_MS_MAX: u64 = 500;
/// A greater skew is not noted. One timestamp in microseconds would slow all later searches.
pub(super) const SKEW_MS_MAX: u64 = 3_600_000;
/// The name of each note, and the skew that it covers.
const CLASSES: [(&str, u64); 3] =
    [("kafka.skew.10s", 10_000), ("kafka.skew.3m", 180_000), ("kafka.skew.1h", SKEW_MS_MAX)];
/// The text of these notes, for the operator who sees one.
pub(super) const NOTE_TEXT: &str = "a producer's clock was ahead";

pub(super) fn is_note(name: &str) -> bool {
    CLASSES.iter().any(|(note, _)| *note == name)
}

/// Whether `note` covers a greater skew than `other`.
pub(super) fn exceeds(note: &str, other: &str) -> bool {
    let class_of = |name| CLASSES.iter().position(|(note, _)| *note == name);
    class_of(note) > class_of(other)
}

fn noted_ms(info: &StreamInfo) -> u64 {
    let noted = CLASSES.iter().rfind(|(note, _)| info.options.notes.contains_key(*note));
    noted.map_or(0, |(_, skew_ms)| *skew_ms)
}

/// By how much a timestamp of this partition can exceed the stream time of its record.
pub(super) fn bound_ms(info: &StreamInfo) -> u64 {
    noted_ms(info) + USUAL_MS
}

/// The note to add before storing a timestamp that is this far ahead of the clock. `None` if the
/// present notes cover it, or if it exceeds `SKEW_MS_MAX`.
pub(super) fn missing_note(info: &StreamInfo, ahead_ms: u64) -> Option<&'static str> {
    // The first condition spares most batches the search among the notes.
    if ahead_ms <= UNNOTED_MS_MAX || ahead_ms <= noted_ms(info) + UNNOTED_MS_MAX {
        return None;
    }
    CLASSES.iter().find(|(_, skew_ms)| ahead_ms <= *skew_ms).map(|(note, _)| *note)
}
