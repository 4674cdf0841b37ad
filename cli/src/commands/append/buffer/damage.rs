//! Finds the extent of corruption in the local log of `append --buffer`, so that sending can resume
//! at the next readable line. Each line is one record.

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::{Log, Lsn};

/// The result of trying to read one line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Probe {
    /// The line is readable, or lies at the end of the buffer.
    NoDamage,
    /// The lines before this LSN are unreadable.
    DamageUpTo(Lsn),
    /// The rest of this segment is unreadable. The LSN at which the segment ends is unknown.
    DamageToSegmentEnd(u64),
}

fn probe(log: &Log, line: Lsn) -> Result<Probe, ReadError> {
    let mut records = log.iter(line..)?;
    match records.next() {
        None | Some(Ok(_)) => Ok(Probe::NoDamage),
        Some(Err(ReadError::Lost { range })) => Ok(Probe::DamageUpTo(range.end)),
        Some(Err(ReadError::Corrupt(damage))) => Ok(records
            .damaged_to()
            .map_or(Probe::DamageToSegmentEnd(damage.segment), Probe::DamageUpTo)),
        Some(Err(ReadError::Missing { segment, .. })) => Ok(Probe::DamageToSegmentEnd(segment)),
        // An I/O error may be transient, so it is not treated as damage.
        Some(Err(error)) => Err(error),
    }
}

/// Returns the LSN at which the damage that covers `line` ends, or `None` if `line` is intact.
pub(super) fn end_of_damage(log: &Log, line: Lsn) -> Result<Option<Lsn>, ReadError> {
    let first_probe = probe(log, line)?;
    match first_probe {
        Probe::NoDamage => return Ok(None),
        Probe::DamageUpTo(end) => return Ok(Some(end)),
        Probe::DamageToSegmentEnd(_) => {}
    }
    // Find the end of the segment by binary search, because each probe may read the whole segment.
    let mut damaged = line;
    let mut end = log.durable_lsn();
    while end.since(damaged) > 1 {
        let middle = damaged.plus(end.since(damaged) / 2);
        if probe(log, middle)? == first_probe {
            damaged = middle;
        } else {
            end = middle;
        }
    }
    Ok(Some(end))
}
