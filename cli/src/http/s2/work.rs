//! Gives records to workers, and takes them back.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use cairnlog_replication::{Claim, ClaimOptions, StreamUse};
use serde::Deserialize;
use serde_json::json;

use super::read::FRONT;
use super::{Answer, Call, Format, body_of, json_answer};
use crate::http::access::Right;
use crate::http::common::{Refusal, until, write_numbered};

/// The body of a request.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Wanted {
    consumer: String,
    stream: Option<String>,
    prefix: Option<String>,
    limit: Option<u64>,
    seconds: Option<u64>,
    wait: Option<u64>,
    renew: Option<Claim>,
}

fn bounded(name: &str, value: u64, range: RangeInclusive<u64>) -> Result<u64, Refusal> {
    let least = range.start();
    let most = range.end();
    let refuse = || Refusal::invalid(format!("{name}: {value} is not from {least} to {most}"));
    range.contains(&value).then_some(value).ok_or_else(refuse)
}

pub(super) async fn claim(call: &Call<'_>, request: Request<Body>) -> Answer {
    super::check_several(&request, "POST")?;
    let format = Format::of(request.headers())?;
    let (wanted, _held) = body_of::<Wanted>(call, request).await?;
    let Wanted { consumer, stream, prefix, limit, seconds, wait, renew } =
        wanted.unwrap_or_default();
    let (names, options) = match (&stream, &prefix, &renew) {
        (Some(stream), None, None) => (stream, ClaimOptions::of_stream(&consumer, stream)),
        (None, Some(prefix), None) => (prefix, ClaimOptions::of_folder(&consumer, prefix)),
        (None, None, Some(claim)) => (&claim.stream, ClaimOptions::default()),
        _ => {
            let text =
                "use one of stream, prefix and renew. The prefix \"\" stands for all streams";
            return Err(Refusal::invalid(text));
        }
    };
    call.rights.check(Right::Read, names)?;
    call.rights.check(Right::Append, names)?;
    let least = u64::from(renew.is_none());
    let seconds = bounded("seconds", seconds.unwrap_or(30), least..=3600)?;
    if let Some(claim) = renew {
        if call.streams.keep_claim(&claim, seconds).await? {
            return json_answer(StatusCode::OK, json!({"records": []}).to_string());
        }
        let text = "the records were committed, or another worker has claimed them: claim again";
        let json = json!({"stream": claim.stream, "code": "invalid", "message": text});
        return Err(Refusal::new(StatusCode::PRECONDITION_FAILED, text).telling(json));
    }
    if consumer.is_empty() {
        return Err(Refusal::invalid("consumer: it is missing"));
    }
    let options = options
        .with_limit(bounded("limit", limit.unwrap_or(1000), 1..=1000)?)
        .with_seconds(seconds)
        .with_wait(Duration::from_secs(bounded("wait", wait.unwrap_or(0), 0..=30)?));
    let Some(claim) = call.streams.claim(&options).await? else {
        return json_answer(StatusCode::OK, json!({"records": []}).to_string());
    };
    let answer = show(call, &claim, format == Format::Base64).await;
    if answer.is_err() {
        // Another worker gets the records at once.
        let _ = call.streams.keep_claim(&claim, 0).await;
    }
    answer
}

async fn show(call: &Call<'_>, claim: &Claim, is_base64: bool) -> Answer {
    let records = read(call, claim, is_base64).await?;
    let Claim { stream, id, consumer, from, to, first, attempt, .. } = claim;
    let mut commit =
        json!({"stream": stream, "id": id, "consumer": consumer, "from": from, "to": to});
    if let Some(holder) = &claim.holder {
        commit["holder"] = holder.as_str().into();
    }
    let missing =
        (first > from).then(|| format!("\"missing\":{{\"from\":{from},\"to\":{first}}},"));
    let missing = missing.unwrap_or_default();
    let end = format!("],{missing}\"attempt\":{attempt},\"commit\":{commit}}}");
    let json = [FRONT.as_bytes(), &records, end.as_bytes()].concat();
    json_answer(StatusCode::OK, call.answers.keep(json).await?)
}

/// The records of a claim as JSON.
async fn read(call: &Call<'_>, claim: &Claim, is_base64: bool) -> Result<Vec<u8>, Refusal> {
    let info = call.streams.look(&claim.stream, StreamUse::Read).await?;
    let to = claim.to;
    let add = move |json: &mut Vec<u8>, (sequence, _, time_ms, record): (u64, _, u64, &[u8])| {
        json.extend_from_slice(if json.is_empty() { b"" } else { b"," });
        write_numbered(json, (sequence, time_ms), record, is_base64);
        until(sequence + 1 >= to)
    };
    let (json, part) = call.streams.read(&info, claim.first, Vec::new(), add).await?;
    let missing = || Refusal::later("this node does not have the records yet");
    (part.next_sequence >= to).then_some(json).ok_or_else(missing)
}
