//! Decides whether a reader's position is valid in a log.
//!
//! A restore, a rollback and a forced promotion each start a [lineage](super::lineages), in which
//! new records get the LSNs and offsets of lost ones. So a position names the lineage that wrote
//! the record before it, and every kind of reader checks it with [`History::divergence`].
//!
//! Invariants
//!
//! - DIVERGENCE-1. A position is valid exactly if the log has kept the record before it, as far as
//!   the log remembers its epochs. Test: `a_position_is_valid_up_to_the_end_of_its_lineage`.
//! - DIVERGENCE-2. Logs that were restored from one backup accept each other's positions in what
//!   they share. Test: `two_restores_share_their_beginning`.
//!
//! Bounds: a history has the newest [`LINEAGES_MAX`] lineages.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::EpochEntry;
use serde::{Deserialize, Serialize};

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
    /// A digest of a lineage that has the records before the position. 0 if it is unknown.
    pub lineage: u32,
    /// The reader has seen no record from this LSN on.
    pub next_lsn: Lsn,
}

impl From<(u32, Lsn)> for HistoryPosition {
    fn from(pair: (u32, Lsn)) -> HistoryPosition {
        let (lineage, next_lsn) = pair;
        HistoryPosition { lineage, next_lsn }
    }
}

impl From<HistoryPosition> for (u32, Lsn) {
    fn from(position: HistoryPosition) -> (u32, Lsn) {
        (position.lineage, position.next_lsn)
    }
}

/// The lineages that have written a log, oldest first. The default is an unknown history, in which
/// every position is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(Vec<LineageStart>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LineageStart {
    lineage: u32,
    first_lsn: Lsn,
}

impl History {
    /// The history of a log with these epochs.
    pub fn of_epochs(epochs: &[EpochEntry]) -> History {
        let mut history = History::default();
        for entry in epochs {
            history.continue_in(lineage_digest(entry.start.lineage_id), entry.lsn);
        }
        history
    }

    /// Adds a lineage that begins at `first_lsn`, unless it is the newest one already.
    pub fn continue_in(&mut self, lineage: u32, first_lsn: Lsn) {
        if lineage == self.newest_lineage() {
            return;
        }
        if self.0.len() >= LINEAGES_MAX {
            self.0.remove(0);
        }
        self.0.push(LineageStart { lineage, first_lsn });
    }

    /// Whether the history has no lineage.
    pub fn is_unknown(&self) -> bool {
        self.0.is_empty()
    }

    /// The digest of the last lineage, or [`UNKNOWN_LINEAGE`].
    pub fn newest_lineage(&self) -> u32 {
        self.0.last().map_or(UNKNOWN_LINEAGE, |start| start.lineage)
    }

    /// The LSN from which on the history is known.
    pub fn first_lsn(&self) -> Lsn {
        self.0.first().map_or(Lsn::NONE, |start| start.first_lsn)
    }

    /// The position before `next_lsn`. It names the lineage that wrote the record before it, rather
    /// than the newest one, so that it is also valid in other logs that descend from that lineage
    /// (DIVERGENCE-2).
    pub fn position(&self, next_lsn: Lsn) -> HistoryPosition {
        let writer = self.0.iter().rfind(|start| start.first_lsn < next_lsn).or(self.0.first());
        HistoryPosition { lineage: writer.map_or(UNKNOWN_LINEAGE, |start| start.lineage), next_lsn }
    }

    /// `None` if `position` is valid in this history. Otherwise the LSN from which on this history
    /// may have other records than the reader has seen. A lineage that this history lacks shares at
    /// most the records before [`History::first_lsn`].
    pub fn divergence(&self, position: HistoryPosition) -> Option<Lsn> {
        if position.lineage == UNKNOWN_LINEAGE {
            return None;
        }
        let index = self.0.iter().rposition(|start| start.lineage == position.lineage);
        let successor = self.0.get(index.map_or(0, |index| index + 1))?;
        (position.next_lsn > successor.first_lsn).then_some(successor.first_lsn)
    }

    /// Like [`History::divergence`], for a reader that has read up to `next_lsn` in the history
    /// `seen`. It is more exact if this history lacks the reader's last lineage, because the
    /// earlier lineages in `seen` show how much the two logs share.
    pub fn divergence_from(&self, seen: &History, next_lsn: Lsn) -> Option<Lsn> {
        let mut shared_end = self.divergence(seen.position(next_lsn))?;
        for start in seen.0.iter().skip(1).filter(|start| start.first_lsn < next_lsn) {
            let earlier = seen.position(start.first_lsn);
            shared_end = shared_end.max(self.divergence(earlier).unwrap_or(earlier.next_lsn));
        }
        Some(shared_end)
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::answers::Epoch;
    use cairnlog_format::batch::EpochStart;

    use super::*;

    /// The history of epochs, each with its first LSN and its lineage.
    fn history(epochs: &[(u64, u128)]) -> History {
        let entry = |(number, &(lsn, lineage_id)): (u64, &(u64, u128))| {
            let start = EpochStart { lineage_id, incarnation: 1, nonce: 1 };
            EpochEntry::new(Epoch::new(number), Lsn::new(lsn), (1, 0), start)
        };
        History::of_epochs(&(1..).zip(epochs).map(entry).collect::<Vec<_>>())
    }

    fn divergence(history: &History, lineage_id: u128, next_lsn: u64) -> Option<u64> {
        let lineage = lineage_digest(lineage_id);
        history.divergence(HistoryPosition { lineage, next_lsn: Lsn::new(next_lsn) }).map(Lsn::get)
    }

    #[test]
    fn a_position_is_valid_up_to_the_end_of_its_lineage() {
        let log = history(&[(10, 5), (20, 5), (30, 6), (40, 7)]);
        let far = [5, 6, 7, 8].map(|lineage| divergence(&log, lineage, 99));
        assert_eq!(far, [Some(30), Some(40), None, Some(10)]);
        assert_eq!([30, 31].map(|next| divergence(&log, 5, next)), [None, Some(30)]);
        assert_eq!(divergence(&log, 8, 10), None, "the epochs of that time are trimmed");
        assert_eq!(divergence(&History::default(), 5, 99), None);
        assert_eq!(log.divergence(History::default().position(Lsn::new(99))), None);
    }

    #[test]
    fn two_restores_share_their_beginning() {
        let first = history(&[(1, 5), (30, 6)]);
        let second = history(&[(1, 5), (30, 7)]);
        assert_eq!(second.divergence(first.position(Lsn::new(30))), None);
        assert_eq!(second.divergence(first.position(Lsn::new(31))), Some(Lsn::FIRST));
        assert_eq!(second.divergence_from(&first, Lsn::new(31)), Some(Lsn::new(30)));

        let earlier = history(&[(1, 5), (12, 8)]);
        assert_eq!(earlier.divergence_from(&first, Lsn::new(12)), None);
        assert_eq!(earlier.divergence_from(&first, Lsn::new(35)), Some(Lsn::new(12)));
        let later = history(&[(1, 5), (50, 9)]);
        assert_eq!(later.divergence_from(&first, Lsn::new(35)), Some(Lsn::new(30)));
    }

    #[test]
    fn a_lineage_without_records_ends_where_it_began() {
        let log = history(&[(1, 5), (30, 6), (30, 7)]);
        assert_eq!(log.position(Lsn::new(30)).lineage, lineage_digest(5));
        assert_eq!(log.position(Lsn::new(31)).lineage, lineage_digest(7));
        assert_eq!(divergence(&log, 6, 31), Some(30));
    }

    #[test]
    fn the_oldest_lineages_are_forgotten() {
        let epochs: Vec<(u64, u128)> = (1..=100).map(|lsn| (lsn, u128::from(lsn))).collect();
        let log = history(&epochs);
        assert_eq!((log.0.len(), log.newest_lineage()), (LINEAGES_MAX, lineage_digest(100)));
    }
}
