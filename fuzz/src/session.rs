//! Arbitrary bytes as the body of an append session of the S2 API: frames, which may be compressed.
//!
//! Properties
//!  S1. Decoding and decompressing never panic.
//!  S2. The frames, and how the body ends, do not depend on the blocks in which the body arrives.
//!  S3. The frames are the bytes of the body, in order, and each is within the limit.
//!  S4. The decoder announces all memory of a frame, and at most twice the bytes that have arrived.
//!  S5. A decompressed message is within the limit. It is refused if the limit is one byte short,
//!      and otherwise does not depend on the limit.
//!  S6. An encoded message is decoded unchanged with each codec. A terminal frame is refused.

use cairnlog_http::wire::codec::{Codec, DecompressError};
use cairnlog_http::wire::frame::{
    self, Frame, FrameDecoder, FrameError, PAYLOAD_BYTES_MAX, Progress,
};

const HEAD_BYTES: usize = 4;
/// Compressing a longer message again reaches no more code, and is slow.
const ROUND_TRIP_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, PartialEq, Eq)]
enum End {
    BetweenFrames,
    InsideFrame,
    Refused(FrameError),
}

/// Checks S1 to S6. The first byte selects a length for the blocks, and the rest is the body.
pub fn check(bytes: &[u8]) {
    let Some((block_bytes, body)) = bytes.split_first() else { return };
    let (frames, end) = decode(body, usize::MAX);
    for block_bytes in [1, usize::from(*block_bytes) + 2] {
        let (other_frames, other_end) = decode(body, block_bytes);
        assert_eq!((&other_frames, &other_end), (&frames, &end), "S2");
    }

    let mut rest = body;
    for Frame { codec, payload } in &frames {
        let (encoded, later) = rest.split_at(HEAD_BYTES + payload.len());
        let declared = encoded[..3].iter().fold(0, |sum, byte| sum * 256 + usize::from(*byte));
        assert_eq!((declared, &encoded[HEAD_BYTES..]), (1 + payload.len(), &payload[..]), "S3");
        assert!(payload.len() <= PAYLOAD_BYTES_MAX, "S3");
        rest = later;
        if let Some(codec) = codec {
            check_decompression(*codec, payload);
        }
    }
    assert_eq!(rest.is_empty(), end == End::BetweenFrames, "S3");
    check_round_trip(body);
}

/// Decodes a body that arrives in blocks of this length, and checks S4.
fn decode(body: &[u8], block_bytes: usize) -> (Vec<Frame>, End) {
    let mut decoder = FrameDecoder::default();
    let mut frames = Vec::new();
    let mut end = End::BetweenFrames;
    // Both count from the start of the current frame.
    let mut arrived_bytes = 0;
    let mut announced_bytes = 0;
    for mut block in body.chunks(block_bytes) {
        arrived_bytes += block.len();
        while !block.is_empty() {
            end = End::InsideFrame;
            match decoder.decode(&mut block) {
                Err(error) => return (frames, End::Refused(error)),
                Ok(Progress::NeedsInput) => assert!(block.is_empty(), "S3"),
                Ok(Progress::NeedsMemory(bytes)) => {
                    announced_bytes += bytes;
                    assert!(bytes > 0 && announced_bytes <= 2 * arrived_bytes, "S4");
                    assert!(announced_bytes <= decoder.payload_bytes(), "S4");
                }
                Ok(Progress::Complete(frame)) => {
                    assert_eq!(frame.payload.capacity(), announced_bytes, "S4");
                    frames.push(frame);
                    end = End::BetweenFrames;
                    arrived_bytes = block.len();
                    announced_bytes = 0;
                }
            }
        }
    }
    (frames, end)
}

fn check_decompression(codec: Codec, compressed: &[u8]) {
    let Ok(message) = codec.decompress(compressed, PAYLOAD_BYTES_MAX) else { return };
    assert!(message.len() <= PAYLOAD_BYTES_MAX, "S5");
    assert!(codec.decompress(compressed, message.len()).as_ref() == Ok(&message), "S5");
    if let Some(too_few) = message.len().checked_sub(1) {
        assert_eq!(codec.decompress(compressed, too_few), Err(DecompressError::TooLong), "S5");
    }
    check_round_trip(&message);
}

fn check_round_trip(message: &[u8]) {
    let message = &message[..message.len().min(ROUND_TRIP_BYTES_MAX)];
    let codecs = [None, Some(Codec::Gzip), Some(Codec::Zstd)];
    let mut body = codecs.map(|codec| frame::encode(message, codec)).concat();
    body.extend(frame::encode_terminal(503, "{}"));

    let (frames, end) = decode(&body, usize::MAX);
    assert_eq!((frames.len(), end), (codecs.len(), End::Refused(FrameError::Terminal)), "S6");
    for Frame { codec, payload } in frames {
        let decoded = match codec {
            Some(codec) => codec.decompress(&payload, message.len()).expect("S6"),
            None => payload,
        };
        assert_eq!(decoded, message, "S6");
    }
}
