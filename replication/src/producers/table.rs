//! Records which producer appended which records, up to an LSN.
//!
//! [`ProducerTable`] is a function of the runs in a log. It does not know what is durable or
//! committed: the caller decides up to where it applies runs. Two nodes that applied the same runs
//! have equal tables.
//!
//! For each producer, the table contains its newest records as stretches. In a stretch, both
//! sequences and LSNs are consecutive. The sequences continue from one stretch to the next, so the
//! start of a stretch is the end of the previous one. A log that was written without such a table
//! may have gaps or repeated sequences. Then everything before the newest run is forgotten.
//!
//! - T1. Runs are applied once each, in the order of their LSNs. Asserted in `apply`.
//! - T2. For remembered records, the result is the same as that of a search through the whole log.
//!   Test: `it_equals_a_search_of_the_log`.
//! - T3. A producer with at most `APPENDS_IN_FLIGHT_MAX` unanswered appends can find all of them
//!   again, because each takes at most one stretch. Test: `a_full_window_is_remembered`.
//! - T4. A producer is forgotten only if there are too many producers, not if others have too many
//!   stretches. So a producer with a single append can repeat it after a change of leader. Test:
//!   `a_producer_with_one_append_is_remembered`.
//!
//! Limits: [`Limits`]. The least recently used producers are forgotten first.
//!
//! # Forgotten producers
//!
//! The producers that a table has forgotten, as a Bloom filter (Bloom, "Space/time trade-offs in
//! hash coding with allowable errors", 1970).
//!
//! If a producer is not in the filter, it is new, and the log need not be searched for its records.
//! Like the table, the filter is a function of the log.
//!
//! - F1. The filter contains every producer that was added. Test: `every_added_producer_is_found`.
//!
//! The filter takes [`FILTER_BYTES`], and nothing while it is empty. With 100,000 forgotten
//! producers, one in a hundred new producers is taken for a forgotten one; with a million, nearly
//! all are.
//!
//! # Encoding
//!
//! The encoding of the table of producers in a checkpoint.
//!
//! Format: magic (8 bytes), the LSN up to which runs were applied (8), whether producers were
//! forgotten (4), and if so their filter ([`FILTER_BYTES`]), then the number of producers (4). The
//! producers follow, least recently used first: id (16), the sequence after the last record (8),
//! the LSN after it (8), number of stretches (4), and for each stretch the first sequence (8) and
//! LSN (8). Numbers are little-endian. The checkpoint has a checksum, so the table has none.
//! Version 1 had no filter.
//!
//! - E1. A table decodes to itself, and encodes to the same bytes. Tests:
//!   `a_table_decodes_to_itself`, `any_bytes`.
//! - E2. Decoding never panics, and allocates at most a small multiple of the input. Test:
//!   `any_bytes`.

pub use crate::layout::Malformed;

use std::collections::{BTreeMap, HashMap, VecDeque};

use cairnlog_engine::{Lsn, LsnRange};

use crate::layout::{Decoder, Layout, UpTo, layout, put, put_count};
use crate::wire::request::APPENDS_IN_FLIGHT_MAX;

/// The maximum size of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Number of producers.
    pub producers: usize,
    /// Stretches of one producer.
    pub stretches_each: usize,
    /// Stretches of all producers, 16 bytes each.
    pub stretches: usize,
}

impl Default for Limits {
    /// 16,384 producers in about 20 MiB. Every short-lived program that appends counts as one.
    fn default() -> Limits {
        Limits { producers: 1 << 14, stretches_each: APPENDS_IN_FLIGHT_MAX, stretches: 1 << 20 }
    }
}

/// Records of one producer with consecutive sequences and LSNs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    /// Id of the producer.
    pub producer_id: u128,
    /// Sequence of the first record.
    pub first_sequence: u64,
    /// The LSNs; not empty.
    pub lsns: LsnRange,
}

/// The result of checking an append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The records follow the producer's last one. Or they are the first of a producer that the
    /// table does not contain, which may have been forgotten.
    New,
    /// The log contains the records at these LSNs.
    Duplicate(LsnRange),
    /// The log contains the records, but not at consecutive LSNs: they were split differently.
    Scattered,
    /// The log contains only the records before this sequence.
    Partial(u64),
    /// Records are missing: this sequence would be the next.
    Gap(u64),
    /// The log contained the records, but their LSNs were forgotten.
    Forgotten,
    /// The table does not contain the producer, but may have forgotten it. These are not its first
    /// records.
    Unknown,
}

/// The records of all producers, up to an LSN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducerTable {
    limits: Limits,
    end_lsn: Lsn,
    producers: HashMap<u128, Remembered>,
    /// The producers by the LSN after their last record.
    by_age: BTreeMap<Lsn, u128>,
    /// The producers with more than one stretch, by the same LSN.
    long: BTreeMap<Lsn, u128>,
    stretches: usize,
    forgotten: Forgotten,
}

/// The newest records of one producer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Remembered {
    pub(super) stretches: VecDeque<Stretch>,
    /// The sequence after the last record.
    pub(super) next_sequence: u64,
    pub(super) end_lsn: Lsn,
}

layout! {
    /// The start of a stretch. It ends where the next one starts.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) struct Stretch {
        pub(super) first_sequence: u64,
        pub(super) lsn: Lsn,
    }
}

impl Remembered {
    fn check(&self, first_sequence: u64, count: u64) -> Verdict {
        if first_sequence >= self.next_sequence {
            let is_next = first_sequence == self.next_sequence;
            return if is_next { Verdict::New } else { Verdict::Gap(self.next_sequence) };
        }
        let end_sequence = first_sequence.saturating_add(count);
        if end_sequence > self.next_sequence {
            return Verdict::Partial(self.next_sequence);
        }
        let after = self.stretches.partition_point(|s| s.first_sequence <= first_sequence);
        let Some(at) = after.checked_sub(1) else { return Verdict::Forgotten };
        let stretch = self.stretches[at];
        let stretch_end =
            self.stretches.get(after).map_or(self.next_sequence, |s| s.first_sequence);
        if end_sequence > stretch_end {
            return Verdict::Scattered;
        }
        let first = stretch.lsn.plus(first_sequence - stretch.first_sequence);
        Verdict::Duplicate(first..first.plus(count))
    }

    /// The state before the records from `end_lsn` on were applied. If it was forgotten: the
    /// sequence at which the forgotten records end.
    fn cut_back(&self, end_lsn: Lsn) -> Result<Remembered, u64> {
        let mut left = self.clone();
        while left.end_lsn > end_lsn {
            let last = left.stretches.back().copied().ok_or(left.next_sequence)?;
            if last.lsn < end_lsn {
                left.next_sequence = last.first_sequence + end_lsn.since(last.lsn);
                left.end_lsn = end_lsn;
                break;
            }
            left.stretches.pop_back();
            left.next_sequence = last.first_sequence;
            if let Some(before) = left.stretches.back() {
                left.end_lsn = before.lsn.plus(last.first_sequence - before.first_sequence);
            }
        }
        Ok(left)
    }
}

impl ProducerTable {
    /// The table of an empty log that starts at an LSN. Producers of trimmed records are unknown.
    #[must_use]
    pub fn new(limits: Limits, first_lsn: Lsn) -> ProducerTable {
        assert!(limits.producers > 0 && limits.stretches >= limits.stretches_each);
        assert!(limits.stretches_each > 0, "every producer needs one");
        ProducerTable {
            limits,
            end_lsn: first_lsn,
            producers: HashMap::new(),
            by_age: BTreeMap::new(),
            long: BTreeMap::new(),
            stretches: 0,
            forgotten: Forgotten::default(),
        }
    }

    /// All runs below this LSN were applied.
    #[must_use]
    pub fn end_lsn(&self) -> Lsn {
        self.end_lsn
    }

    /// Number of producers in the table.
    #[must_use]
    pub fn len(&self) -> usize {
        self.producers.len()
    }

    /// Whether the table has no producers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.producers.is_empty()
    }

    /// Whether the log may contain records of a producer that the table has forgotten.
    pub(crate) fn may_have_forgotten(&self, producer_id: u128) -> bool {
        !self.knows(producer_id) && self.forgotten.may_have(producer_id)
    }

    /// The sequence after a producer's last record, and the LSN of that record.
    #[must_use]
    pub fn last(&self, producer_id: u128) -> Option<(u64, LsnRange)> {
        let remembered = self.producers.get(&producer_id)?;
        let last = Lsn::new(remembered.end_lsn.get() - 1);
        Some((remembered.next_sequence, last..remembered.end_lsn))
    }

    /// Checks an append of `count` records from this sequence on.
    #[must_use]
    pub fn check(&self, producer_id: u128, first_sequence: u64, count: u64) -> Verdict {
        match self.producers.get(&producer_id) {
            Some(remembered) => remembered.check(first_sequence, count),
            None if first_sequence == 0 => Verdict::New,
            None if !self.forgotten.may_have(producer_id) => Verdict::Gap(0),
            None => Verdict::Unknown,
        }
    }

    /// Declares that there are no further runs below this LSN.
    pub fn advance(&mut self, end_lsn: Lsn) {
        self.end_lsn = self.end_lsn.max(end_lsn);
    }

    /// Applies the next run of the log.
    pub fn apply(&mut self, run: Run) {
        let Run { producer_id, first_sequence, lsns } = run;
        assert!(self.end_lsn <= lsns.start && lsns.start < lsns.end, "T1: {lsns:?}");
        self.end_lsn = lsns.end;
        let count = lsns.end.since(lsns.start);
        // No record can follow the last possible sequence. Servers refuse such appends.
        let Some(next_sequence) = first_sequence.checked_add(count) else { return };
        let remembered = self.producers.entry(producer_id).or_default();
        if !remembered.stretches.is_empty() {
            self.by_age.remove(&remembered.end_lsn);
            self.long.remove(&remembered.end_lsn);
        }
        if remembered.next_sequence != first_sequence {
            self.stretches -= remembered.stretches.len();
            remembered.stretches.clear();
        }
        if remembered.stretches.is_empty() || remembered.end_lsn != lsns.start {
            remembered.stretches.push_back(Stretch { first_sequence, lsn: lsns.start });
            self.stretches += 1;
        }
        if remembered.stretches.len() > self.limits.stretches_each {
            remembered.stretches.pop_front();
            self.stretches -= 1;
        }
        remembered.next_sequence = next_sequence;
        remembered.end_lsn = lsns.end;
        self.by_age.insert(lsns.end, producer_id);
        if remembered.stretches.len() > 1 {
            self.long.insert(lsns.end, producer_id);
        }
        self.forget();
    }

    /// The table of the log truncated at an earlier LSN, as far as its records are remembered.
    pub(crate) fn cut_back(&self, end_lsn: Lsn) -> ProducerTable {
        let mut table = ProducerTable::new(self.limits, Lsn::FIRST);
        table.forgotten = self.forgotten.clone();
        let mut kept = Vec::new();
        for (producer_id, remembered) in self.remembered() {
            match remembered.cut_back(end_lsn) {
                Ok(remembered) => kept.push((producer_id, remembered)),
                // All its records are after the truncation.
                Err(0) => {}
                Err(_) => table.forgotten.put(producer_id),
            }
        }
        kept.sort_unstable_by_key(|(_, remembered)| remembered.end_lsn);
        for (producer_id, remembered) in kept {
            table.restore(producer_id, remembered);
        }
        table.advance(end_lsn);
        table
    }

    /// Enforces the limits: forgets the least recently used producers, then the older half of the
    /// stretches of those with several.
    fn forget(&mut self) {
        let Limits { producers, stretches, .. } = self.limits;
        while self.producers.len() > producers {
            let (end_lsn, oldest_id) =
                self.by_age.pop_first().expect("every producer is listed by its age");
            self.long.remove(&end_lsn);
            let oldest =
                self.producers.remove(&oldest_id).expect("listed producers are in the table");
            self.stretches -= oldest.stretches.len();
            self.forgotten.put(oldest_id);
        }
        while self.stretches > stretches {
            let Some(oldest) = self.long.first_entry() else { break };
            let remembered =
                self.producers.get_mut(oldest.get()).expect("listed producers are in the table");
            let half = remembered.stretches.len() / 2;
            remembered.stretches.drain(..half);
            self.stretches -= half;
            if remembered.stretches.len() == 1 {
                oldest.remove();
            }
        }
    }

    /// All producers, least recently used first.
    pub(super) fn remembered(&self) -> impl Iterator<Item = (u128, &Remembered)> {
        self.by_age.values().map(|id| (*id, &self.producers[id]))
    }

    /// Restores the validated entry of a producer. Entries must be restored in the order of their
    /// age.
    pub(super) fn restore(&mut self, producer_id: u128, remembered: Remembered) {
        self.stretches += remembered.stretches.len();
        self.end_lsn = remembered.end_lsn;
        self.by_age.insert(remembered.end_lsn, producer_id);
        if remembered.stretches.len() > 1 {
            self.long.insert(remembered.end_lsn, producer_id);
        }
        let before = self.producers.insert(producer_id, remembered);
        assert!(before.is_none(), "a producer has one entry");
        self.forget();
    }

    pub(super) fn forgotten(&self) -> &Forgotten {
        &self.forgotten
    }

    pub(super) fn set_forgotten(&mut self, forgotten: Forgotten) {
        self.forgotten = forgotten;
    }

    /// Whether the table contains a producer.
    pub(super) fn knows(&self, producer_id: u128) -> bool {
        self.producers.contains_key(&producer_id)
    }
}

/// Size of a filter that is not empty.
pub(super) const FILTER_BYTES: usize = 1 << 17;
/// Number of bits that a producer sets.
const PLACES: usize = 4;

/// A set of forgotten producers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Forgotten(Vec<u8>);

impl Forgotten {
    /// A filter that contains every producer, for tables that did not record which ones they
    /// forgot.
    pub(super) fn anybody() -> Forgotten {
        Forgotten(vec![0xff; FILTER_BYTES])
    }

    /// Restores a filter from its [`bytes`](Self::bytes), which must be [`FILTER_BYTES`] long.
    pub(super) fn from_bytes(bytes: &[u8]) -> Forgotten {
        assert_eq!(bytes.len(), FILTER_BYTES, "the caller checks the length");
        Forgotten(bytes.to_vec())
    }

    /// The content; no bytes while the filter is empty.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn put(&mut self, producer_id: u128) {
        self.0.resize(FILTER_BYTES, 0);
        for (byte, bit) in places(producer_id) {
            self.0[byte] |= bit;
        }
    }

    pub(super) fn may_have(&self, producer_id: u128) -> bool {
        !self.0.is_empty() && places(producer_id).all(|(byte, bit)| self.0[byte] & bit != 0)
    }
}

/// The bits of a producer, each as the index of a byte and a mask. Ids may be small numbers, so
/// they are hashed first.
fn places(producer_id: u128) -> impl Iterator<Item = (usize, u8)> {
    // The fraction of the golden ratio, an odd number without a pattern.
    let spread = producer_id.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    let spread = (spread ^ (spread >> 64)).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    (0..PLACES).map(move |place| {
        let bits = (spread >> (128 - 24 * (place + 1))) as usize;
        (bits / 8 % FILTER_BYTES, 1 << (bits % 8))
    })
}

/// The last byte is the version.
const MAGIC: [u8; 8] = *b"CLprod\0\x02";
const MAGIC_1: [u8; 8] = *b"CLprod\0\x01";

/// Encodes a table.
#[must_use]
pub fn encode(table: &ProducerTable) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    let forgotten = table.forgotten().bytes();
    put(&(table.end_lsn(), u32::from(!forgotten.is_empty())), &mut bytes);
    bytes.extend_from_slice(forgotten);
    put_count(table.len(), &mut bytes);
    for (producer_id, remembered) in table.remembered() {
        put(&(producer_id, remembered.next_sequence, remembered.end_lsn), &mut bytes);
        put_count(remembered.stretches.len(), &mut bytes);
        remembered.stretches.iter().for_each(|stretch| put(stretch, &mut bytes));
    }
    bytes
}

/// Decodes a table. If it exceeds `limits`, the oldest entries are forgotten.
///
/// # Errors
/// [`Malformed`].
pub fn decode(bytes: &[u8], limits: Limits) -> Result<ProducerTable, Malformed> {
    let mut from = Decoder::new(bytes);
    let magic = from.bytes(MAGIC.len())?;
    if magic != MAGIC && magic != MAGIC_1 {
        return Err(Malformed::Field);
    }
    let (end_lsn, has_forgotten) = from.take()?;
    let forgotten = match has_forgotten {
        0_u32 => Forgotten::default(),
        1 if magic == MAGIC_1 => Forgotten::anybody(),
        1 => Forgotten::from_bytes(from.bytes(FILTER_BYTES)?),
        _ => return Err(Malformed::Field),
    };
    let mut table = ProducerTable::new(limits, Lsn::FIRST);
    table.set_forgotten(forgotten);
    let mut newest_lsn = Lsn::FIRST;
    for _ in 0..from.take::<u32>()? {
        let producer_id = from.take()?;
        let mut remembered = take_remembered(&mut from)?;
        if remembered.end_lsn <= newest_lsn || table.knows(producer_id) {
            return Err(Malformed::Field);
        }
        newest_lsn = remembered.end_lsn;
        let excess = remembered.stretches.len().saturating_sub(limits.stretches_each);
        remembered.stretches.drain(..excess);
        table.restore(producer_id, remembered);
    }
    from.end()?;
    if newest_lsn > end_lsn {
        return Err(Malformed::Field);
    }
    table.advance(end_lsn);
    Ok(table)
}

/// Decodes and validates the entry of one producer.
fn take_remembered(from: &mut Decoder<'_>) -> Result<Remembered, Malformed> {
    let (next_sequence, end_lsn) = from.take()?;
    let stretches: Vec<Stretch> = UpTo::<{ usize::MAX }>::take(from)?;
    let (Some(first), Some(last)) = (stretches.first(), stretches.last()) else {
        return Err(Malformed::Field);
    };
    // The next stretch continues the sequences, with records of other producers in between. Without
    // those, both would be one stretch.
    let continues = |pair: &[Stretch]| {
        distance(pair[0], pair[1]).is_some_and(|(records, lsns)| 0 < records && records < lsns)
    };
    // The last stretch must end where the producer's records end.
    let end = Stretch { first_sequence: next_sequence, lsn: end_lsn };
    let ends = distance(*last, end).is_some_and(|(records, lsns)| 0 < records && records == lsns);
    if first.lsn < Lsn::FIRST || !ends || !stretches.windows(2).all(continues) {
        return Err(Malformed::Field);
    }
    Ok(Remembered { stretches: stretches.into(), next_sequence, end_lsn })
}

/// How far sequences and LSNs are apart. `None` if they go back.
fn distance(from: Stretch, to: Stretch) -> Option<(u64, u64)> {
    let records = to.first_sequence.checked_sub(from.first_sequence)?;
    Some((records, to.lsn.get().checked_sub(from.lsn.get())?))
}

#[cfg(test)]
mod codec_tests;

#[cfg(test)]
mod tests;

#[cfg(test)]
mod forgotten_tests {
    use super::*;

    #[test]
    fn every_added_producer_is_found() {
        let ids =
            |number: u128| [number, number << 64, number << 100, number.wrapping_mul(3 << 90)];
        let mut forgotten = Forgotten::default();
        assert!(!forgotten.may_have(0));
        (1..20_000).flat_map(ids).for_each(|id| forgotten.put(id));
        assert!((1..20_000).flat_map(ids).all(|id| forgotten.may_have(id)), "F1");
        let wrong = (20_000..60_000).flat_map(ids).filter(|id| forgotten.may_have(*id)).count();
        assert!(wrong < 4 * 40_000 / 50, "{wrong}");
        assert!(Forgotten::anybody().may_have(7));
    }
}
