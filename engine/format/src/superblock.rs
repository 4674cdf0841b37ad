//! The superblock: the identity of the log, and state that must survive every crash.
//!
//! This module encodes one copy. The file `superblock` has two, [`COPY_BYTES`] apart.
//! `directory::superblock` chooses the valid copy and orders the writes. Layout: FORMAT.md,
//! "Superblock".
//!
//! A cut is a truncation of the log. It is stored here until it is finished, so that recovery
//! ignores what it has discarded; such data is void. A fork is the file that keeps a copy of the
//! discarded records.

use super::batch::EpochStart;
use super::bytes::{open_block_of, put_block, seal_block, to_u32, to_usize};
use super::layout::{Decoder, Layout, Malformed, Sink, put};
use super::limits::{COUNT_MAX, all_below_count_max};
use super::segment::Trailer;
use super::version::{
    Fault, FormatLevel, LEVEL_PLAIN, LEVEL_STREAMS, MAGIC_SUPERBLOCK, VERSION, VERSION_LEVEL,
    flags_of_level, is_high_level,
};
use crate::epoch::EpochEntry;
use crate::{Epoch, Lsn, layout};

/// The size of each of the two copies.
pub const COPY_BYTES: usize = 4096;
/// Maximum length of the application's durable cell.
pub const CELL_BYTES_MAX: usize = 1024;
const CHECKSUM_AT: usize = COPY_BYTES - 4;
const VERSION_AT: usize = 4;
/// Offsets of the level and the flags. Only the version [`VERSION_LEVEL`] has them.
const LEVEL_AT: usize = 6;
const FLAGS_AT: usize = 7;
/// The flag of a log with packed segments.
const FLAG_PACKED: u8 = 1;
const CELL_LENGTH_AT: usize = 84;
const CUT_KIND_AT: usize = 1364;
const COMPACTION_AT: usize = 1384;

/// What an engine must support to read the log. An engine without that support refuses to open the
/// log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Requirements {
    /// The feature level, which determines what the log may contain.
    pub level: FormatLevel,
    /// Whether there may be packed segments.
    pub packing: bool,
}

impl Requirements {
    /// The requirements of a log that every engine can read.
    pub const NONE: Requirements = Requirements { level: FormatLevel::PLAIN, packing: false };

    /// The requirements that a valid copy of the superblock states.
    pub fn of(block: &[u8]) -> Requirements {
        if u16::from(block[VERSION_AT]) == VERSION_LEVEL {
            let flags = block[FLAGS_AT];
            let level = FormatLevel::stored_as(block[LEVEL_AT], flags);
            Requirements { level, packing: flags & FLAG_PACKED != 0 }
        } else {
            Requirements { level: FormatLevel::numbered(block[VERSION_AT]), packing: false }
        }
    }
}

layout! {
    /// What a cut keeps of the log.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub enum CutKind: u16 {
        /// Everything before the cut. The rest is in a fork, or was never acknowledged.
        #[default]
        0 => Suffix,
        /// Nothing: an installed snapshot replaces the log.
        1 => BeginsAnew,
        /// Everything before the cut. The rest is damaged, and its files are preserved under other
        /// names.
        2 => Damage,
    }

    /// A truncation point. Until the truncation is finished, batches at or after it are void if
    /// their epoch is at most `epoch`.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Cut {
        /// The first discarded LSN.
        pub lsn: Lsn,
        /// The segment of the cut; 0 if no cut is unfinished.
        pub segment: u64,
        /// The first discarded offset in that segment.
        pub offset: u64,
        /// The newest epoch that the cut makes void.
        pub epoch: Epoch,
        /// What is kept.
        pub kind: CutKind as Apart,
    }
}

impl Cut {
    /// Whether there is an unfinished cut.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.segment > 0
    }

    /// Whether an unfinished cut is replacing the log with a snapshot.
    pub fn installs_snapshot(&self) -> bool {
        self.is_pending() && self.kind == CutKind::BeginsAnew
    }

    /// Whether a watermark or checkpoint for `lsn`, written in this epoch, includes discarded
    /// records.
    #[must_use]
    pub fn voids_state(&self, lsn: Lsn, epoch: Epoch) -> bool {
        self.is_pending() && lsn > self.lsn && epoch <= self.epoch
    }

    /// Whether a trailer covers discarded batches. A trailer that ends exactly at the cut is void
    /// too, because the log continues in that segment.
    pub fn voids_trailer(&self, trailer: &Trailer) -> bool {
        self.is_pending()
            && (trailer.segment, trailer.end_offset) >= (self.segment, self.offset)
            && trailer.last_epoch <= self.epoch
    }

    /// Whether a batch of this epoch at this position was discarded.
    #[must_use]
    pub fn voids(&self, segment: u64, offset: u64, epoch: Epoch) -> bool {
        self.is_pending() && (segment, offset) >= (self.segment, self.offset) && epoch <= self.epoch
    }
}

layout! {
    /// The records to re-append after a cut in the middle of a batch. The cut removes the whole
    /// batch, so its records before the truncation point are restored from the fork file.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Restore {
        /// The end of the records to re-append; 0 if there are none. This is also the first
        /// discarded LSN, and with `epoch` it forms the fork's file name.
        pub end_lsn: Lsn,
        /// The epoch of the fork.
        pub epoch: Epoch,
    }
}

layout! {
    /// Data loss: records that were durable in this directory and are missing.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Missing {
        /// The first LSN after the lost records; 0 if there is no data loss.
        pub end_lsn: Lsn,
        /// The promised epoch when the loss was found. The lost records belong to this epoch or an
        /// older one.
        pub epoch: Epoch,
    }
}

layout! {
    /// A summary of the truncations so far, from which readers in other processes detect a new one.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Truncations {
        /// Number of truncations in this directory. Installed snapshots and discarded damage count
        /// too.
        pub count: u64,
        /// The first LSN that the last truncation discarded.
        pub last_lsn: Lsn,
    }
}

layout! {
    /// The position before the oldest segment kept. A log without any batch left continues from
    /// here. All zeros if nothing was trimmed, or if the version that trimmed did not record it.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct StoredLogStart {
        /// The end of the last batch in the previous segment.
        pub offset: u64,
        /// The epoch of that batch.
        pub epoch: Epoch,
        /// Its time.
        pub time_ms: u64,
        /// LSN of the checkpoint that came with an installed snapshot; 0 if there is none. That
        /// checkpoint is no evidence of what was durable in this directory.
        pub state_lsn: Lsn,
        /// The link of that batch in the chain of checksums.
        pub link: u32,
    }
}

layout! {
    /// The identity of a leader: one process on one replica's directory.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct LeaderId {
        /// Its node; 0 if there is none.
        pub node: u64,
        /// The incarnation of its directory.
        pub incarnation: u128,
        /// The nonce of its process.
        pub nonce: u128,
    }
}

layout! {
    /// One copy of the superblock.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Superblock {
        /// Incremented by each change. The valid copy with the higher sequence number is current.
        pub sequence: u64 as After<2>,
        /// The identity of the log on every replica. It never changes.
        pub log_id: u128,
        /// The id of the lineage. It changes when an operator forces a promotion.
        pub lineage_id: u128,
        /// The identity of this directory.
        pub incarnation: u128,
        /// How many times the log was opened for writing.
        pub start_counter: u64,
        /// The highest epoch that this replica has promised, like Raft's current term. It never
        /// decreases.
        pub promised_epoch: Epoch,
        /// Block size of the directory.
        pub block_bytes: u32,
        /// The `inflight_bytes_max` of the last writer. On disk, the 4 bytes before this field hold
        /// the length of the cell.
        pub inflight_bytes_max: u64 as After<4>,
        /// LSN of the oldest record kept.
        pub first_lsn: Lsn,
        /// The oldest segment kept.
        pub first_segment: u64,
        /// The unfinished cut, if any.
        pub cut: Cut,
        /// The application's durable cell, at most [`CELL_BYTES_MAX`].
        pub cell: Vec<u8> as Cell,
        /// The wall-clock time up to which retention by age trusts the clock; 0 if unknown, or
        /// without retention by age.
        pub age_horizon_ms: u64,
        /// Records to append again when the cut is finished.
        pub restore: Restore,
        /// The truncations so far.
        pub truncations: Truncations,
        /// The epoch of the batch before the oldest segment kept; `None` if nothing was trimmed.
        pub first_epoch: Option<EpochEntry> as FirstEpoch,
        /// The leader that the epoch was promised to. Empty in a log that is not replicated.
        pub promised_to: LeaderId,
        /// The position before the oldest segment kept.
        pub beginning: StoredLogStart,
        /// Data loss that was not yet repaired from another replica. On disk, the kind of the cut
        /// is stored in the 4 bytes before this field.
        pub missing: Missing as After<4>,
    }
}

layout! {
    /// How far this directory has compacted its log. It follows the fields of [`Superblock`].
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct CompactionState {
        /// The LSN of the newest checkpoint by which records may have been removed; 0 if none were.
        pub horizon_lsn: Lsn,
        /// No file of the directory has a record that was dead at this LSN.
        pub erased_lsn: Lsn,
        /// The rollback limit of a replica that has received a checkpoint ahead of its log: where
        /// the log ended then. Up to there, it can rebuild its state from its own checkpoints. 0
        /// once the log has reached the received checkpoint, or if the replica has given up its
        /// own.
        pub way_back_lsn: Lsn,
        /// The LSN of a received checkpoint in which compaction is off, and which therefore is no
        /// horizon; 0 if none is known to be.
        pub uncompacted_lsn: Lsn,
    }
}

impl CompactionState {
    /// The state in a valid copy of the superblock.
    pub fn of(block: &[u8]) -> Result<CompactionState, Fault> {
        Ok(Decoder::new(&block[COMPACTION_AT..]).take()?)
    }

    /// Adds the state to an encoded copy of the superblock.
    pub fn encode_into(&self, block: &mut [u8]) {
        put(self, &mut &mut block[COMPACTION_AT..]);
        seal_block(block, CHECKSUM_AT);
    }

    /// The LSN before which no state can be rebuilt from the log: the horizon of this directory, or
    /// that of a checkpoint from another replica, which may have compacted by it.
    pub fn effective_horizon_lsn(&self, superblock: &Superblock) -> Lsn {
        let state_lsn = superblock.beginning.state_lsn;
        if state_lsn == self.uncompacted_lsn {
            return self.horizon_lsn;
        }
        self.horizon_lsn.max(state_lsn)
    }
}

/// The codec of the cell: always [`CELL_BYTES_MAX`] bytes, with zeros after a shorter cell.
struct Cell;

impl Layout<Vec<u8>> for Cell {
    const BYTES_MIN: usize = CELL_BYTES_MAX;

    fn put(cell: &Vec<u8>, out: &mut impl Sink) {
        out.put_slice(cell);
        out.put_slice(&[0; CELL_BYTES_MAX][cell.len()..]);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Vec<u8>, Malformed> {
        from.bytes(CELL_BYTES_MAX).map(<[u8]>::to_vec)
    }
}

/// The codec of the first epoch, in which zeros stand for `None`.
struct FirstEpoch;

layout! {
    impl Layout<Option<EpochEntry>> for FirstEpoch as EpochEntry {
        |first| first.unwrap_or_default(),
        |first| Ok(Some(first).filter(EpochEntry::is_valid))
    }
}

impl Superblock {
    /// Whether this directory has promised an epoch to a leader. A log without replication never
    /// does.
    pub fn is_replicated(&self) -> bool {
        self.promised_to.node != 0
    }

    /// Whether the data at a position is discarded, even if it is unreadable. That is the case at
    /// and after an unfinished cut, unless records remain to be re-appended.
    pub fn is_discarded(&self, segment: u64, offset: u64) -> bool {
        let Superblock { cut, restore, .. } = self;
        cut.is_pending()
            && restore.end_lsn == Lsn::NONE
            && (segment, offset) >= (cut.segment, cut.offset)
    }

    /// The identity of an epoch that this directory starts. `nonce` is the random number that was
    /// drawn when the log was opened.
    pub fn epoch_start(&self, nonce: u128) -> EpochStart {
        EpochStart { lineage_id: self.lineage_id, incarnation: self.incarnation, nonce }
    }

    /// Encodes the copy for a log with these requirements.
    pub fn encode(&self, requirements: Requirements, block: &mut [u8]) {
        let Requirements { level, packing } = requirements;
        assert!(block.len() == COPY_BYTES && self.cell.len() <= CELL_BYTES_MAX);
        // Without packing, a level below `VERSION_LEVEL` is stored as the version itself.
        let version =
            if packing { VERSION_LEVEL } else { VERSION_LEVEL.min(level.number().into()) };
        put_block(MAGIC_SUPERBLOCK, version, self, block, CHECKSUM_AT);
        if version == VERSION_LEVEL {
            block[LEVEL_AT] = level.number();
            block[FLAGS_AT] = level.flags() | if packing { FLAG_PACKED } else { 0 };
        }
        // These two fields are not stored where `layout!` would put them.
        put(&to_u32(self.cell.len()), &mut &mut block[CELL_LENGTH_AT..]);
        put(&self.cut.kind, &mut &mut block[CUT_KIND_AT..]);
        seal_block(block, CHECKSUM_AT);
    }

    /// Decodes a copy.
    ///
    /// # Errors
    /// The [`Fault`] that makes the copy invalid.
    pub fn decode(block: &[u8]) -> Result<Superblock, Fault> {
        let versions = [VERSION, LEVEL_STREAMS.into(), VERSION_LEVEL];
        let mut superblock: Superblock =
            open_block_of(&versions, block, COPY_BYTES, MAGIC_SUPERBLOCK)?;
        if u16::from(block[VERSION_AT]) == VERSION_LEVEL {
            let level = block[LEVEL_AT];
            let flags = block[FLAGS_AT];
            // A lower level needs this version only if the log has packed segments.
            let is_packed_low_level =
                flags == FLAG_PACKED && [LEVEL_PLAIN, LEVEL_STREAMS].contains(&level);
            let has_unknown_flags = flags & !(FLAG_PACKED | flags_of_level(level.into())) != 0;
            if has_unknown_flags || !(is_packed_low_level || is_high_level(level.into())) {
                // A newer engine wrote this. Report its level and flags as the unsupported version.
                return Err(Fault::Version(u16::from_le_bytes([level, flags])));
            }
        }

        let cell_bytes: u32 = Decoder::new(&block[CELL_LENGTH_AT..]).take()?;
        superblock.cell.truncate(to_usize(cell_bytes.into()));
        superblock.cut.kind = Decoder::new(&block[CUT_KIND_AT..]).take()?;
        let is_valid = to_usize(cell_bytes.into()) <= CELL_BYTES_MAX && superblock.is_valid();
        if is_valid { Ok(superblock) } else { Err(Fault::Field) }
    }

    fn is_valid(&self) -> bool {
        let Superblock { cut, restore, truncations, beginning, missing, .. } = self;
        let lsns =
            [cut.lsn, restore.end_lsn, truncations.last_lsn, beginning.state_lsn, missing.end_lsn];
        let epochs =
            [self.promised_epoch, cut.epoch, restore.epoch, beginning.epoch, missing.epoch];
        all_below_count_max(lsns.map(Lsn::get))
            && all_below_count_max(epochs.map(Epoch::get))
            && all_below_count_max([self.sequence, self.start_counter, truncations.count])
            && all_below_count_max([cut.segment, cut.offset, beginning.offset])
            && (1..COUNT_MAX).contains(&self.first_segment)
            && (1..COUNT_MAX).contains(&self.first_lsn.get())
            && (cut.kind == CutKind::Suffix || cut.is_pending())
            && super::block_bytes_are_possible(self.block_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::EpochStart;
    use crate::version::{LEVEL_10, LEVEL_ENVELOPES, LEVEL_MAX};

    fn with_every_field_set() -> Superblock {
        Superblock {
            sequence: 9,
            log_id: 1,
            lineage_id: 2,
            incarnation: 3,
            start_counter: 4,
            promised_epoch: Epoch::new(5),
            promised_to: LeaderId { node: 1, incarnation: 3, nonce: 8 },
            block_bytes: 4096,
            inflight_bytes_max: 6,
            first_lsn: Lsn::new(7),
            first_segment: 8,
            beginning: StoredLogStart {
                offset: 9,
                epoch: Epoch::new(10),
                link: u32::MAX,
                time_ms: 11,
                state_lsn: Lsn::new(12),
            },
            cut: Cut {
                lsn: Lsn::new(1),
                segment: 1,
                offset: 4096,
                epoch: Epoch::new(2),
                kind: CutKind::Damage,
            },
            missing: Missing { end_lsn: Lsn::new(8), epoch: Epoch::new(2) },
            restore: Restore { end_lsn: Lsn::new(3), epoch: Epoch::new(2) },
            truncations: Truncations { count: 2, last_lsn: Lsn::new(3) },
            first_epoch: Some(EpochEntry {
                epoch: Epoch::new(1),
                lsn: Lsn::new(2),
                segment: 3,
                offset: 4096,
                start: EpochStart { lineage_id: 2, incarnation: 3, nonce: 4 },
            }),
            age_horizon_ms: 10,
            cell: b"applied=7".to_vec(),
        }
    }

    #[test]
    fn round_trip_and_every_flipped_bit() {
        let superblock = with_every_field_set();
        let mut block = vec![0; COPY_BYTES];
        let numbered = FormatLevel::numbered;
        let ten_with_streams = numbered(LEVEL_10).join(FormatLevel::WITH_STREAMS);
        for (level, packing, version) in [
            (FormatLevel::PLAIN, false, [1, 0, 0, 0]),
            (FormatLevel::PLAIN, true, [4, 0, 1, 1]),
            (numbered(LEVEL_STREAMS), false, [3, 0, 0, 0]),
            (numbered(LEVEL_STREAMS), true, [4, 0, 3, 1]),
            (numbered(4), false, [4, 0, 4, 0]),
            (numbered(4), true, [4, 0, 4, 1]),
            (numbered(LEVEL_ENVELOPES), false, [4, 0, 5, 0]),
            (FormatLevel::WITH_STREAMS, false, [4, 0, 9, 0]),
            (numbered(LEVEL_10), false, [4, 0, 10, 0]),
            (numbered(LEVEL_10), true, [4, 0, 10, 1]),
            (ten_with_streams, false, [4, 0, 10, 2]),
            (ten_with_streams, true, [4, 0, 10, 3]),
        ] {
            superblock.encode(Requirements { level, packing }, &mut block);
            assert_eq!(block[VERSION_AT..VERSION_AT + 4], version);
            assert_eq!(Superblock::decode(&block).as_ref(), Ok(&superblock));
            assert_eq!(Requirements::of(&block), Requirements { level, packing });
        }
        // A newer engine has written it.
        superblock
            .encode(Requirements { level: numbered(LEVEL_MAX + 1), packing: false }, &mut block);
        assert_eq!(Superblock::decode(&block), Err(Fault::Version(u16::from(LEVEL_MAX) + 1)));
        for level_and_flags in [[9, 2], [10, 4]] {
            block[LEVEL_AT..LEVEL_AT + 2].copy_from_slice(&level_and_flags);
            seal_block(&mut block, CHECKSUM_AT);
            assert!(matches!(Superblock::decode(&block), Err(Fault::Version(_))));
        }
        superblock.encode(Requirements::NONE, &mut block);
        for bit in 0..block.len() * 8 {
            block[bit / 8] ^= 1 << (bit % 8);
            assert!(Superblock::decode(&block).is_err(), "bit {bit} was not detected");
            block[bit / 8] ^= 1 << (bit % 8);
        }
        assert_eq!(Superblock::decode(&[0; COPY_BYTES]), Err(Fault::Magic));
    }

    #[test]
    fn a_cut_voids_older_epochs_after_it() {
        let lsn = Lsn::new(5);
        let epoch = Epoch::new(3);
        let cut = Cut { lsn, segment: 2, offset: 8192, epoch, kind: CutKind::Suffix };
        assert!(cut.voids(2, 8192, Epoch::new(3)));
        assert!(cut.voids(3, 4096, Epoch::new(1)));
        assert!(!cut.voids(2, 8192, Epoch::new(4)));
        assert!(!cut.voids(2, 4096, Epoch::new(3)));
        assert!(!Cut::default().voids(1, 4096, Epoch::new(1)));
    }
}
