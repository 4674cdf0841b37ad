//! Generates the records that `bench` appends to servers. They differ from each other, because
//! nodes compress large writes, so repeating one record would inflate the result.

use std::sync::Arc;

use super::random_bytes;

/// Records repeat after this many bytes, which is too far apart for compression to notice.
const PERIOD_BYTES: usize = 4 << 20;

/// The endless records of one writer.
pub(super) struct Records {
    bytes: Arc<[u8]>,
    record_bytes: usize,
    start: usize,
}

impl Records {
    /// The writers share their bytes, and begin at different places.
    pub(super) fn for_writers(count: usize, record_bytes: usize) -> Vec<Records> {
        let bytes: Arc<[u8]> = random_bytes(PERIOD_BYTES + record_bytes, 1).into();
        let of_writer = |index| {
            let start = PERIOD_BYTES / count * index;
            Records { bytes: Arc::clone(&bytes), record_bytes, start }
        };
        (0..count).map(of_writer).collect()
    }

    pub(super) fn next_record(&mut self) -> &[u8] {
        let record = &self.bytes[self.start..][..self.record_bytes];
        self.start = (self.start + self.record_bytes) % PERIOD_BYTES;
        record
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn records_repeat_only_after_the_period() {
        let mut seen = HashSet::new();
        for mut records in Records::for_writers(2, 1024) {
            for _ in 0..PERIOD_BYTES / 2 / 1024 {
                assert!(seen.insert(records.next_record().to_vec()));
            }
            assert_eq!(records.next_record().len(), 1024);
        }
    }
}
