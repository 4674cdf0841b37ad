//! The routes of the web UI that describe streams and consumers.
//!
//! Bounds: a page has at most [`PAGE_ROWS`] rows.

use axum::http::Uri;
use cairnlog_kafka::operator::Operator;
use cairnlog_kafka::{partition_of_stream, topic_of_stream};
use cairnlog_server::frontend::{
    ConsumerFilter, ConsumerQuery, Permission, StreamUse, TOPIC_NOTE, list_consumers, open_claims,
};
use serde_json::{Value, json};

use super::operator::{find_topic, log_limits, parameter};
use crate::common::{Context, HttpError};

pub(super) const PAGE_ROWS: usize = 50;

/// A page of all consumers, or of those of the parameter `topic`, with the greatest lag first.
/// `next` is the parameter `after` of the next page.
pub(super) async fn rank_consumers(
    context: &Context<'_>,
    operator: &Operator,
    uri: &Uri,
) -> Result<Value, HttpError> {
    let mut query = ConsumerQuery::default();
    query.search = parameter(uri, "search").unwrap_or_default();
    if let Some(topic) = parameter(uri, "topic") {
        let partitions = find_topic(context, operator, topic).await?.streams;
        query.streams = Some(partitions.into_iter().map(|partition| partition.stream).collect());
    }
    // One additional consumer shows whether there is a next page.
    query.max = PAGE_ROWS + 1;
    if let Some(after) = parameter(uri, "after") {
        query.after = serde_json::from_str(&after).map_err(|error| {
            HttpError::bad_request(format!("after: the cursor is not valid: {error}"))
        })?;
    }

    let page = list_consumers(context.streams, context.permissions, &query).await?;
    let has_more = page.consumers.len() > PAGE_ROWS;
    let last = page.consumers.keys().nth(PAGE_ROWS - 1);
    let next = has_more.then(|| json!(last).to_string());

    let mut rows = Vec::new();
    for (rank, consumer) in page.consumers.iter().take(PAGE_ROWS) {
        rows.push(json!({
            "name": rank.consumer,
            "stream": rank.stream,
            "log": rank.log,
            "lag": consumer.lag(),
            "next": consumer.next,
            "first": consumer.retained.start,
            "end": consumer.retained.end,
            "time_ms": consumer.time_ms,
        }));
    }
    Ok(json!({"consumers": rows, "total": page.total, "next": next}))
}

/// Describes a stream: its log, its settings, its consumers, and their claims, which are the ranges
/// of records that are currently leased to workers.
pub(super) async fn describe(
    context: &Context<'_>,
    operator: &Operator,
    uri: &Uri,
) -> Result<Value, HttpError> {
    let name = parameter(uri, "stream").unwrap_or_default();
    context.permissions.check(Permission::Read, &name)?;

    let streams = context.streams.with_consumers(ConsumerFilter::All);
    let info = streams.look(&name, StreamUse::Look).await?;
    let claims = open_claims(context.streams, &info).await?;
    let claims: Value = claims.iter().map(|open| json!([open.claim, open.left_ms])).collect();
    let (first, partition) = partition_of_stream(&name);
    let is_partition = partition > 0 || info.options.notes.contains_key(TOPIC_NOTE);
    Ok(json!({
        "topic": topic_of_stream(first).filter(|_| is_partition),
        "may_change": context.permissions.allows(Permission::Manage, &name),
        "log": info.log,
        "log_limits": log_limits(operator, info.log),
        "first": info.sequences.start,
        "end": info.sequences.end,
        "removed": info.removed_records,
        "keys": info.options.keys,
        "settings": info.settings,
        "overruled": info.overruled,
        "branch_offset": info.branch.map(|branch| branch.next_sequence),
        "consumers": info.consumers,
        "claims": claims,
    }))
}
