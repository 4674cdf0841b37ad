//! Reads the subscriptions and assignments of a group with the protocol type `consumer`.

use bytes::Bytes;

use super::decode::{Decode, DecodeError, ELEMENTS_MAX, Reader};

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

/// Empty for other protocol types, such as that of Kafka Connect, and for invalid bytes.
pub fn decode_assignment(protocol_type: &str, assignment: &Bytes) -> Vec<AssignedTopic> {
    let mut reader = Reader::new(assignment.clone(), ELEMENTS_MAX);
    // In every version, the topics follow the number of the version.
    if protocol_type != "consumer" || i16::decode(&mut reader).is_err() {
        return Vec::new();
    }
    Vec::<AssignedTopic>::decode(&mut reader).unwrap_or_default()
}

/// The topics in the metadata of a member. `None` for other protocol types, and for invalid bytes.
pub fn decode_subscription(protocol_type: &str, metadata: &Bytes) -> Option<Vec<String>> {
    let mut reader = Reader::new(metadata.clone(), ELEMENTS_MAX);
    if protocol_type != "consumer" || i16::decode(&mut reader).is_err() {
        return None;
    }
    Vec::<String>::decode(&mut reader).ok()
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
}
