//! Encodes and decodes the frames in which one node sends its log to another. Each is a
//! [`Message::Batches`], whose bytes may be compressed. Its head is the part before these bytes.

use bytes::Bytes;
use cairnlog_protocol::message::Message;

use super::frames::Frame;
use crate::wire::compressed::{Part, compress, decompress_log_data};
use crate::wire::frame::{self, Fault, LENGTH_BYTES};

/// The length of a [`Message::Batches`] header: the message kind, and the fields `flow`, `after`,
/// `end` and `commit_lsn`.
pub(super) const HEAD_BYTES: usize = 4 + 8 + 2 * 8 + 36 + 8;
/// The offset in the head of the flag for compressed bytes. It is the highest byte of the message
/// kind, which is otherwise 0.
const COMPRESSED_AT: usize = 3;

/// Builds one frame from `head`, a `Message::Batches` whose `bytes` are empty, and the batches in
/// `body`. The frame is returned as a list of buffers, so that the batches are not copied.
fn encode(head: &Message, mut body: Vec<Bytes>, is_compressed: bool) -> Vec<Bytes> {
    body.retain(|part| !part.is_empty());
    let body_bytes: usize = body.iter().map(Bytes::len).sum();

    let mut head = frame::encode(head);
    assert_eq!(head.len(), LENGTH_BYTES + HEAD_BYTES, "the head is a `Batches` without bytes");
    let length = u32::try_from(HEAD_BYTES + body_bytes);
    let length = length.expect("a message with batches is far below 4 GiB");
    head[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    head[LENGTH_BYTES + COMPRESSED_AT] = is_compressed.into();
    body.insert(0, head.into());
    body
}

pub(super) fn encode_plain(head: &Message, parts: Vec<Part>) -> Vec<Bytes> {
    encode(head, parts.into_iter().map(|part| part.bytes).collect(), false)
}

pub(super) fn encode_compressed(head: &Message, parts: Vec<Part>) -> Vec<Bytes> {
    encode(head, compress(parts), true)
}

pub(super) fn is_compressed(frame: &Frame) -> bool {
    frame.head.get(COMPRESSED_AT) == Some(&1)
}

pub(super) fn decode(mut frame: Frame) -> Result<Message, Fault> {
    if is_compressed(&frame) {
        frame.head[COMPRESSED_AT] = 0;
        frame.body = decompress_log_data(&frame.body)?;
    }
    match frame::decode(&frame.head)? {
        Message::Batches { flow, after, end, commit_lsn, bytes } => {
            assert!(bytes.is_empty(), "the head ends where the batches begin");
            Ok(Message::Batches { flow, after, end, commit_lsn, bytes: frame.body })
        }
        _ => Err(Fault::Kind(frame.head.first().copied().unwrap_or(0))),
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;
    use cairnlog_engine::answers::Epoch;
    use cairnlog_engine::replica::LogPosition;

    use super::*;
    use crate::wire::compressed::Compression;

    fn message_with(bytes: Vec<u8>) -> Message {
        let lsn = Lsn::new(3);
        let epoch = Epoch::new(4);
        let end = LogPosition { segment: 1, offset: 2, lsn, epoch, link: 5 };
        Message::Batches { flow: 8, after: (1, 2).into(), end, commit_lsn: Lsn::new(9), bytes }
    }

    fn parts(bytes: &[&'static [u8]]) -> Vec<Part> {
        let compression = Compression::Packed(Vec::new());
        let part =
            |bytes| Part { bytes: Bytes::from_static(bytes), compression: compression.clone() };
        bytes.iter().copied().map(part).collect()
    }

    fn received(frame: &[u8]) -> Frame {
        let (head, body) =
            frame[LENGTH_BYTES..].split_at(HEAD_BYTES.min(frame.len() - LENGTH_BYTES));
        Frame { head: head.to_vec(), body: body.to_vec() }
    }

    #[test]
    fn batches_in_buffers_are_the_same_frame() {
        for bytes in [&[&[1_u8, 2][..], &[], &[3]][..], &[]] {
            let whole = frame::encode(&message_with(bytes.concat()));
            assert_eq!(encode_plain(&message_with(Vec::new()), parts(bytes)).concat(), whole);
            assert_eq!(decode(received(&whole)), Ok(message_with(bytes.concat())));
        }
    }

    #[test]
    fn compressed_batches_are_the_same_message() {
        let frame =
            encode_compressed(&message_with(Vec::new()), parts(&[&[7; 9000], &[1]])).concat();
        assert!(frame.len() < 200);
        assert_eq!(decode(received(&frame)), Ok(message_with([&[7; 9000][..], &[1]].concat())));
    }

    #[test]
    fn other_messages_are_refused() {
        let ready = frame::encode(&Message::Ready { flow: 1 });
        assert_eq!(decode(received(&ready)), Err(Fault::Kind(6)));
    }
}
