//! Decides which writes may be compressed on their way to the followers, and lets the followers
//! share the result. No I/O or clock.
//!
//! Bounds: compressed copies are kept for at most [`KEPT_BYTES_MAX`] of writes. The second call of
//! `sweep` after a write drops its copy.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use cairnlog_client::wire::compressed::{Compression, SharedLz4};
use cairnlog_engine::replica::LogPosition;

/// The sizes of the writes that may be compressed. For a shorter write, the trip to another thread
/// and back costs more than compression saves. Compressing a longer one would delay its first
/// packet for too long.
const LARGE_BYTES: RangeInclusive<usize> = 64 << 10..=4 << 20;
/// Enough for a follower that gets its data a few milliseconds later.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// After a write that did not shrink, this many large writes are sent uncompressed.
const SKIPPED_WRITES: u32 = 32;

struct LargeWrite {
    end: LogPosition,
    bytes: usize,
    /// The compressed copy that the followers share. `None` if the write is sent uncompressed.
    lz4: Option<SharedLz4>,
    has_seen_sweep: bool,
}

/// The large writes that were sent last.
#[derive(Default)]
pub(super) struct LargeWrites {
    /// Oldest first.
    writes: VecDeque<LargeWrite>,
    writes_to_skip: u32,
}

impl LargeWrites {
    /// How to compress the write that is `bytes` long and ends at `end`. Calls for the same write
    /// share one compressed copy. `end` includes the checksum of the last batch, so another
    /// leader's data at the same offset never matches.
    pub(super) fn compression_of(&mut self, end: LogPosition, bytes: usize) -> Compression {
        if !LARGE_BYTES.contains(&bytes) {
            return Compression::None;
        }
        let known = self.writes.iter().rfind(|write| write.end == end && write.bytes == bytes);
        let lz4 = match known {
            Some(write) => write.lz4.clone(),
            None => self.add(end, bytes),
        };
        lz4.map_or(Compression::None, Compression::Fast)
    }

    /// Remembers a new write, and drops the oldest ones beyond `KEPT_BYTES_MAX`. Returns the holder
    /// of its compressed copy, or `None` if it is skipped because a recent write did not shrink.
    fn add(&mut self, end: LogPosition, bytes: usize) -> Option<SharedLz4> {
        let mut kept_bytes = bytes;
        for write in &mut self.writes {
            kept_bytes += write.bytes;
            if write.lz4.take_if(|lz4| lz4.has_failed()).is_some() {
                self.writes_to_skip = SKIPPED_WRITES;
            }
        }
        while kept_bytes > KEPT_BYTES_MAX
            && let Some(oldest) = self.writes.pop_front()
        {
            kept_bytes -= oldest.bytes;
        }

        let lz4 = (self.writes_to_skip == 0).then(SharedLz4::default);
        self.writes_to_skip = self.writes_to_skip.saturating_sub(1);
        self.writes.push_back(LargeWrite { end, bytes, lz4: lz4.clone(), has_seen_sweep: false });
        lz4
    }

    /// Forgets the writes that were already there at the previous call.
    pub(super) fn sweep(&mut self) {
        self.writes.retain_mut(|write| !std::mem::replace(&mut write.has_seen_sweep, true));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairnlog_client::wire::compressed::{Part, compress};

    use super::*;

    const BYTES: usize = 100 << 10;

    /// The bytes that a follower gets for the write with this number.
    fn send(writes: &mut LargeWrites, number: u64, bytes: &Bytes) -> Bytes {
        let end = LogPosition { offset: number, ..LogPosition::START };
        let compression = writes.compression_of(end, bytes.len());
        compress(vec![Part { bytes: bytes.clone(), compression }]).remove(1)
    }

    #[test]
    fn followers_share_a_compressed_write_until_it_is_forgotten() {
        let mut writes = LargeWrites::default();
        let zeros = Bytes::from(vec![0; BYTES]);
        assert_eq!(send(&mut writes, 0, &zeros.slice(..4096)).len(), 4096);
        let first = send(&mut writes, 1, &zeros);
        assert!(first.len() < BYTES / 10);
        assert_ne!(send(&mut writes, 2, &zeros).as_ptr(), first.as_ptr());
        writes.sweep();
        assert_eq!(send(&mut writes, 1, &zeros).as_ptr(), first.as_ptr());
        writes.sweep();
        assert!(writes.writes.is_empty());

        for number in 3..100 {
            send(&mut writes, number, &zeros);
        }
        assert_eq!(writes.writes.len(), KEPT_BYTES_MAX / BYTES);
    }

    #[test]
    fn data_that_does_not_shrink_pauses_the_attempts() {
        let mut writes = LargeWrites::default();
        let mut noise = vec![0; BYTES];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        assert_eq!(send(&mut writes, 0, &noise.into()).len(), BYTES);
        let zeros = Bytes::from(vec![0; BYTES]);
        let first_compressed =
            (1..100).find(|number| send(&mut writes, *number, &zeros).len() < BYTES);
        assert_eq!(first_compressed, Some(u64::from(SKIPPED_WRITES) + 1));
    }
}
