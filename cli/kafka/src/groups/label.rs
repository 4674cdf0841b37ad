//! Converts between the offset and metadata that a Kafka group commits, and the position of a
//! consumer, as which the log stores them.
//!
//! Usually the position is the offset, and its metadata is that of the client. What a position
//! cannot express is in a label before the metadata: `[cairnlog.kafka evictable offset=-2]`.

use cairnlog_replication::ConsumerInfo;
use cairnlog_server::frontend::KAFKA_LABEL;

use crate::names::signed;

const EVICTABLE: &str = " evictable";
const EPOCH: &str = " epoch=";
const OFFSET: &str = " offset=";

/// The commit of a group in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Committed<'a> {
    pub(crate) offset: i64,
    pub(super) metadata: &'a str,
    /// A Kafka client has added the consumer to a crowded partition, and no other kind of client
    /// has committed since.
    pub(super) is_evictable: bool,
    /// The leader epoch of the offset, if records may have been lost between it and the commit.
    pub(super) doubtful_epoch: Option<i32>,
}

impl<'a> Committed<'a> {
    pub(crate) fn of(position: &'a ConsumerInfo) -> Committed<'a> {
        Committed::decode(position.next, &position.metadata)
    }

    fn decode(next: u64, text: &'a str) -> Committed<'a> {
        let plain = Committed {
            offset: signed(next),
            metadata: text,
            is_evictable: false,
            doubtful_epoch: None,
        };
        Committed::decode_label(next, text).unwrap_or(plain)
    }

    fn decode_label(next: u64, text: &'a str) -> Option<Committed<'a>> {
        let (label, metadata) = text.strip_prefix(KAFKA_LABEL)?.split_once(']')?;
        let (label, doubtful_epoch) = match label.split_once(EPOCH) {
            Some((start, epoch)) => (start, Some(epoch.parse().ok()?)),
            None => (label, None),
        };
        let offset = match label.strip_prefix(EVICTABLE).unwrap_or(label) {
            "" => signed(next),
            rest => rest.strip_prefix(OFFSET)?.parse().ok()?,
        };
        Some(Committed {
            offset,
            metadata,
            is_evictable: label.starts_with(EVICTABLE),
            doubtful_epoch,
        })
    }

    /// The metadata to store with the position `next`.
    pub(super) fn encode(self, next: u64) -> String {
        let mut label = String::new();
        if self.is_evictable {
            label += EVICTABLE;
        }
        if self.offset != signed(next) {
            label += &format!("{OFFSET}{}", self.offset);
        }
        if let Some(epoch) = self.doubtful_epoch {
            label += &format!("{EPOCH}{epoch}");
        }
        if label.is_empty() && !self.metadata.starts_with(KAFKA_LABEL) {
            return self.metadata.to_owned();
        }
        format!("{KAFKA_LABEL}{label}]{}", self.metadata)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_commit_is_decoded_as_it_was() {
        for offset in [i64::MIN, -2, 0, 5, i64::MAX] {
            for metadata in ["", "a]b", "[cairnlog.kafka evictable offset=9]"] {
                for is_evictable in [false, true] {
                    let committed =
                        Committed { offset, metadata, is_evictable, doubtful_epoch: None };
                    let text = committed.encode(5);
                    assert_eq!(Committed::decode(5, &text), committed);
                    assert!(text.len() <= metadata.len() + 64, "{text}");
                    let doubtful = Committed { doubtful_epoch: Some(7), ..committed };
                    assert_eq!(Committed::decode(5, &doubtful.encode(5)), doubtful);
                }
            }
        }
        let plain =
            Committed { offset: 5, metadata: "m", is_evictable: false, doubtful_epoch: None };
        assert_eq!(plain.encode(5), "m");
    }
}
