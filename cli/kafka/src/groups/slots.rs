//! Spreads the snapshots of groups over numbered notes, the *slots*. A note is a named text of at
//! most 4 KiB in the log, so a snapshot is compressed and cut into pieces. This file does no I/O.
//!
//! A slot is emptied and used again, but never deleted: a log remembers only its latest deletions,
//! and short-lived groups must not displace those of topics.
//!
//! Invariants
//!  SLOTS-1. A snapshot is read whole or not at all, wherever its writing has ended.
//!      Test: `a_snapshot_is_read_whole_or_not_at_all`.
//!  SLOTS-2. While slots are free, a group has its old or its new snapshot, wherever the writing
//!      has ended. If it has both, either will do: no member learns of the new one before the old
//!      one is gone. Test: `a_crash_leaves_the_old_or_the_new_snapshot`.
//!
//! Bounds: [`SLOTS_MAX`] notes of 4 KiB.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

const SLOTS_MAX: usize = 8192;
/// In Base64 and with its head, a piece fits into a note.
const PIECE_BYTES: usize = 3000;
/// One append has about this size, so that it fits into a small segment.
const APPEND_BYTES: usize = 48 << 10;
/// An estimate of what an append needs for a slot, beside its text.
const SLOT_BYTES: usize = 256;
const COMPRESSION_LEVEL: i32 = 1;

/// A part of a compressed snapshot.
struct Piece {
    slot: usize,
    snapshot_id: u64,
    index: usize,
    bytes: Vec<u8>,
}

impl Piece {
    fn parse(slot: usize, text: &str) -> Option<Piece> {
        let mut words = text.split(' ');
        Some(Piece {
            slot,
            snapshot_id: words.next()?.parse().ok()?,
            index: words.next()?.parse().ok()?,
            bytes: STANDARD.decode(words.next()?).ok()?,
        })
    }
}

/// Which group has which slots.
pub(super) struct Slots {
    by_group: BTreeMap<String, Vec<usize>>,
    /// The last one is used next.
    free: Vec<usize>,
    last_snapshot_id: u64,
    /// The texts that the log may not have yet, by the name of their note.
    unwritten: BTreeMap<String, String>,
    /// The slots of replaced snapshots. They are emptied after `unwritten`, and are free then.
    outdated: BTreeSet<usize>,
}

impl Slots {
    /// Passes each whole snapshot in `notes` to `restore`, which returns the name of its group to
    /// keep it. All other slots are emptied. `id_seed` is a random number.
    pub(super) fn load(
        notes: BTreeMap<String, String>,
        id_seed: u64,
        snapshot_bytes_max: usize,
        mut restore: impl FnMut(&[u8]) -> Option<String>,
    ) -> Slots {
        let mut unwritten = BTreeMap::new();
        let mut pieces = Vec::new();
        for (name, text) in notes {
            if let Ok(slot) = name.parse::<usize>()
                && slot < SLOTS_MAX
                && !text.is_empty()
            {
                pieces.extend(Piece::parse(slot, &text));
                unwritten.insert(name, String::new());
            }
        }
        pieces.sort_by_key(|piece| (piece.snapshot_id, piece.index));

        let mut by_group = BTreeMap::new();
        let mut is_used = vec![false; SLOTS_MAX];
        for pieces in pieces.chunk_by(|a, b| a.snapshot_id == b.snapshot_id) {
            if let Some(snapshot) = assemble(pieces, snapshot_bytes_max)
                && let Some(group) = restore(&snapshot)
            {
                for piece in pieces {
                    is_used[piece.slot] = true;
                    unwritten.remove(&piece.slot.to_string());
                }
                by_group.insert(group, pieces.iter().map(|piece| piece.slot).collect());
            }
        }
        let free = (0..SLOTS_MAX).rev().filter(|slot| !is_used[*slot]).collect();
        Slots { by_group, free, last_snapshot_id: id_seed, unwritten, outdated: BTreeSet::new() }
    }

    pub(super) fn remove(&mut self, group: &str) {
        for slot in self.by_group.remove(group).unwrap_or_default() {
            self.free_at_once(slot);
        }
    }

    fn free_at_once(&mut self, slot: usize) {
        self.unwritten.insert(slot.to_string(), String::new());
        self.free.push(slot);
    }

    /// Replaces the snapshot of a group, and returns the number of its slots. If too few slots are
    /// free, returns `None`, and the group has no snapshot afterwards.
    pub(super) fn put(&mut self, group: &str, snapshot: &[u8]) -> Option<usize> {
        for slot in self.by_group.remove(group).unwrap_or_default() {
            self.unwritten.remove(&slot.to_string());
            self.outdated.insert(slot);
        }
        let packed = zstd::bulk::compress(snapshot, COMPRESSION_LEVEL).ok()?;
        let pieces = packed.chunks(PIECE_BYTES);
        let count = pieces.len();
        while self.free.len() < count {
            let slot = self.outdated.pop_first()?;
            self.free_at_once(slot);
        }
        let slots = self.free.split_off(self.free.len() - count);
        self.last_snapshot_id = self.last_snapshot_id.wrapping_add(1);
        for (index, (slot, piece)) in slots.iter().zip(pieces).enumerate() {
            let text = format!("{} {index} {}", self.last_snapshot_id, STANDARD.encode(piece));
            self.unwritten.insert(slot.to_string(), text);
        }
        self.by_group.insert(group.to_owned(), slots);
        Some(count)
    }

    pub(super) fn has_groups(&self) -> bool {
        !self.by_group.is_empty()
    }

    /// The notes for the next append. Empty if all are written.
    pub(super) fn next_write(&self) -> BTreeMap<String, String> {
        let mut notes = BTreeMap::new();
        let mut bytes = 0;
        let new = self.unwritten.iter().map(|(name, text)| (name.clone(), text.clone()));
        let emptied = self.outdated.iter().map(|slot| (slot.to_string(), String::new()));
        for (name, text) in new.chain(emptied) {
            bytes += SLOT_BYTES + text.len();
            if bytes > APPEND_BYTES {
                break;
            }
            notes.insert(name, text);
        }
        notes
    }

    pub(super) fn handle_written(&mut self, notes: &BTreeMap<String, String>) {
        for name in notes.keys() {
            self.unwritten.remove(name);
            self.free.extend(name.parse().ok().and_then(|slot| self.outdated.take(&slot)));
        }
    }
}

/// Joins and decompresses the pieces of a snapshot. `None` if one is missing. Without the last one,
/// the compressed frame is incomplete.
fn assemble(pieces: &[Piece], bytes_max: usize) -> Option<Vec<u8>> {
    let mut packed = Vec::new();
    for (index, piece) in pieces.iter().enumerate() {
        if piece.index != index {
            return None;
        }
        packed.extend_from_slice(&piece.bytes);
    }
    let decoder = zstd::stream::read::Decoder::with_buffer(packed.as_slice()).ok()?;
    let mut snapshot = Vec::new();
    decoder.take(bytes_max as u64).read_to_end(&mut snapshot).ok()?;
    Some(snapshot)
}

#[cfg(test)]
mod tests {
    use ring::rand::{SecureRandom, SystemRandom};

    use super::*;

    fn load(notes: &BTreeMap<String, String>) -> (Slots, Vec<Vec<u8>>) {
        let mut snapshots = Vec::new();
        let slots = Slots::load(notes.clone(), 7, 1 << 20, |snapshot| {
            snapshots.push(snapshot.to_vec());
            Some("g".to_owned())
        });
        (slots, snapshots)
    }

    fn write(slots: &mut Slots, notes: &mut BTreeMap<String, String>) {
        while !slots.next_write().is_empty() {
            let written = slots.next_write();
            slots.handle_written(&written);
            notes.extend(written);
        }
    }

    #[test]
    fn a_snapshot_is_read_whole_or_not_at_all() {
        let mut large = vec![0; 100_000];
        SystemRandom::new().fill(&mut large).unwrap();
        let mut notes = BTreeMap::new();
        let (mut slots, _) = load(&notes);
        assert!(slots.put("g", &large).is_some());
        write(&mut slots, &mut notes);
        assert!(notes.values().all(|text| text.len() <= 4096));
        let (slots, snapshots) = load(&notes);
        assert_eq!(snapshots, [large]);
        assert!(slots.next_write().is_empty());

        for missing in notes.keys() {
            let mut torn = notes.clone();
            torn.remove(missing);
            let (mut slots, snapshots) = load(&torn);
            assert!(snapshots.is_empty());
            write(&mut slots, &mut torn);
            assert!(torn.values().all(String::is_empty));
        }
    }

    /// SLOTS-2.
    #[test]
    fn a_crash_leaves_the_old_or_the_new_snapshot() {
        let mut versions = [vec![0; 100_000], vec![0; 150_000], vec![0; 70_000]];
        let mut notes = BTreeMap::new();
        let (mut slots, _) = load(&notes);
        for version in &mut versions {
            SystemRandom::new().fill(version).unwrap();
        }
        slots.put("g", &versions[0]).unwrap();
        write(&mut slots, &mut notes);

        for pair in versions.windows(2) {
            slots.put("g", &pair[1]).unwrap();
            while !slots.next_write().is_empty() {
                let written = slots.next_write();
                slots.handle_written(&written);
                notes.extend(written);
                let (_, found) = load(&notes);
                assert!(!found.is_empty() && found.iter().all(|one| pair.contains(one)));
            }
            assert_eq!(load(&notes).1, pair[1..]);
        }
    }

    #[test]
    fn slots_are_bounded_and_used_again() {
        let mut notes = BTreeMap::new();
        let (mut slots, _) = load(&notes);
        for number in 0..100 {
            assert!(slots.put(&number.to_string(), b"x").is_some());
            slots.remove(&number.to_string());
        }
        write(&mut slots, &mut notes);
        assert_eq!(notes, BTreeMap::from([("0".to_owned(), String::new())]));

        for number in 0..SLOTS_MAX {
            assert!(slots.put(&number.to_string(), b"x").is_some());
        }
        assert!(slots.put("further", b"x").is_none());
        assert!(slots.put("7", b"y").is_some());
    }
}
