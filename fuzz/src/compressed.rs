//! Arbitrary bytes as compressed log data from another node.
//!
//! Properties
//!  Z1. Decompression never panics, and returns no more than a frame can have.
//!  Z2. Blocks are independent: the same blocks twice give the same bytes twice, up to that limit.

use cairnlog_client::wire::compressed::decompress_log_data;
use cairnlog_client::wire::frame::FRAME_BYTES_MAX;

/// Checks Z1 and Z2.
pub fn check(blocks: &[u8]) {
    let Ok(plain) = decompress_log_data(blocks) else { return };
    assert!(plain.len() <= FRAME_BYTES_MAX, "Z1");
    match decompress_log_data(&blocks.repeat(2)) {
        Ok(twice) => assert!(twice.len() <= FRAME_BYTES_MAX && twice == plain.repeat(2), "Z2"),
        Err(_) => assert!(2 * plain.len() > FRAME_BYTES_MAX, "Z2"),
    }
}
