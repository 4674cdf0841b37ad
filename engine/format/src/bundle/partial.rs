//! Removes records from a bundle, and reads a *partial* bundle: one that has lost records.
//!
//! The result has to fit where the bundle was, but a record that is removed from Kafka's encoding
//! can lengthen its frame, because it breaks a repetition. No consumer gets the frame of a partial
//! bundle, so it has a denser encoding: three columns of numbers, and then the keys, values and
//! headers of the kept records. A removed record leaves nothing in it, not even its timestamp.
//!
//! Invariants
//!  BUNDLE-4. The kept records expand to the same bytes as before, with the same stream times. For
//!      ordinary data the bundle does not grow. Test: `an_erasure_fits_for_ordinary_data`.
//!
//! Bounds: four times the length of the records, and a context of zstd. That has up to 50 MiB at
//! the last level, which only a bundle that fits at no other level needs.

use super::kafka::{KeptRecord, RecordContent};
use super::{
    BUNDLE_HEAD_BYTES, Bundle, BundleCodec, BundleHead, RecordEncoder, StreamClock, margin_bytes,
};
use crate::batch::RECORD_PREFIX_BYTES;
use crate::bytes::{put_varint, to_u32};
use crate::envelope::Input;
use crate::version::Fault;

/// The levels of zstd that are tried in turn.
const LEVELS: [i32; 4] = [1, 3, 9, 19];
/// The dense encoding can shrink regular records to almost nothing, and the next removal can make
/// them irregular. So the margin of a partial bundle has this much more for each kept record.
const MARGIN_BYTES_PER_RECORD: usize = 2;

impl Bundle<'_> {
    /// Whether the bundle still has each of its records. Decompresses it only if it has some.
    ///
    /// # Errors
    /// As for [`Bundle::expand`].
    pub fn kept_records(&self) -> Result<Vec<bool>, Fault> {
        let mut is_kept = vec![self.head.is_complete(); self.head.record_count as usize];
        if !self.head.is_complete() {
            self.read_records(&self.unpack()?, |record| is_kept[record.index as usize] = true)?;
        }
        Ok(is_kept)
    }

    /// Encodes the bundle with only the records whose flag in `stays` is set, without a length
    /// prefix. The result is longer than the bundle only if no level of zstd makes it fit.
    ///
    /// # Errors
    /// As for [`Bundle::expand`].
    ///
    /// # Panics
    /// Unless `stays` has a flag for each record, and at least one of them is not set.
    pub fn keep_only(&self, stays: &[bool]) -> Result<Vec<u8>, Fault> {
        assert!(stays.len() == self.head.record_count as usize && stays.contains(&false));
        let mut columns = Columns::new(&self.head);
        if stays.contains(&true) {
            let mut clock = self.head.clock();
            self.read_records(&self.unpack()?, |record| {
                let time_ms = clock.advance(record.timestamp, record.raise_ms).explicit_ms;
                if stays[record.index as usize] {
                    columns.add(record, time_ms);
                }
            })?;
        }
        if columns.timestamps.is_empty() {
            return Ok(head_without_records(self.head.record_count).encode().to_vec());
        }

        let (mut head, unpacked) = columns.finish(&self.head);
        let frame = compress_into(&unpacked, self.stored_bytes - BUNDLE_HEAD_BYTES)?;
        head.compressed_bytes = to_u32(frame.len());
        if !head.is_valid() {
            return Err(Fault::Bundle);
        }
        let mut stored = [&head.encode()[..], &frame].concat();
        let margin = margin_bytes(frame.len(), head.kept_count)
            + MARGIN_BYTES_PER_RECORD * head.kept_count as usize;
        stored.resize((stored.len() + margin).min(self.stored_bytes).max(stored.len()), 0);
        Ok(stored)
    }
}

/// The whole of a bundle that has lost all its records.
fn head_without_records(record_count: u32) -> BundleHead {
    BundleHead {
        record_count,
        kept_count: 0,
        unpacked_bytes: 0,
        expanded_bytes: to_u32(record_count as usize * RECORD_PREFIX_BYTES),
        compressed_bytes: 0,
        codec: BundleCodec::Zstd,
        has_floor: false,
        base_timestamp: 0,
        greatest_timestamp: 0,
        clock_ms: 0,
        previous_ms: 0,
    }
}

/// The first frame of at most `bytes_max`, or else the shortest one.
fn compress_into(unpacked: &[u8], bytes_max: usize) -> Result<Vec<u8>, Fault> {
    let mut shortest: Option<Vec<u8>> = None;
    for level in LEVELS {
        let frame = zstd::bulk::compress(unpacked, level).map_err(|_| Fault::Bundle)?;
        if frame.len() <= bytes_max {
            return Ok(frame);
        }
        shortest = shortest.filter(|other| other.len() <= frame.len()).or(Some(frame));
    }
    Ok(shortest.expect("there is a level"))
}

/// Collects the kept records for a partial bundle.
struct Columns {
    /// For each record, the number of removed ones directly before it. Encoded.
    skips: Vec<u8>,
    timestamps: Vec<u64>,
    /// For each record, [`KeptRecord::raise_ms`]. Encoded.
    raises: Vec<u8>,
    contents: Vec<u8>,
    next_index: u32,
    /// The clock of a reader, who sees only the kept records.
    clock: StreamClock,
    /// The length of their envelopes and bodies.
    record_bytes: usize,
    encoder: RecordEncoder,
    /// The last record in its expanded form.
    expanded: Vec<u8>,
}

impl Columns {
    fn new(old: &BundleHead) -> Columns {
        Columns {
            skips: Vec::new(),
            timestamps: Vec::new(),
            raises: Vec::new(),
            contents: Vec::new(),
            next_index: 0,
            clock: old.clock(),
            record_bytes: 0,
            encoder: RecordEncoder::default(),
            expanded: Vec::new(),
        }
    }

    /// Adds a record, which has to keep the stream time `time_ms`.
    fn add(&mut self, record: &KeptRecord<'_>, time_ms: u64) {
        let raise_ms = time_ms - self.clock.advance(record.timestamp, 0).explicit_ms;
        self.clock.time.explicit_ms = time_ms;
        put_varint((record.index - self.next_index).into(), &mut self.skips);
        self.timestamps.push(record.timestamp);
        put_varint(raise_ms, &mut self.raises);
        self.contents.extend_from_slice(record.content.encoded);
        self.next_index = record.index + 1;

        self.expanded.clear();
        let place = self.encoder.put(record, self.clock.time, &mut self.expanded);
        self.record_bytes += place.stored().len();
    }

    /// The new head, without the length of the frame, and the content of the frame.
    fn finish(self, old: &BundleHead) -> (BundleHead, Vec<u8>) {
        let base_timestamp = self.timestamps.iter().copied().min().unwrap_or(0);
        let mut unpacked = self.skips;
        for timestamp in &self.timestamps {
            put_varint(timestamp - base_timestamp, &mut unpacked);
        }
        unpacked.extend_from_slice(&self.raises);
        unpacked.extend_from_slice(&self.contents);

        let prefix_bytes = old.record_count as usize * RECORD_PREFIX_BYTES;
        let head = BundleHead {
            kept_count: to_u32(self.timestamps.len()),
            unpacked_bytes: to_u32(unpacked.len()),
            expanded_bytes: to_u32(prefix_bytes + self.record_bytes),
            codec: BundleCodec::Zstd,
            base_timestamp,
            greatest_timestamp: self.timestamps.iter().copied().max().unwrap_or(0),
            ..*old
        };
        (head, unpacked)
    }
}

/// Shows each kept record of a partial bundle to `visit`. `None` if `unpacked` is malformed.
pub(super) fn read_records<'a>(
    unpacked: &'a [u8],
    head: &BundleHead,
    mut visit: impl FnMut(&KeptRecord<'a>),
) -> Option<()> {
    let mut contents = Input(unpacked);
    let mut skips = take_column(&mut contents, head.kept_count)?;
    let mut timestamps = take_column(&mut contents, head.kept_count)?;
    let mut raises = take_column(&mut contents, head.kept_count)?;
    let mut next_index: u32 = 0;
    for _ in 0..head.kept_count {
        let skipped = u32::try_from(skips.take_number().ok()?).ok()?;
        let index = next_index.checked_add(skipped).filter(|index| *index < head.record_count)?;
        let timestamp = head.base_timestamp.checked_add(timestamps.take_number().ok()?)?;
        let raise_ms = raises.take_number().ok()?;
        let content = RecordContent::take(&mut contents)?;
        visit(&KeptRecord { index, timestamp, raise_ms, content });
        next_index = index + 1;
    }
    contents.0.is_empty().then_some(())
}

/// Moves `input` past `count` numbers, and returns where they begin.
fn take_column<'a>(input: &mut Input<'a>, count: u32) -> Option<Input<'a>> {
    let column = *input;
    for _ in 0..count {
        input.take_number().ok()?;
    }
    Some(column)
}
