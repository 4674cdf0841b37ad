//! Decides which readers of prefixes a commit concerns, and how much of the log they may skip.
//!
//! Invariant WATCHED-PREFIXES-1. A reader skips only records that were examined while it watched,
//! and none of its prefix. Test: `a_record_ends_only_the_watches_of_its_prefixes`.
//!
//! Bounds: a changed stream costs one lookup for each distinct length of the watched prefixes.

use std::collections::{BTreeMap, HashMap};

use cairnlog_engine::Lsn;
use tokio::sync::watch;

/// `None` while a prefix has no new records. Then the LSN from which it may have some.
pub(super) type FirstChange = watch::Receiver<Option<Lsn>>;

/// The watched prefixes of one log. A prefix leaves at its first change.
#[derive(Debug, Default)]
pub(super) struct WatchedPrefixes {
    by_length: BTreeMap<usize, HashMap<String, watch::Sender<Option<Lsn>>>>,
    /// Includes the readers that were woken, because they are about to watch again.
    reader_count: usize,
}

impl WatchedPrefixes {
    pub(super) fn has_readers(&self) -> bool {
        self.reader_count > 0
    }

    pub(super) fn add_reader(&mut self, prefix: &str) -> FirstChange {
        self.reader_count += 1;
        let senders = self.by_length.entry(prefix.len()).or_default();
        senders.entry(prefix.to_owned()).or_insert_with(|| watch::Sender::new(None)).subscribe()
    }

    pub(super) fn remove_reader(&mut self, prefix: &str, first_change: FirstChange) {
        drop(first_change);
        self.reader_count -= 1;
        let Some(senders) = self.by_length.get_mut(&prefix.len()) else { return };
        if senders.get(prefix).is_some_and(watch::Sender::is_closed) {
            senders.remove(prefix);
        }
        if senders.is_empty() {
            self.by_length.remove(&prefix.len());
        }
    }

    /// Wakes the readers of all prefixes of a stream that has new records at or after `from`.
    pub(super) fn wake(&mut self, stream: &str, from: Lsn) {
        for (length, senders) in self.by_length.range_mut(..=stream.len()) {
            if let Some(prefix) = stream.get(..*length)
                && let Some(sender) = senders.remove(prefix)
            {
                sender.send_replace(Some(from));
            }
        }
    }

    /// Wakes all readers, because any stream may have new records at or after `from`.
    pub(super) fn wake_all(&mut self, from: Lsn) {
        for sender in self.by_length.values().flat_map(HashMap::values) {
            sender.send_replace(Some(from));
        }
        self.by_length.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// WATCHED-PREFIXES-1.
    #[test]
    fn a_record_ends_only_the_watches_of_its_prefixes() {
        let mut prefixes = WatchedPrefixes::default();
        let readers = ["", "é/", "é/x", "é/xy", "b"].map(|prefix| prefixes.add_reader(prefix));
        prefixes.wake("é/x", Lsn::new(5));
        prefixes.wake("é/xyz", Lsn::new(7));
        let changes = readers.map(|reader| reader.borrow().map(Lsn::get));
        assert_eq!(changes, [Some(5), Some(5), Some(5), Some(7), None]);
    }

    #[test]
    fn a_prefix_is_watched_until_its_last_reader_leaves() {
        let mut prefixes = WatchedPrefixes::default();
        let woken = prefixes.add_reader("a");
        prefixes.wake_all(Lsn::FIRST);
        let waiting = prefixes.add_reader("a");
        prefixes.remove_reader("a", woken);
        assert_eq!(prefixes.by_length.len(), 1);
        prefixes.remove_reader("a", waiting);
        assert!(prefixes.by_length.is_empty() && !prefixes.has_readers());
    }
}
