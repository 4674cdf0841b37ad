//! POST: appends to a stream, and closes it.

use axum::body::Body;
use axum::http::{HeaderMap, Request, Response, StatusCode};
use cairnlog_replication::{
    AppendedToStreams, ClientError, Lsn, StreamAppend, StreamError, StreamInfo, StreamSettings,
    StreamUse,
};

use super::answer::{self, PRODUCER_EPOCH, PRODUCER_SEQ, Refusal, value};
use super::offset::Offset;
use super::{Call, body, condition, request};
use crate::http::access::Right;

pub(super) async fn post(
    call: &Call<'_>,
    request: Request<Body>,
) -> Result<Response<Body>, Refusal> {
    call.rights.check(Right::Append, &call.name)?;
    let (head, body) = request.into_parts();
    let headers = &head.headers;
    let producer = request::producer(headers)?;
    let closes = request::closes(headers);
    let mark = request::header(headers, "stream-seq")?;
    let ack = request::ack(headers)?;
    let content_type = request::header(headers, "content-type")?;
    let body = body::gather(call.bodies, headers, body).await?;
    let mut append = StreamAppend::to(&call.name);
    let records;
    if !body.bytes.is_empty() {
        let missing = || Refusal::bad("content-type: it is missing");
        let content_type = content_type.filter(|text| !text.is_empty()).ok_or_else(missing)?;
        let is_json = StreamSettings::default().content_type(content_type).is_json();
        records = body::records(is_json, &body.bytes)?;
        if records.is_empty() {
            return Err(Refusal::bad("the array is empty: send at least one message"));
        }
        append = append.of_type(content_type).records(&records);
    } else if !closes {
        return Err(Refusal::bad("the body is empty: send at least one byte, or close the stream"));
    }
    if let Some(mark) = mark {
        append = append.marked(mark);
    }
    if let Some((id, epoch, number)) = producer {
        append = append.by_producer(id, epoch, number);
    }
    if closes {
        append = append.closing();
    }
    if condition::are_in(headers)? {
        append = Box::pin(condition::limit(call, headers, append)).await?;
    }
    let has_records = !body.bytes.is_empty();
    match call.streams.append(&[append], ack).await {
        Ok(appended) => {
            let is_new = has_records && !appended.lsns.is_empty();
            let next = match has_records {
                true => next_offset(call, &appended).await?,
                false => closed_offset(call, &appended).await?,
            };
            let status = match producer {
                Some(_) if is_new => StatusCode::OK,
                _ => StatusCode::NO_CONTENT,
            };
            let mut response = answer::at(status, next, closes);
            note_request(response.headers_mut(), producer, &appended);
            if appended.ack != ack {
                response.headers_mut().insert("cairnlog-ack", value(appended.ack));
            }
            Ok(response)
        }
        Err(ClientError::Stream(error @ StreamError::Closed { .. })) => {
            let end = end_of_closed(call).await?;
            // A producer learns that it was not the one that closed the stream.
            if closes && !has_records && producer.is_none() {
                return Ok(answer::at(StatusCode::NO_CONTENT, end, true));
            }
            Err(Refusal::from(error).with("stream-next-offset", end))
        }
        Err(ClientError::Stream(error @ StreamError::Number { expected: 0, .. }))
            if producer.is_some_and(|(_, epoch, _)| epoch > 0) =>
        {
            // Not a gap, but a new epoch that begins wrongly.
            Err(Refusal::bad(error.to_string()))
        }
        Err(error) => Err(error.into()),
    }
}

/// The offset after the records of an append. Fails only if the request has stored nothing.
pub(super) async fn next_offset(
    call: &Call<'_>,
    appended: &AppendedToStreams,
) -> Result<Offset, Refusal> {
    let place = appended.places.first().cloned().unwrap_or_default();
    let sequence = place.sequences.end;
    let offset = |last_lsn| Offset::new(call.streams.lineage(appended.log), sequence, last_lsn);
    if place.last_lsn > Lsn::NONE || sequence == 0 {
        return Ok(offset(place.last_lsn));
    }
    match offset_at(call, appended, sequence).await {
        Err(_) if !appended.lsns.is_empty() => Ok(offset(Lsn::NONE)),
        found => found,
    }
}

/// The same for an append that has only closed its stream.
async fn closed_offset(call: &Call<'_>, appended: &AppendedToStreams) -> Result<Offset, Refusal> {
    let next = next_offset(call, appended).await?;
    // After a change of leader, version 0.1.0 does not tell where the stream was closed.
    if next.sequence == 0
        && let Ok(closed) = stream_of(call, appended).await
    {
        return Ok(Offset::end_of(call.streams, &closed));
    }
    Ok(next)
}

/// The end of a stream that has refused an append because it is closed.
async fn end_of_closed(call: &Call<'_>) -> Result<Offset, Refusal> {
    let info = call.streams.look(&call.name, StreamUse::Look).await?;
    // A closed stream never opens again, so this is another one.
    if !info.is_closed {
        return Err(Refusal::contended(&call.name));
    }
    Ok(Offset::end_of(call.streams, &info))
}

/// The offset before a record. The leader tells a producer that repeats a request only the numbers
/// of its records if others have appended since.
async fn offset_at(
    call: &Call<'_>,
    appended: &AppendedToStreams,
    sequence: u64,
) -> Result<Offset, Refusal> {
    let info = stream_of(call, appended).await?;
    Ok(match call.streams.lsn_before(&info, sequence).await? {
        Some(last_lsn) => Offset::new(call.streams.lineage(info.log), sequence, last_lsn),
        None => Offset::end_of(call.streams, &info),
    })
}

/// Describes the stream that an append went to, and not a later one of its name.
async fn stream_of(call: &Call<'_>, appended: &AppendedToStreams) -> Result<StreamInfo, Refusal> {
    let info = call.streams.look(&call.name, StreamUse::Look).await?;
    if info.log != appended.log || info.id >= appended.lsns.end {
        return Err(Refusal::contended(&call.name));
    }
    Ok(info)
}

/// Tells a producer the newest of its requests that the stream has.
fn note_request(
    headers: &mut HeaderMap,
    producer: Option<(&str, u64, u64)>,
    appended: &AppendedToStreams,
) {
    if let Some((_, epoch, number)) = producer {
        let newest = appended.places.first().and_then(|place| place.request).unwrap_or(number);
        headers.insert(PRODUCER_EPOCH, value(epoch));
        headers.insert(PRODUCER_SEQ, value(newest));
    }
}
