//! Chooses the partition for a key as Kafka's Java client does, so that all writers agree.

const SEED: u32 = 0x9747_b28c;
const FACTOR: u32 = 0x5bd1_e995;

/// The partition that gets the records with this key, in a topic with this many partitions.
#[must_use]
pub fn partition_for_key(key: &[u8], partitions: u32) -> u32 {
    (murmur2(key) & 0x7fff_ffff) % partitions.max(1)
}

/// The hash function MurmurHash2, with 32 bits.
fn murmur2(bytes: &[u8]) -> u32 {
    let mut hash = SEED ^ u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let (words, rest) = bytes.as_chunks::<4>();
    for word in words {
        let mut mixed = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        mixed ^= mixed >> 24;
        hash = hash.wrapping_mul(FACTOR) ^ mixed.wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let mut word = [0; 4];
        word[..rest.len()].copy_from_slice(rest);
        hash = (hash ^ u32::from_le_bytes(word)).wrapping_mul(FACTOR);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected partitions are those of kafka-python.
    #[test]
    fn keys_of_each_length_get_the_partitions_of_other_clients() {
        let expected =
            [("", 681), ("a", 524), ("ab", 434), ("äb", 334), ("plum", 999), ("order-4711", 611)];
        for (key, partition) in expected {
            assert_eq!(partition_for_key(key.as_bytes(), 1000), partition, "{key}");
        }
    }
}
