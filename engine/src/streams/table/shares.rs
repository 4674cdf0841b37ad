//! Tracks, for one stream, the records and consumer offsets that belong to open transactions.
//!
//! A transaction can span streams. Its [`Share`] in one of them has the records that it has
//! appended there, and the offsets that it will commit for the stream's consumers. An abort turns
//! these records into holes.
//!
//! The *stable end* of a stream is its first record in an open transaction, or else its end.
//!
//! Invariant SHARES-1. An abort removes only records of its own share, so none before the stable
//! end. Test: `transactions_match_their_model` in tests/streams/transactions.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Holes, Stream};
use crate::Lsn;
use crate::format::bytes::to_u64;
use crate::streams::operation::transaction::{PendingOffset, SentLsn};

/// An upper bound for the record that marks the end of a transaction in a stream, with its run.
const MARKER_BYTES: u64 = 96;
/// An upper bound for the commit of an offset with its run, without the texts.
const COMMIT_BYTES: u64 = 192;

/// The part of one transaction in one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::streams) struct Share {
    /// The sequence numbers of its records, which are no holes yet: `Holes` serves as a set of
    /// ranges. A trim may have passed them.
    pub(in crate::streams) ranges: Holes,
    /// The length of these records.
    pub(in crate::streams) bytes: u64,
    /// At most one for each consumer.
    pub(in crate::streams) offsets: Vec<PendingOffset>,
}

impl Share {
    /// Replaces an earlier offset of the same consumer.
    pub(in crate::streams) fn set_offset(&mut self, offset: &PendingOffset) {
        self.offsets.retain(|earlier| earlier.consumer != offset.consumer);
        self.offsets.push(offset.clone());
    }

    /// An upper bound for the bytes that are appended for this share of the named stream when its
    /// transaction ends: a marker record, and the commits of its offsets.
    pub(in crate::streams) fn end_bytes(&self, stream: &str) -> u64 {
        let commit_bytes = |offset: &PendingOffset| {
            COMMIT_BYTES
                + json_bytes(stream)
                + json_bytes(&offset.consumer)
                + json_bytes(&offset.metadata)
        };
        let committed = self.offsets.iter().filter(|offset| !offset.is_superseded());
        MARKER_BYTES + committed.map(commit_bytes).sum::<u64>()
    }

    /// Its first record that the stream still has.
    pub(in crate::streams) fn first_sequence_in(&self, stream: &Stream) -> Option<u64> {
        self.ranges.ranges_from(stream.first_sequence).next().map(|range| range.start)
    }
}

/// An upper bound for the length of a text in JSON.
pub(super) fn json_bytes(text: &str) -> u64 {
    let escaped = text.bytes().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\')).count();
    to_u64(text.len() + 5 * escaped)
}

/// The shares of one stream, by the stream id of their transactional id. Readers copy a stream
/// often, so copies share the map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::streams) struct Shares(Option<Arc<BTreeMap<Lsn, Share>>>);

impl Shares {
    pub(in crate::streams) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(in crate::streams) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |map| map.len())
    }

    pub(in crate::streams) fn get(&self, key: Lsn) -> Option<&Share> {
        self.0.as_ref()?.get(&key)
    }

    pub(in crate::streams) fn iter(&self) -> impl Iterator<Item = (Lsn, &Share)> {
        self.0.iter().flat_map(|map| map.iter()).map(|(key, share)| (*key, share))
    }

    pub(in crate::streams) fn offsets(&self) -> impl Iterator<Item = &PendingOffset> {
        self.iter().flat_map(|(_, share)| &share.offsets)
    }

    /// `None` removes the share. Returns the previous one.
    pub(super) fn set(&mut self, key: Lsn, share: Option<Share>) -> Option<Share> {
        let map = Arc::make_mut(self.0.get_or_insert_default());
        let before = match share {
            Some(share) => map.insert(key, share),
            None => map.remove(&key),
        };
        if map.is_empty() {
            self.0 = None;
        }
        before
    }

    /// Lists the rivals: the offsets of a consumer that has one in several shares. They are in the
    /// order in which they were sent, each as a share that has only that offset, without its
    /// metadata.
    fn order_of_rivals(&self) -> Vec<(Lsn, Share)> {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for offset in self.offsets() {
            *counts.entry(offset.consumer.as_str()).or_default() += 1;
        }
        let mut rivals = Vec::new();
        for (key, share) in self.iter() {
            for offset in &share.offsets {
                if offset.sent.0.is_some() && counts[offset.consumer.as_str()] > 1 {
                    rivals.push((key, offset));
                }
            }
        }
        rivals.sort_by_key(|(_, offset)| offset.sent.0);

        let mut entries = Vec::new();
        for (key, offset) in rivals {
            let offsets = vec![PendingOffset::new(&offset.consumer, offset.next, "")];
            entries.push((key, Share { offsets, ..Share::default() }));
        }
        entries
    }
}

/// Writes the entries of `order_of_rivals`, and then the real shares. Version 0.1.4 keeps only the
/// last entry of each key, so it ignores the former.
impl Serialize for Shares {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let order = self.order_of_rivals();
        serializer.collect_seq(order.iter().map(|(key, share)| (*key, share)).chain(self.iter()))
    }
}

impl<'de> Deserialize<'de> for Shares {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Shares, D::Error> {
        let entries = Vec::<(Lsn, Share)>::deserialize(deserializer)?;
        let mut map: BTreeMap<Lsn, Share> = BTreeMap::new();
        for (index, (key, entry)) in entries.into_iter().enumerate().rev() {
            let Some(share) = map.get_mut(&key) else {
                map.insert(key, entry);
                continue;
            };
            let consumer = entry.offsets.first().map(|offset| &offset.consumer);
            for offset in share.offsets.iter_mut().filter(|one| Some(&one.consumer) == consumer) {
                // Each listed offset has had a record, so later offsets get higher LSNs.
                offset.sent = SentLsn(Some(Lsn::new(to_u64(index))));
            }
        }
        Ok(Shares((!map.is_empty()).then(|| Arc::new(map))))
    }
}

impl Stream {
    pub(in crate::streams) fn shares(&self) -> &Shares {
        static NONE: Shares = Shares(None);
        self.extras.as_ref().map_or(&NONE, |extras| &extras.shares)
    }

    /// The first record in an open transaction.
    pub(in crate::streams) fn first_open_sequence(&self) -> Option<u64> {
        let firsts = self.shares().iter().filter_map(|(_, share)| share.first_sequence_in(self));
        firsts.min().filter(|first| *first < self.next_sequence)
    }

    pub(crate) fn stable_end(&self) -> u64 {
        self.first_open_sequence().unwrap_or(self.next_sequence)
    }

    /// Whether the end of a transaction is going to append a marker.
    pub(in crate::streams) fn awaits_marker(&self) -> bool {
        self.shares().iter().any(|(_, share)| !share.ranges.is_empty())
    }

    /// Turns the records of one of the stream's shares into holes, with the operation at `lsn`.
    pub(super) fn abort(&mut self, lsn: Lsn, share: &Share) {
        let stable = 0..self.stable_end();
        let stable_holes = self.holes().count_in(&stable);
        let old_count = self.holes().count();
        let aborted = share.ranges.within(&self.sequences());
        self.add_aborted(lsn, &aborted);

        let removed = self.holes().count() - old_count;
        assert!(
            removed <= aborted.count() && self.holes().count_in(&stable) == stable_holes,
            "SHARES-1: the abort at LSN {lsn} removes other records of stream {}",
            self.id
        );
        self.subtract_removed_bytes(&share.ranges, share.bytes, removed);
    }

    /// Aborts all open transactions in a clone of the stream, as if by an operation at `lsn`, the
    /// end of its log.
    pub(in crate::streams) fn abort_all(&mut self, lsn: Lsn) {
        let shares = self.shares().clone();
        for (_, share) in shares.iter().filter(|(_, share)| !share.ranges.is_empty()) {
            self.abort(lsn, share);
        }
        self.change_extras(|extras| extras.shares = Shares::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_rival_offsets_is_saved_so_that_version_0_1_4_skips_it() {
        let mut shares = Shares::default();
        for (key, sent) in [(1, [("g", 12), ("h", 13)]), (2, [("g", 11), ("h", 14)])] {
            let mut share = Share::default();
            for (consumer, lsn) in sent {
                let sent = SentLsn(Some(Lsn::new(lsn)));
                share.set_offset(&PendingOffset { sent, ..PendingOffset::new(consumer, 7, "m") });
            }
            shares.set(Lsn::new(key), Some(share));
        }
        let json = serde_json::to_string(&shares).unwrap();

        let loaded: Shares = serde_json::from_str(&json).unwrap();
        assert_eq!(loaded, shares);
        let ranks: Vec<_> = loaded.offsets().map(|offset| offset.sent.0.map(Lsn::get)).collect();
        assert_eq!(ranks, [1, 2, 0, 3].map(Some));
        assert_eq!(serde_json::to_string(&loaded).unwrap(), json);

        let entries: Vec<(Lsn, Share)> = serde_json::from_str(&json).unwrap();
        assert_eq!(Shares(Some(Arc::new(BTreeMap::from_iter(entries)))), shares);
    }
}
