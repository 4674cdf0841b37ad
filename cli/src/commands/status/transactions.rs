//! The part of `status` about Kafka transactions: the oldest open one.

use cairnlog_client::StreamsStatus;
use cairnlog_health::ClusterHealth;

use crate::commands::transaction::format_age;
use crate::output::escape_controls;

/// A paragraph, or nothing. Only log 1 has transactions.
pub(super) fn to_text(health: &ClusterHealth<'_>) -> String {
    let Some(streams) = health.best(1).and_then(|log| log.streams.as_ref()) else {
        return String::new();
    };
    describe_oldest(streams).unwrap_or_default()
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
