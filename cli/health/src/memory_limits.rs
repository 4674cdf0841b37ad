//! Warns before the holes of aborts or Kafka's producers reach the limits of their memory.

use cairnlog_client::StreamsStatus;

const ABORT_HOLES_PERCENT_MAX: u64 = 75;
/// Up to this percentage, a node makes space by forgetting idle producers sooner.
const PRODUCERS_PERCENT_MAX: u64 = 90;

fn percent_of(used: u64, limit: u64) -> u64 {
    used.saturating_mul(100) / limit.max(1)
}

pub(super) fn abort_holes_warning(streams: &StreamsStatus) -> Option<String> {
    let percent = percent_of(streams.abort_hole_bytes, streams.abort_hole_bytes_max?);
    (percent > ABORT_HOLES_PERCENT_MAX).then(|| {
        format!(
            "the holes of aborted transactions take {percent}% of their limit, at which \
             transactions are refused: set a retention for the topics with many aborts, or raise \
             `abort_hole_bytes_max`"
        )
    })
}

pub(super) fn producers_warning(streams: &StreamsStatus) -> Option<String> {
    let percent = percent_of(streams.kafka_producers?, streams.kafka_producers_max?);
    (percent > PRODUCERS_PERCENT_MAX).then(|| {
        format!(
            "Kafka's producers take {percent}% of their limit, at which new ones have to wait: \
             keep producers open instead of creating new ones, or raise `kafka_producers_max`"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn producers_are_reported_near_their_limit() {
        let is_reported = |count, kafka_producers_max| {
            let streams = StreamsStatus {
                kafka_producers: Some(count),
                kafka_producers_max,
                ..StreamsStatus::default()
            };
            producers_warning(&streams).is_some()
        };
        assert!(!is_reported(90, Some(100)));
        assert!(is_reported(91, Some(100)));
        assert!(!is_reported(91, None));
    }
}
