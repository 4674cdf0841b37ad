//! The records in which a Raft log is stored.
//!
//! A record starts with its kind (1 byte) and an index (8 bytes, little-endian):
//!
//! | kind | index | content |
//! | --- | --- | --- |
//! | 1, entry | of the entry | the entry |
//! | 2, state | the first index that is not purged | vote, committed and purged log id |
//! | 3, cut | the first index that is truncated | none |

use crate::format::layout::{Decoder, put};
use crate::layout;

/// The length of the kind and the index.
pub(super) const HEAD_BYTES: usize = 9;

layout! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum Kind: u8 {
        1 => Entry,
        2 => State,
        3 => Cut,
    }
}

/// A decoded record.
pub(super) struct JournalRecord<'a> {
    pub(super) kind: Kind,
    pub(super) index: u64,
    pub(super) content: &'a [u8],
}

pub(super) fn encode_record(kind: Kind, index: u64, content: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(HEAD_BYTES + content.len());
    put(&(kind, index), &mut record);
    record.extend_from_slice(content);
    record
}

/// Returns `None` if the bytes are not a record of a Raft log.
pub(super) fn decode_record(record: &[u8]) -> Option<JournalRecord<'_>> {
    let (kind, index) = Decoder::new(record).take().ok()?;
    Some(JournalRecord { kind, index, content: &record[HEAD_BYTES..] })
}
