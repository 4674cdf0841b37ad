//! Decodes and encodes the subscriptions and assignments that consumers exchange as opaque bytes in
//! JoinGroup and SyncGroup, which Kafka calls the classic group protocol. Each version of them only
//! adds fields.

use bytes::Bytes;

use super::decode::{Decode, DecodeError, ELEMENTS_MAX, Reader};
use super::encode::{Encode, Writer};

/// The protocol type of consumers.
pub(crate) const CONSUMER: &str = "consumer";
/// The first versions of a subscription that have the fields `owned` and `generation`.
const OWNED_VERSION: i16 = 1;
const GENERATION_VERSION: i16 = 2;

/// The partitions of one topic that a member reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssignedTopic {
    pub topic: String,
    pub partitions: Vec<i32>,
}

impl Decode for AssignedTopic {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(AssignedTopic { topic: Decode::decode(reader)?, partitions: Decode::decode(reader)? })
    }
}

impl Encode for AssignedTopic {
    fn encode(&self, writer: &mut Writer) {
        self.topic.encode(writer);
        self.partitions.encode(writer);
    }
}

/// The metadata with which a consumer joins.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClassicSubscription {
    pub(crate) topics: Vec<String>,
    /// What a cooperative consumer keeps during a rebalance.
    pub(crate) owned: Vec<AssignedTopic>,
    pub(crate) generation: Option<i32>,
}

impl ClassicSubscription {
    /// `None` for invalid bytes. Some clients put a version of their own before the fields of
    /// version 0, so the later fields may be missing.
    pub(crate) fn decode(metadata: &Bytes) -> Option<ClassicSubscription> {
        let reader = &mut Reader::new(metadata.clone(), ELEMENTS_MAX);
        let version = i16::decode(reader).ok()?;
        let topics = Decode::decode(reader).ok()?;
        let mut subscription = ClassicSubscription { topics, owned: Vec::new(), generation: None };
        let has_user_data = Bytes::decode(reader).is_ok();
        if has_user_data && version >= OWNED_VERSION && !reader.is_at_end() {
            subscription.owned = Decode::decode(reader).ok()?;
            if version >= GENERATION_VERSION {
                subscription.generation = i32::decode(reader).ok().filter(|number| *number >= 0);
            }
        }
        Some(subscription)
    }

    #[cfg(test)]
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::plain();
        GENERATION_VERSION.encode(&mut writer);
        self.topics.encode(&mut writer);
        None::<Bytes>.encode(&mut writer);
        self.owned.encode(&mut writer);
        self.generation.unwrap_or(-1).encode(&mut writer);
        writer.bytes.into()
    }
}

/// Empty for other protocol types, such as that of Kafka Connect, and for invalid bytes.
pub fn decode_assignment(protocol_type: &str, assignment: &Bytes) -> Vec<AssignedTopic> {
    let mut reader = Reader::new(assignment.clone(), ELEMENTS_MAX);
    if protocol_type != CONSUMER || i16::decode(&mut reader).is_err() {
        return Vec::new();
    }
    Vec::<AssignedTopic>::decode(&mut reader).unwrap_or_default()
}

/// The partitions of an assignment without user data. `None` for invalid bytes, and if the assignor
/// has added data of its own.
pub(crate) fn decode_plain_assignment(assignment: &Bytes) -> Option<Vec<AssignedTopic>> {
    if assignment.is_empty() {
        return Some(Vec::new());
    }
    let reader = &mut Reader::new(assignment.clone(), ELEMENTS_MAX);
    i16::decode(reader).ok()?;
    let topics = Decode::decode(reader).ok()?;
    Bytes::decode(reader).ok()?.is_empty().then_some(topics)
}

pub(crate) fn encode_assignment(topics: &Vec<AssignedTopic>) -> Bytes {
    let mut writer = Writer::plain();
    0_i16.encode(&mut writer);
    topics.encode(&mut writer);
    None::<Bytes>.encode(&mut writer);
    writer.bytes.into()
}

/// The topics in the metadata of a member. `None` for other protocol types, and for invalid bytes.
pub fn decode_subscription(protocol_type: &str, metadata: &Bytes) -> Option<Vec<String>> {
    let subscription = ClassicSubscription::decode(metadata).filter(|_| protocol_type == CONSUMER);
    subscription.map(|subscription| subscription.topics)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_assignments_of_consumers_are_decoded() {
        let bytes = Bytes::from_static(&[0, 3, 0, 0, 0, 1, 0, 1, b'a', 0, 0, 0, 1, 0, 0, 0, 7]);
        let topic = AssignedTopic { topic: "a".to_owned(), partitions: vec![7] };
        assert_eq!(decode_assignment("consumer", &bytes), [topic]);
        assert!(decode_assignment("connect", &bytes).is_empty());
        assert!(decode_assignment("consumer", &bytes.slice(..16)).is_empty());
    }

    #[test]
    fn another_codec_reads_what_is_encoded() {
        use kafka_protocol::messages::{ConsumerProtocolAssignment, ConsumerProtocolSubscription};
        use kafka_protocol::protocol::Decodable;

        let owned = vec![AssignedTopic { topic: "a".to_owned(), partitions: vec![7, 9] }];
        let bytes = encode_assignment(&owned);
        let theirs = ConsumerProtocolAssignment::decode(&mut bytes.slice(2..), 0).unwrap();
        assert_eq!(theirs.assigned_partitions[0].partitions, [7, 9]);
        assert_eq!(decode_plain_assignment(&bytes).unwrap(), owned);

        let ours = ClassicSubscription { topics: vec!["b".to_owned()], owned, generation: Some(5) };
        let bytes = ours.encode();
        let theirs = ConsumerProtocolSubscription::decode(&mut bytes.slice(2..), 2).unwrap();
        assert_eq!((theirs.topics[0].as_str(), theirs.generation_id), ("b", 5));
        assert_eq!(ClassicSubscription::decode(&bytes), Some(ours));
    }
}
