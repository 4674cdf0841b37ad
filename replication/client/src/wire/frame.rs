//! Encodes and decodes the frames of messages between nodes.
//!
//! A frame consists of a length prefix (4 bytes), the message kind (4 bytes), and the message's
//! fields, as [`Message`] declares them. `layout` defines the
//! encoding of each field type.
//!
//! Invariants
//!  FRAME-1. Every message survives a round trip through the encoding. Test:
//!      `every_message_comes_back`.
//!  FRAME-2. No input causes a panic, and every decoded message encodes to the same bytes. Tests:
//!      `any_bytes`, and fuzzing.
//!  FRAME-3. Nodes of released versions understand every frame. Test: `frame_bytes_stay`.
//!
//! Bounds: [`FRAME_BYTES_MAX`].

use cairnlog_format::layout::unknown;
use cairnlog_protocol::layout::{Decoder, Layout};
use cairnlog_protocol::message::Message;

pub use cairnlog_protocol::layout::Malformed as Fault;
pub use cairnlog_protocol::members::MEMBERS_MAX;

/// The size of the length prefix, in bytes.
pub const LENGTH_BYTES: usize = 4;
/// The longest frame: the largest batch, and space for the fields before it.
pub const FRAME_BYTES_MAX: usize = (32 << 20) + (64 << 10);

/// Decodes the length prefix of a frame. The length excludes the prefix itself.
///
/// # Errors
/// [`Fault::Field`] if the length exceeds [`FRAME_BYTES_MAX`]. Close the connection.
pub fn length(bytes: [u8; LENGTH_BYTES]) -> Result<usize, Fault> {
    match usize::try_from(u32::from_le_bytes(bytes)) {
        Ok(length) if length <= FRAME_BYTES_MAX => Ok(length),
        _ => Err(Fault::Field),
    }
}

/// Encodes a message as a frame, including the length prefix.
#[must_use]
pub fn encode(message: &Message) -> Vec<u8> {
    finish(begin(message, 0))
}

/// Encodes a message into a buffer of `capacity` bytes. [`finish`] fills in the length prefix.
pub(super) fn begin<T: Layout>(message: &T, capacity: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(capacity);
    frame.extend([0; LENGTH_BYTES]);
    T::put(message, &mut frame);
    frame
}

/// Fills in the length prefix of a frame.
pub(super) fn finish(mut frame: Vec<u8>) -> Vec<u8> {
    // Saturate: `u32::MAX` exceeds the frame limit, so the receiver rejects the frame.
    let length = u32::try_from(frame.len() - LENGTH_BYTES).unwrap_or(u32::MAX);
    frame[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    frame
}

/// Refuses the next message as unknown if its kind exceeds `kind_max`. Consumes no bytes.
pub(crate) fn check_kind(decoder: &Decoder<'_>, kind_max: u32) -> Result<(), Fault> {
    let kind: u32 = decoder.clone().take()?;
    if kind > kind_max { Err(unknown(&kind.to_le_bytes())) } else { Ok(()) }
}

/// Decodes a message. `frame` excludes the length prefix.
///
/// # Errors
/// See [`Fault`].
pub fn decode(frame: &[u8]) -> Result<Message, Fault> {
    let mut decoder = Decoder::new(frame);
    let message = decoder.take()?;

    // The layout cannot express this rule: digests must be sorted by segment, starting at `from`.
    if let Message::Digests { from, digests } = &message {
        let is_ascending = digests.is_sorted_by(|a, b| a.segment < b.segment);
        let starts_too_early = digests.first().is_some_and(|digest| digest.segment < *from);
        if !is_ascending || starts_too_early {
            return Err(Fault::Field);
        }
    }

    decoder.end()?;
    Ok(message)
}

#[cfg(test)]
mod tests;
