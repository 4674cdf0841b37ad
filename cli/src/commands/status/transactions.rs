//! The part of `status` about Kafka transactions: the oldest open one, and the memory for the holes
//! of aborted ones. A hole is a range of offsets whose records were removed.

use cairnlog_client::StreamsStatus;
use cairnlog_health::ClusterHealth;

use crate::commands::transaction::format_age;
use crate::output::escape_controls;
use crate::output::human::size;

/// Retention is advised if the holes of aborts take more memory than this.
const LARGE_HOLE_BYTES: u64 = 256 << 20;

/// Up to two paragraphs. Only log 1 has transactions.
pub(super) fn to_text(health: &ClusterHealth<'_>) -> String {
    let Some(streams) = health.best(1).and_then(|log| log.streams.as_ref()) else {
        return String::new();
    };
    [describe_oldest(streams), advise_retention(streams)].into_iter().flatten().collect()
}

fn describe_oldest(streams: &StreamsStatus) -> Option<String> {
    let oldest = streams.oldest_transaction.as_ref()?;
    let groups = oldest.waiting.as_deref()?;
    let waiting = if groups.is_empty() { "none".to_owned() } else { groups.join(", ") };
    Some(format!(
        "\nOpen transactions: {}. The oldest has the id {:?}, and began {} ago. Waiting groups: \
         {}. See `cairnlog transaction list`.\n",
        streams.open_transactions,
        oldest.id.as_deref()?,
        format_age(oldest.age_ms),
        escape_controls(&waiting)
    ))
}

fn advise_retention(streams: &StreamsStatus) -> Option<String> {
    if streams.abort_hole_bytes <= LARGE_HOLE_BYTES {
        return None;
    }
    Some(format!(
        "\nThe holes of aborted transactions take {} of memory on each node. To free it, set a \
         retention for their topics: `cairnlog topic set TOPIC --keep-for TIME`.\n",
        size(streams.abort_hole_bytes)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_advised_for_large_holes() {
        let advice = |bytes| {
            advise_retention(&StreamsStatus { abort_hole_bytes: bytes, ..Default::default() })
        };
        assert_eq!(advice(256 << 20), None);
        assert!(advice(257 << 20).unwrap().contains("257.00 MiB"));
    }
}
