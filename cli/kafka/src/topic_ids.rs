//! Computes the UUIDs by which Kafka's clients identify topics, and caches the name of each.
//!
//! An id is a digest of the name and the creation of partition 0, so nothing is stored for it.
//!
//! Invariants
//!  TOPICID-1. A topic has the same id on all nodes and in all releases, and gets another one if it
//!      is created again. Tests: `the_digest_never_changes`, and `topics_have_stable_ids` in
//!      tests/kafka.

use std::collections::BTreeMap;

use cairnlog_replication::StreamInfo;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};

/// A UUID of version 8.
pub(super) type TopicId = [u8; 16];

/// Stands for an unknown id on the wire.
pub(super) const NO_ID: TopicId = [0; 16];
const VERSION_AT: usize = 6;
const VARIANT_AT: usize = 8;
const VERSION: u8 = 8;
const TEXT_BYTES: usize = 36;
/// The capacity of the cache: as many ids as one request can have. They take about 10 MiB with the
/// longest names.
const KNOWN_IDS_MAX: usize = 32_768;

/// A cache of the names of ids. An id has no name if a search has found no topic for it.
#[derive(Default)]
pub(super) struct KnownIds(Mutex<BTreeMap<TopicId, Option<String>>>);

impl KnownIds {
    pub(super) fn remember(&self, id: TopicId, name: Option<&str>) {
        let mut known = self.0.lock();
        if known.len() >= KNOWN_IDS_MAX && !known.contains_key(&id) {
            // Ids are digests, so the neighbour of the new one is a random choice.
            let neighbour = known.range(id..).chain(known.iter()).next().map(|(other, _)| *other);
            known.remove(&neighbour.expect("the cache is full"));
        }
        known.insert(id, name.map(str::to_owned));
    }

    /// Adds the cached names to `names`. Returns the ids that need a search.
    pub(super) fn look_up(
        &self,
        ids: &[TopicId],
        names: &mut BTreeMap<TopicId, String>,
    ) -> Vec<TopicId> {
        let known = self.0.lock();
        let mut unknown = Vec::new();
        for id in ids.iter().filter(|id| can_be_ours(id)) {
            match known.get(id) {
                Some(name) => names.extend(name.clone().map(|name| (*id, name))),
                None => unknown.push(*id),
            }
        }
        unknown
    }
}

/// Whether the id is a UUID of version 8, as all ids from `digest` are.
fn can_be_ours(id: &TopicId) -> bool {
    id[VERSION_AT] >> 4 == VERSION
}

/// The id of the topic whose partition 0 is this stream.
pub(super) fn id_of(first: &StreamInfo) -> TopicId {
    digest(&first.name, first.id.get(), first.created_ms)
}

/// Hashes a stream's name and creation into an id. The time is included because an LSN alone
/// repeats in other logs, and after a rollback.
fn digest(stream: &str, created_lsn: u64, created_ms: u64) -> TopicId {
    let mut context = Context::new(&SHA256);
    context.update(&created_lsn.to_le_bytes());
    context.update(&created_ms.to_le_bytes());
    context.update(stream.as_bytes());
    let mut id = NO_ID;
    id.copy_from_slice(&context.finish().as_ref()[..NO_ID.len()]);
    // Kafka's tools write an id in Base64, and would take a leading `-` for a flag.
    id[0] &= 0x7f;
    id[VERSION_AT] = (id[VERSION_AT] & 0x0f) | (VERSION << 4);
    id[VARIANT_AT] = (id[VARIANT_AT] & 0x3f) | 0x80;
    id
}

/// The id that is written as `text` in the usual form of a UUID, if a topic can have it.
#[allow(clippy::big_endian_bytes, reason = "a UUID is big-endian")]
pub(super) fn parse_id(text: &str) -> Option<TopicId> {
    if text.len() != TEXT_BYTES {
        return None;
    }
    let id = u128::from_str_radix(&text.replace('-', ""), 16).ok()?.to_be_bytes();
    can_be_ours(&id).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// TOPICID-1.
    #[test]
    fn the_digest_never_changes() {
        assert_eq!(
            Some(digest("orders/eu", 7, 9)),
            parse_id("68e81f05-e954-8d7f-abfa-816a81f0572f")
        );
    }
}
