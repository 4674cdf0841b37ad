//! Arbitrary bytes as every other structure on disk: superblock, watermark, segment header,
//! trailer, the headers of checkpoints, parity files and forks, and file names.
//!
//! Properties
//!  R1. Decoding never panics.
//!  R2. The decoded fields are in range, so that recovery can compute sizes and offsets.

use cairnlog_engine::Lsn;
use cairnlog_format::checkpoint::{self, CheckpointHeader};
use cairnlog_format::consumer::{self, ConsumerPosition};
use cairnlog_format::fork::{self, ForkHeader};
use cairnlog_format::packed::{self, PackedHeader};
use cairnlog_format::parity::{self, Layout, ParityHeader, UNIT_BYTES};
use cairnlog_format::segment::{SegmentHeader, Trailer, file_name, parse_file_name};
use cairnlog_format::superblock::{CELL_BYTES_MAX, COPY_BYTES, Superblock};
use cairnlog_format::watermark::{BLOCK_BYTES, Watermark};

use crate::forge;

/// Block size of forged segment headers and trailers.
const SEGMENT_BLOCK_BYTES: usize = 512;
const SEGMENT_BLOCK_BYTES_AT: std::ops::Range<usize> = 64..68;

/// Checks R1 and R2 on the raw bytes, and on the bytes as each structure with a correct checksum.
pub fn check(bytes: &[u8]) {
    check_all(bytes);
    for (magic, length) in [
        (forge::SUPERBLOCK, COPY_BYTES),
        (forge::WATERMARK, BLOCK_BYTES),
        (forge::CHECKPOINT, checkpoint::HEADER_BYTES),
        (forge::PARITY, parity::HEADER_BYTES),
        (forge::PACKED, packed::HEADER_BYTES),
        (forge::FORK, fork::HEADER_BYTES),
        (forge::CONSUMER, consumer::BLOCK_BYTES),
    ] {
        let mut block = forge::start(bytes, magic, length);
        forge::seal_root(&mut block);
        check_all(&block);
    }
    let mut block = forge::start(bytes, forge::TRAILER, SEGMENT_BLOCK_BYTES);
    forge::seal_segment(&mut block);
    check_all(&block);
    let mut block = forge::start(bytes, forge::SEGMENT, SEGMENT_BLOCK_BYTES);
    forge::seal_segment(&mut block);
    check_all(&block);
    let block_bytes = u32::try_from(SEGMENT_BLOCK_BYTES).expect("a small number");
    block[SEGMENT_BLOCK_BYTES_AT].copy_from_slice(&block_bytes.to_le_bytes());
    forge::seal_segment(&mut block);
    check_all(&block);
    check_name(bytes);
}

fn check_all(bytes: &[u8]) {
    if let Ok(superblock) = Superblock::decode(bytes) {
        assert!(superblock.cell.len() <= CELL_BYTES_MAX && superblock.first_segment > 0);
        assert!(superblock.first_lsn >= Lsn::FIRST);
        assert_block(superblock.block_bytes);
    }
    // All values of its fields are valid.
    let _ = Watermark::decode(bytes);
    if let Ok(position) = ConsumerPosition::decode(bytes) {
        assert!(position.next_lsn >= Lsn::FIRST);
        assert!((1..=consumer::NAME_BYTES_MAX).contains(&position.name.len()));
    }
    if let Ok(header) = SegmentHeader::decode(bytes) {
        assert!(header.segment > 0 && header.base_lsn >= Lsn::FIRST);
        assert_block(header.block_bytes);
        let block_bytes = u64::from(header.block_bytes);
        assert!(header.segment_bytes.is_multiple_of(block_bytes));
        let data_end = header.data_end();
        assert!(data_end.is_multiple_of(block_bytes), "data_end is a block boundary");
        assert!(
            block_bytes < data_end && data_end < header.segment_bytes,
            "there is room for batches"
        );
    }
    if let Ok(header) = CheckpointHeader::decode(bytes) {
        assert!(header.lsn >= Lsn::FIRST && header.file_bytes() >= header.content_bytes);
    }
    if let Ok(header) = ForkHeader::decode(bytes) {
        assert!(Lsn::FIRST <= header.lsn && header.lsn <= header.end_lsn);
        assert!(header.content_bytes.is_multiple_of(u64::from(header.block_bytes)));
    }
    if let Ok(header) = ParityHeader::decode(bytes) {
        let layout = Layout::of(header.segment_bytes);
        assert!(header.segment > 0 && layout.slabs() > 0);
        let data: usize = (0..layout.slabs()).map(|slab| layout.data_units(slab)).sum();
        assert!(data as u64 * UNIT_BYTES as u64 >= header.segment_bytes);
        let is_short = layout.file_bytes() < header.segment_bytes;
        assert!(is_short || header.segment_bytes < 64 << 10, "parity is shorter than its segment");
    }
    if let Ok(header) = PackedHeader::decode(bytes)
        && let Ok(frames) = header.decode_table(bytes)
    {
        for frame in frames {
            let plain = frame.unpack(bytes);
            assert!(plain.is_err() || plain.is_ok_and(|plain| plain.len() <= packed::FRAME_BYTES));
        }
    }
    if let Ok(trailer) = Trailer::decode(bytes) {
        assert!(trailer.base_lsn <= trailer.end_lsn);
    }
}

fn assert_block(block_bytes: u32) {
    assert!(block_bytes.is_power_of_two() && (512..=65536).contains(&block_bytes));
}

fn check_name(bytes: &[u8]) {
    let Ok(name) = str::from_utf8(bytes) else { return };
    if let Some((kind, lsn)) = checkpoint::parse_file_name(name) {
        assert_eq!(checkpoint::file_name(kind, lsn), name, "a checkpoint has one name");
    }
    if let Some(number) = parity::parse_file_name(name) {
        assert_eq!(parity::file_name(number), name, "a parity file has one name");
    }
    if let Some(number) = parse_file_name(name) {
        assert!(number > 0);
        assert_eq!(file_name(number), name, "a segment has one name");
    }
}
