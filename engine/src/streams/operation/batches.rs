//! The operation `produce_batches`, which describes many batches of one Kafka producer.
//!
//! Invariants
//!  PRODUCEBATCHES-1. Applying it equals applying a `produce_batch` for each of its batches, in
//!     order. Test: `levels_9_and_10_store_the_same_batches` in tests/streams.
//!
//! Bounds: a leader writes at most [`BATCHES_MAX`] batches in one operation.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize, Serializer};

use crate::Lsn;

pub(crate) const BATCHES_MAX: usize = 128;
/// An upper bound for the encoding of an operation without its batches.
const HEAD_BYTES_MAX: usize = 128;
/// An upper bound for the encoding of one batch.
const BATCH_BYTES_MAX: usize = 66;
/// An upper bound for the encoding of an operation with [`BATCHES_MAX`] batches.
pub(crate) const ENCODED_BYTES_MAX: usize = HEAD_BYTES_MAX + BATCHES_MAX * BATCH_BYTES_MAX;

/// Batches of one producer, whose records are in the same append as this operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ProduceBatches {
    pub(crate) producer: u64,
    pub(crate) epoch: u16,
    pub(crate) time_ms: u64,
    pub(crate) batches: Vec<PlacedBatch>,
}

/// A batch, and where it is stored. It is encoded as an array of its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PlacedBatch {
    pub(crate) stream_id: Lsn,
    pub(crate) first_sequence: u64,
    /// The producer's number for the first record.
    pub(crate) number: u32,
    pub(crate) records: u32,
}

impl Serialize for PlacedBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.stream_id, self.first_sequence, self.number, self.records).serialize(serializer)
    }
}

/// [`ProduceBatches`] with its tag. For the enum of operations, serde first copies all values into
/// a tree, which takes longer than the parsing.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Tagged {
    #[serde(rename = "operation")]
    _tag: IgnoredAny,
    producer: u64,
    epoch: u16,
    time_ms: u64,
    batches: Vec<PlacedBatch>,
}

impl ProduceBatches {
    /// `None` for any other record.
    pub(super) fn decode(record: &[u8]) -> Option<ProduceBatches> {
        if !record.starts_with(br#"{"operation":"produce_batches""#) {
            return None;
        }
        let Tagged { producer, epoch, time_ms, batches, .. } =
            serde_json::from_slice(record).ok()?;
        Some(ProduceBatches { producer, epoch, time_ms, batches })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::streams::operation::Operation;

    #[test]
    fn batches_are_arrays_in_a_line_of_json() {
        let text = br#"{"operation":"produce_batches","producer":9,"epoch":1,"time_ms":7,"batches":[[5,4,2,3]]}"#;
        let batch =
            PlacedBatch { stream_id: Lsn::new(5), first_sequence: 4, number: 2, records: 3 };
        let batches = ProduceBatches { producer: 9, epoch: 1, time_ms: 7, batches: vec![batch] };
        assert_eq!(ProduceBatches::decode(text).as_ref(), Some(&batches));
        let operation = Operation::ProduceBatches(batches);
        assert_eq!(operation.encode(), text);
        assert_eq!(serde_json::from_slice::<Operation>(text).unwrap(), operation);
    }

    #[test]
    fn a_batch_has_exactly_four_numbers() {
        for batch in ["[5,4,2]", "[5,4,2,3,1]", "[5,4,-2,3]", "[5,4,2,4294967296]"] {
            let head = r#"{"operation":"produce_batches","producer":9,"epoch":1,"time_ms":7"#;
            let text = format!(r#"{head},"batches":[{batch}]}}"#);
            Operation::decode(text.as_bytes()).expect_err(batch);
        }
    }

    #[test]
    fn the_longest_operation_keeps_its_bound() {
        let batch = PlacedBatch {
            stream_id: Lsn::MAX,
            first_sequence: u64::MAX,
            number: u32::MAX,
            records: u32::MAX,
        };
        let operation = Operation::ProduceBatches(ProduceBatches {
            producer: u64::MAX,
            epoch: u16::MAX,
            time_ms: u64::MAX,
            batches: vec![batch; BATCHES_MAX],
        });
        assert!(operation.encode().len() <= ENCODED_BYTES_MAX);
    }
}
