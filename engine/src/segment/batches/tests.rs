//! Tests of how much a [`Window`] reads.

use std::any::Any;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

/// A long file that counts the bytes read. Each byte is the number of its block, modulo 256.
#[derive(Debug, Default)]
struct CountingFile {
    read_bytes: AtomicUsize,
}

fn byte_at(offset: usize) -> u8 {
    (offset / ALIGNMENT).to_le_bytes()[0]
}

impl DiskFile for CountingFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn len(&self) -> io::Result<u64> {
        Ok(1 << 30)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        self.read_bytes.fetch_add(bytes.len(), Ordering::Relaxed);
        for (index, block) in bytes.chunks_mut(ALIGNMENT).enumerate() {
            block.fill(byte_at(to_usize(offset) + index * ALIGNMENT));
        }
        Ok(bytes.len())
    }

    fn read_direct_at(&self, bytes: &mut Aligned, offset: u64) -> io::Result<usize> {
        self.read_at(bytes, offset)
    }
}

#[test]
fn large_batches_are_read_once() {
    const BATCHES: usize = 20;
    let chunk_bytes = to_usize(CHUNK_BYTES);
    for batch_bytes in [68 << 10, 128 << 10, 1 << 20, (1 << 20) + ALIGNMENT] {
        let file = Arc::new(CountingFile::default());
        let mut window = Window::with_path(file.clone(), ReadPath::PageCache);
        for offset in (0..BATCHES * batch_bytes).step_by(batch_bytes) {
            // The header comes first, as in `batch_at`.
            assert_eq!(window.get(to_u64(offset), ALIGNMENT).unwrap()[0], byte_at(offset));
            let batch = window.get(to_u64(offset), batch_bytes).unwrap();
            assert_eq!(batch[batch_bytes - 1], byte_at(offset + batch_bytes - 1));
            assert!(window.buffer.len() <= batch_bytes + chunk_bytes);
        }

        let read_bytes = file.read_bytes.load(Ordering::Relaxed);
        let read_bytes_max = BATCHES * (batch_bytes + ALIGNMENT) + chunk_bytes;
        assert!(read_bytes <= read_bytes_max, "{read_bytes} for batches of {batch_bytes}");
    }
}

#[test]
fn a_long_copy_is_no_cache_miss() {
    assert!(is_cache_miss(128 << 10, Duration::from_micros(250)));
    assert!(!is_cache_miss(1 << 20, Duration::from_micros(250)));
    assert!(is_cache_miss(1 << 20, Duration::from_micros(500)));
}
