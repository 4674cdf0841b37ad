//! `/v1/log/claim`: gives records to a worker for some time, and renews or releases such a claim.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use cairnlog_replication::frontend::{ClaimedRecords, Permission};
use cairnlog_replication::{Claim, ClaimOptions};
use serde::Deserialize;
use serde_json::json;

use super::WAIT_SECONDS_MAX;
use super::records::{Format, JsonRecord};
use super::request::{JsonBody, check_log_route, json_body};
use crate::http::common::{Context, Refusal, Reply, response};

const DEFAULT_CLAIM_SECONDS: u64 = 30;
const CLAIM_SECONDS_MAX: u64 = 3600;
/// The most records in a claim, and the default.
const CLAIM_RECORDS_MAX: u64 = 1000;
/// Renewing a claim for this time releases it.
const RELEASE_SECONDS: u64 = 0;
const NO_RECORDS: &str = r#"{"records":[]}"#;

/// The body of a request. It has one of `stream`, `prefix` and `renew`.
#[derive(Debug, Default, Deserialize)]
// Clients see `expecting` in errors of the parser, so it does not follow the name of the type.
#[serde(default, deny_unknown_fields, expecting = "struct Wanted")]
struct ClaimRequest {
    consumer: String,
    stream: Option<String>,
    prefix: Option<String>,
    /// The most records.
    limit: Option<u64>,
    /// How long the claim lasts.
    seconds: Option<u64>,
    /// How many seconds to wait for records.
    wait: Option<u64>,
    renew: Option<Claim>,
}

pub(super) async fn post(context: &Context<'_>, request: Request<Body>) -> Reply {
    check_log_route(&request, "POST")?;
    let format = Format::of(request.headers())?;
    let JsonBody { value, received: _received } = json_body(context, request).await?;
    let request: ClaimRequest = value.unwrap_or_default();

    let options = match (&request.stream, &request.prefix, &request.renew) {
        (Some(stream), None, None) => {
            check_permissions(context, stream)?;
            ClaimOptions::of_stream(&request.consumer, stream)
        }
        (None, Some(prefix), None) => {
            check_permissions(context, prefix)?;
            ClaimOptions::of_folder(&request.consumer, prefix)
        }
        (None, None, Some(claim)) => {
            check_permissions(context, &claim.stream)?;
            return renew(context, claim, request.seconds).await;
        }
        _ => {
            return Err(Refusal::invalid(
                "use one of stream, prefix and renew. The prefix \"\" stands for all streams",
            ));
        }
    };
    let options = request.add_limits(options)?;

    match context.streams.claim_with_records(&options).await? {
        Some(claimed) => deliver(context, claimed, format).await,
        None => Ok(response::json(StatusCode::OK, NO_RECORDS)),
    }
}

/// A worker reads records, and moves the position of its consumer.
fn check_permissions(context: &Context<'_>, stream_or_prefix: &str) -> Result<(), Refusal> {
    context.permissions.check(Permission::Read, stream_or_prefix)?;
    context.permissions.check(Permission::Append, stream_or_prefix)?;
    Ok(())
}

impl ClaimRequest {
    /// Validates the other fields of a request for a new claim, and adds them to `options`.
    fn add_limits(&self, options: ClaimOptions) -> Result<ClaimOptions, Refusal> {
        let seconds = self.seconds.unwrap_or(DEFAULT_CLAIM_SECONDS);
        check_range("seconds", seconds, 1..=CLAIM_SECONDS_MAX)?;
        if self.consumer.is_empty() {
            return Err(Refusal::invalid("consumer: it is missing"));
        }
        let limit = self.limit.unwrap_or(CLAIM_RECORDS_MAX);
        check_range("limit", limit, 1..=CLAIM_RECORDS_MAX)?;
        let wait = self.wait.unwrap_or(0);
        check_range("wait", wait, 0..=WAIT_SECONDS_MAX)?;

        Ok(options.with_limit(limit).with_seconds(seconds).with_wait(Duration::from_secs(wait)))
    }
}

fn check_range(field: &str, value: u64, range: RangeInclusive<u64>) -> Result<(), Refusal> {
    if range.contains(&value) {
        return Ok(());
    }
    let (min, max) = range.into_inner();
    Err(Refusal::invalid(format!("{field}: {value} is not from {min} to {max}")))
}

async fn renew(context: &Context<'_>, claim: &Claim, seconds: Option<u64>) -> Reply {
    let seconds = seconds.unwrap_or(DEFAULT_CLAIM_SECONDS);
    check_range("seconds", seconds, RELEASE_SECONDS..=CLAIM_SECONDS_MAX)?;
    if context.streams.keep_claim(claim, seconds).await? {
        return Ok(response::json(StatusCode::OK, NO_RECORDS));
    }

    let message = "the records were committed, or another worker has claimed them: claim again";
    let json = json!({"stream": claim.stream, "code": "invalid", "message": message});
    Err(Refusal::new(StatusCode::PRECONDITION_FAILED, message).with_json(json))
}

/// Responds with the claimed records. If that fails, another worker can claim them at once.
async fn deliver(context: &Context<'_>, claimed: ClaimedRecords, format: Format) -> Reply {
    let ClaimedRecords { claim, records, .. } = claimed;
    let mut json = format.begin_response(records.iter().map(|record| JsonRecord {
        stream: None,
        sequence: record.sequence,
        time_ms: record.time_ms,
        body: &record.bytes,
    }));
    json.extend_from_slice(closing_for(&claim).as_bytes());
    // The budget counts only the JSON, and may be waited for.
    drop(records);

    match context.resources.response_memory().charge(json).await {
        Ok(json) => Ok(response::json(StatusCode::OK, json)),
        Err(error) => {
            let _ = context.streams.keep_claim(&claim, RELEASE_SECONDS).await;
            Err(error.into())
        }
    }
}

/// The JSON after the records. A worker sends `commit` back as a part of its append.
fn closing_for(claim: &Claim) -> String {
    let Claim { stream, id, consumer, from, to, first, attempt, .. } = claim;
    let mut commit =
        json!({"stream": stream, "id": id, "consumer": consumer, "from": from, "to": to});
    if let Some(holder) = &claim.holder {
        commit["holder"] = holder.as_str().into();
    }

    // The records before `first` were removed before any worker processed them.
    let missing = if first > from {
        format!("\"missing\":{{\"from\":{from},\"to\":{first}}},")
    } else {
        String::new()
    };
    format!("],{missing}\"attempt\":{attempt},\"commit\":{commit}}}")
}
