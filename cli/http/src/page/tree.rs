//! `/page/api/tree`: lists streams like a directory, for `streams.js`. Names are split at `/`, and
//! a row is a stream, or a prefix with the sums of the streams below it.
//!
//! Bounds: a page has [`PAGE_ROWS`] rows, and adds up or sorts about [`STREAMS_MAX`] streams.

use axum::http::Uri;
use cairnlog_replication::StreamInfo;
use cairnlog_server::frontend::{ConsumerFilter, TreeEntry};
use serde::Serialize;
use serde_json::{Value, json};

use super::operator::parameter;
use super::streams::PAGE_ROWS;
use crate::common::{Context, HttpError};

const STREAMS_MAX: usize = 5000;

#[derive(Serialize)]
struct Row {
    name: String,
    /// `None` for a prefix.
    stream: Option<StreamFacts>,
    sums: Sums,
}

#[derive(Serialize)]
struct StreamFacts {
    log: u32,
    created_ms: u64,
    closed: bool,
    content_type: Option<String>,
}

/// The figures of a stream, or of the streams with a prefix.
#[derive(Clone, Copy, Default, Serialize)]
struct Sums {
    records: u64,
    bytes: u64,
    consumers: u64,
    lag_max: Option<u64>,
    /// Whether further streams may have the prefix.
    is_partial: bool,
}

impl Row {
    fn of(info: &StreamInfo) -> Row {
        let sums = Sums {
            records: info.kept_records(),
            bytes: info.bytes,
            consumers: info.consumers.len() as u64,
            lag_max: info.consumers.iter().map(|consumer| consumer.lag).max(),
            is_partial: false,
        };
        let stream = StreamFacts {
            log: info.log,
            created_ms: info.created_ms,
            closed: info.is_closed,
            content_type: info.settings.content_type.clone(),
        };
        Row { name: info.name.clone(), stream: Some(stream), sums }
    }

    /// The value of the column `name`, for sorting. `None` if the row has no such value.
    fn figure(&self, name: &str) -> Option<u64> {
        match name {
            "records" => Some(self.sums.records),
            "bytes" => Some(self.sums.bytes),
            "consumers" => Some(self.sums.consumers),
            "lag" => self.sums.lag_max,
            "created" => self.stream.as_ref().map(|stream| stream.created_ms),
            _ => None,
        }
    }
}

impl Sums {
    fn include(&mut self, other: &Sums) {
        self.records += other.records;
        self.bytes += other.bytes;
        self.consumers += other.consumers;
        self.lag_max = self.lag_max.max(other.lag_max);
    }
}

/// A page of one level. `next` is the parameter `after` of the next page.
pub(super) async fn list(context: &Context<'_>, uri: &Uri) -> Result<Value, HttpError> {
    let prefix = parameter(uri, "prefix").unwrap_or_default();
    let after = parameter(uri, "after");
    match parameter(uri, "sort") {
        Some(sort) => list_sorted(context, &prefix, after.as_deref(), &sort).await,
        None => list_by_name(context, &prefix, after.as_deref()).await,
    }
}

async fn list_by_name(
    context: &Context<'_>,
    prefix: &str,
    after: Option<&str>,
) -> Result<Value, HttpError> {
    let streams = context.streams.with_consumers(ConsumerFilter::All);
    // One additional entry shows whether there is a next page.
    let entries = streams.list_tree(context.permissions, prefix, after, PAGE_ROWS + 1).await?;
    let next = (entries.len() > PAGE_ROWS).then(|| entries[PAGE_ROWS - 1].name());
    let prefixes = entries.iter().filter(|entry| matches!(entry, TreeEntry::Prefix(_))).count();

    let mut rows = Vec::new();
    for entry in entries.iter().take(PAGE_ROWS) {
        if let TreeEntry::Stream(info) = entry {
            rows.push(Row::of(info));
            continue;
        }
        let Scanned { rows: below, is_partial } =
            scan(context, entry.name(), STREAMS_MAX / prefixes).await?;
        let mut sums = Sums { is_partial, ..Sums::default() };
        for row in &below {
            sums.include(&row.sums);
        }
        rows.push(Row { name: entry.name().to_owned(), stream: None, sums });
    }
    Ok(json!({"entries": rows, "next": next}))
}

/// A page of one level, sorted by a column. `sort` names the column, after a `-` for descending
/// order. `after` is the number of rows to skip.
async fn list_sorted(
    context: &Context<'_>,
    prefix: &str,
    after: Option<&str>,
    sort: &str,
) -> Result<Value, HttpError> {
    let skipped = after.unwrap_or("0").parse::<usize>().map_err(|error| {
        HttpError::bad_request(format!("after: the cursor is not valid: {error}"))
    })?;
    let Scanned { rows: streams, is_partial } = scan(context, prefix, STREAMS_MAX).await?;
    let mut rows: Vec<Row> = Vec::new();
    for mut row in streams {
        if let Some(slash) = row.name.strip_prefix(prefix).and_then(|rest| rest.find('/')) {
            row.name.truncate(prefix.len() + slash + 1);
            row.stream = None;
        }
        match rows.last_mut() {
            Some(last) if last.name == row.name => last.sums.include(&row.sums),
            _ => rows.push(row),
        }
    }
    if let Some(last) = rows.last_mut() {
        last.sums.is_partial = is_partial && last.stream.is_none();
    }

    rows.sort_by_key(|row| row.figure(sort.trim_start_matches('-')));
    if sort.starts_with('-') {
        rows.reverse();
    }
    let end = skipped.saturating_add(PAGE_ROWS);
    let next = (rows.len() > end).then(|| end.to_string());
    let page: Vec<&Row> = rows.iter().skip(skipped).take(PAGE_ROWS).collect();
    Ok(json!({"entries": page, "next": next, "sorted_max": is_partial.then_some(STREAMS_MAX)}))
}

/// The result of [`scan`].
struct Scanned {
    rows: Vec<Row>,
    /// More streams have the prefix.
    is_partial: bool,
}

/// The first `max` streams with a prefix, by name.
async fn scan(context: &Context<'_>, prefix: &str, max: usize) -> Result<Scanned, HttpError> {
    // The scope of an issued token does not include consumers.
    if context.permissions.issued_token().is_some() {
        return Ok(Scanned { rows: Vec::new(), is_partial: false });
    }
    let streams = context.streams.with_consumers(ConsumerFilter::All);
    let summarize = |info: StreamInfo| Row::of(&info);
    let listed = streams.list_readable(context.permissions, prefix, None, max + 1, summarize);
    let mut rows = listed.await?;
    let is_partial = rows.len() > max;
    rows.truncate(max);
    Ok(Scanned { rows, is_partial })
}
