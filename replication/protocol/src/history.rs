//! Decides whether a reader's position is valid in a log.
//!
//! A restore, a rollback and a forced promotion each start a [lineage](super::lineages), in which
//! new records get the LSNs and offsets of lost ones. A return to a disk snapshot does the same
//! within its lineage, and starts only an epoch. So a position names the *writer* of the record
//! before it: the mark of its epoch (see `marks`), or below format level 10 its lineage. Every kind
//! of reader checks it with [`History::divergence`] or [`History::divergence_from`].
//!
//! Invariants
//!
//! - DIVERGENCE-1. A position is valid exactly if the log has kept the record before it, as far as
//!   the log remembers its epochs. Tests: `a_position_is_valid_up_to_the_end_of_its_lineage`,
//!   `a_position_is_valid_up_to_the_end_of_its_epoch`.
//! - DIVERGENCE-2. Logs that were restored from one backup accept each other's positions in what
//!   they share. Test: `two_restores_share_their_beginning`.
//!
//! Bounds: a history has the newest [`LINEAGES_MAX`] lineages.

mod marks;
#[cfg(test)]
mod tests;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::{Epoch, EpochEntry};
use serde::{Deserialize, Serialize};

use self::marks::Marks;
use super::lineages::LINEAGES_MAX;

/// The digest that stands for an unknown lineage.
pub const UNKNOWN_LINEAGE: u32 = 0;

/// A digest of a lineage in at most eight digits, for use in the read positions that clients store.
/// It is never [`UNKNOWN_LINEAGE`].
pub fn lineage_digest(lineage_id: u128) -> u32 {
    1 + u32::try_from(lineage_id % 99_999_999).expect("an eight-digit number fits in u32")
}

/// A position between two records of a log, with the history to which it belongs. It must stay
/// serialized as a pair, because clients have stored positions in that format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "(u32, Lsn)", into = "(u32, Lsn)")]
pub struct HistoryPosition {
    /// The mark of an epoch, or the digest of a lineage, that has the records before the position.
    /// 0 if it is unknown.
    pub writer: u32,
    /// The reader has seen no record from this LSN on.
    pub next_lsn: Lsn,
}

impl From<(u32, Lsn)> for HistoryPosition {
    fn from(pair: (u32, Lsn)) -> HistoryPosition {
        let (writer, next_lsn) = pair;
        HistoryPosition { writer, next_lsn }
    }
}

impl From<HistoryPosition> for (u32, Lsn) {
    fn from(position: HistoryPosition) -> (u32, Lsn) {
        (position.writer, position.next_lsn)
    }
}

/// The lineages and the epochs that have written a log. The default is an unknown history, in which
/// every position is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<SentLineage>", into = "Vec<SentLineage>")]
pub struct History {
    /// Oldest first.
    lineages: Vec<LineageStart>,
    marks: Marks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LineageStart {
    lineage: u32,
    first_lsn: Lsn,
}

/// Release 0.1.5 expects a history to be a list of lineages, and ignores unknown fields. So the
/// marks travel in the last entry of that list.
#[derive(Serialize, Deserialize)]
struct SentLineage {
    lineage: u32,
    first_lsn: Lsn,
    #[serde(default, skip_serializing_if = "Marks::is_empty")]
    marks: Marks,
}

impl From<Vec<SentLineage>> for History {
    fn from(sent: Vec<SentLineage>) -> History {
        let mut history = History::default();
        for SentLineage { lineage, first_lsn, marks } in sent {
            history.lineages.push(LineageStart { lineage, first_lsn });
            history.marks = marks;
        }
        history
    }
}

impl From<History> for Vec<SentLineage> {
    fn from(history: History) -> Vec<SentLineage> {
        let mut sent = Vec::new();
        for LineageStart { lineage, first_lsn } in history.lineages {
            sent.push(SentLineage { lineage, first_lsn, marks: Marks::default() });
        }
        if let Some(last) = sent.last_mut() {
            last.marks = history.marks;
        }
        sent
    }
}

impl History {
    /// The history of a log with these epochs.
    pub fn of_epochs(epochs: &[EpochEntry]) -> History {
        let mut history = History { lineages: Vec::new(), marks: Marks::of_epochs(epochs) };
        for entry in epochs {
            history.add_lineage(lineage_digest(entry.start.lineage_id), entry.lsn);
        }
        history
    }

    /// Adds a lineage that has no epoch yet, and begins at `first_lsn`. Does nothing if it is the
    /// newest one already.
    pub fn continue_in(&mut self, lineage: u32, first_lsn: Lsn) {
        if lineage != self.newest_lineage() {
            self.add_lineage(lineage, first_lsn);
            self.marks.end_at(first_lsn);
        }
    }

    fn add_lineage(&mut self, lineage: u32, first_lsn: Lsn) {
        if lineage == self.newest_lineage() {
            return;
        }
        if self.lineages.len() >= LINEAGES_MAX {
            self.lineages.remove(0);
        }
        self.lineages.push(LineageStart { lineage, first_lsn });
    }

    /// Whether the history has no lineage.
    pub fn is_unknown(&self) -> bool {
        self.lineages.is_empty()
    }

    /// The digest of the last lineage, or [`UNKNOWN_LINEAGE`].
    pub fn newest_lineage(&self) -> u32 {
        self.lineages.last().map_or(UNKNOWN_LINEAGE, |start| start.lineage)
    }

    /// The last epoch, or [`Epoch::NONE`].
    pub fn newest_epoch(&self) -> Epoch {
        self.marks.newest_epoch()
    }

    /// The serial of the last epoch: a number that rises when the log may have lost records.
    pub fn newest_serial(&self) -> Option<u32> {
        self.marks.newest_serial()
    }

    /// Where the epochs with this serial end: [`Lsn::MAX`] for the newest one. One that is older
    /// than the listed serials ends where they begin. `None` if the log has lost all these epochs.
    pub fn end_of_serial(&self, serial: u32) -> Option<Lsn> {
        self.marks.end_of_serial(serial)
    }

    /// The LSN from which on the history is known.
    pub fn first_lsn(&self) -> Lsn {
        self.lineages.first().map_or(Lsn::NONE, |start| start.first_lsn)
    }

    /// The records before this LSN are committed, so a failover cannot change their epochs.
    pub fn commit_lsn(&self) -> Lsn {
        self.marks.commit_lsn
    }

    /// See [`History::commit_lsn`]. It must be read before the epochs.
    pub fn set_commit_lsn(&mut self, commit_lsn: Lsn) {
        self.marks.commit_lsn = commit_lsn;
    }

    /// Whether the log has format level 10, at which all nodes accept marks in positions.
    pub fn has_level_10(&self) -> bool {
        self.marks.has_level_10
    }

    /// See [`History::has_level_10`].
    pub fn set_level_10(&mut self) {
        self.marks.has_level_10 = true;
    }

    /// The position before `next_lsn`, with the mark of the epoch that wrote the record before it.
    /// The caller must know that this history has that epoch. For an epoch that the history has
    /// forgotten, this is the [`History::lineage_position`].
    pub fn marked_position(&self, next_lsn: Lsn) -> HistoryPosition {
        match self.marks.mark_before(next_lsn) {
            Some(writer) => HistoryPosition { writer, next_lsn },
            None => self.lineage_position(next_lsn),
        }
    }

    /// The position before `next_lsn`, with the lineage that wrote the record before it. Unlike the
    /// newest lineage, that is also valid in other logs that descend from it (DIVERGENCE-2).
    pub fn lineage_position(&self, next_lsn: Lsn) -> HistoryPosition {
        let start = self.lineages.iter().rfind(|start| start.first_lsn < next_lsn);
        let writer = start.or(self.lineages.first()).map_or(UNKNOWN_LINEAGE, |start| start.lineage);
        HistoryPosition { writer, next_lsn }
    }

    /// `None` if `position` is valid in this history. Otherwise the LSN from which on this history
    /// may have other records than the reader has seen. A writer that this history lacks shares at
    /// most the records before [`History::first_lsn`].
    pub fn divergence(&self, position: HistoryPosition) -> Option<Lsn> {
        if let Some(end_lsn) = self.marks.end_of(position.writer) {
            return (position.next_lsn > end_lsn).then_some(end_lsn);
        }
        let is_lineage = self.lineages.iter().any(|start| start.lineage == position.writer);
        if !is_lineage && self.marks.has_forgotten_epoch_before(position.next_lsn) {
            return None;
        }
        self.lineage_divergence(position)
    }

    /// [`History::divergence`] for a position that names a lineage.
    fn lineage_divergence(&self, position: HistoryPosition) -> Option<Lsn> {
        if position.writer == UNKNOWN_LINEAGE {
            return None;
        }
        let index = self.lineages.iter().rposition(|start| start.lineage == position.writer);
        let successor = self.lineages.get(index.map_or(0, |index| index + 1))?;
        (position.next_lsn > successor.first_lsn).then_some(successor.first_lsn)
    }

    /// Like [`History::divergence`], for a reader that has read up to `next_lsn` in the history
    /// `seen`. It is more exact if this history lacks the reader's last writer, because the earlier
    /// ones in `seen` show how much the two logs share.
    pub fn divergence_from(&self, seen: &History, next_lsn: Lsn) -> Option<Lsn> {
        let of_lineages = self.lineage_divergence_from(seen, next_lsn);
        let of_epochs = self.marks.divergence_from(&seen.marks, next_lsn);
        let of_epochs = of_epochs.map(|lsn| lsn.max(self.first_lsn()));
        of_lineages.into_iter().chain(of_epochs).min()
    }

    fn lineage_divergence_from(&self, seen: &History, next_lsn: Lsn) -> Option<Lsn> {
        let mut shared_end = self.lineage_divergence(seen.lineage_position(next_lsn))?;
        for start in seen.lineages.iter().skip(1).filter(|start| start.first_lsn < next_lsn) {
            let earlier = seen.lineage_position(start.first_lsn);
            let end_lsn = self.lineage_divergence(earlier).unwrap_or(earlier.next_lsn);
            shared_end = shared_end.max(end_lsn);
        }
        Some(shared_end)
    }

    /// Replaces the history of a reader before `next_lsn` by that of its new server, from which it
    /// does not [diverge](History::divergence_from).
    pub fn move_to(&mut self, of_server: History, next_lsn: Lsn) {
        // An empty node has no history. The reader needs its own for the next node.
        if of_server.is_unknown() {
            return;
        }
        // The new server may know of fewer commits.
        let commit_lsn = of_server.commit_lsn().max(self.commit_lsn().min(next_lsn));
        *self = of_server;
        self.set_commit_lsn(commit_lsn);
    }

    /// Notes that a reader has received a committed record. Returns false if this history lacks
    /// its epoch, as after a failover. The reader must then request the history again, before it
    /// returns that record.
    pub fn accepts_committed(&mut self, lsn: Lsn, epoch: Epoch) -> bool {
        self.marks.accepts_committed(lsn, epoch)
    }
}
