//! Handles appends in the S2 API: to one stream, or atomically to several streams. The latter has
//! one part for each stream, which can also commit the position of a consumer.
//!
//! Bounds: as in S2, an append to one stream is limited to `BATCH_RECORDS_MAX` records and
//! `BATCH_BYTES_MAX` bytes. An append to several streams is subject only to the general request
//! limits. The limit on the number of records also applies to the number of parts.

mod acknowledgement;
mod batch;
pub(super) mod fuzzing;
mod headers;
mod input;
mod session;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use cairnlog_kafka::NamedStream;
use cairnlog_replication::{Ack, ClientError, StreamAppend, StreamError, StreamSettings};
use cairnlog_server::frontend::{Permission, Permissions, Receipt};

use self::batch::Batch;
use self::input::{Part, Parts};
use super::errors::error_json;
use super::protobuf;
use super::records::Format;
use super::request::{
    JsonBody, check_log_route, check_no_unsupported_options, has_protobuf_body, is_session,
    json_body, receive_body, wants_protobuf,
};
use super::streams::OnDemand;
use super::whole;
use crate::common::partitions::{self, Action};
use crate::common::{Context, HttpError, Reply, response};

pub(super) async fn to_one_stream(
    context: &Context<'_>,
    name: &NamedStream,
    request: Request<Body>,
) -> Reply {
    whole::check_may_write(context.permissions, &name.stream)?;
    if is_session(request.headers()) {
        return Box::pin(session::respond(context, name, request)).await;
    }

    let wants_protobuf = wants_protobuf(request.headers());
    let receipt = if has_protobuf_body(request.headers()) {
        append_protobuf(context, name, request).await?
    } else {
        append_json(context, name, request).await?
    };
    let mut reply = if wants_protobuf {
        protobuf::respond(acknowledgement::as_protobuf(&receipt))
    } else {
        response::json(StatusCode::OK, acknowledgement::for_one_stream(&receipt))
    };
    response::report_ack(&mut reply, Ack::default(), receipt.ack);
    Ok(reply)
}

async fn append_protobuf(
    context: &Context<'_>,
    named: &NamedStream,
    request: Request<Body>,
) -> Result<Receipt, HttpError> {
    let name = named.stream.as_str();
    check_no_unsupported_options(&request)?;
    let on_demand = OnDemand::for_append(request.headers());
    let (head, body) = request.into_parts();
    let received = receive_body(context, &head.headers, body).await?;
    let input = protobuf::parse_append(received.bytes())?;
    let append = protobuf::to_append(&input, context.permissions, name)?;
    partitions::check_records(context.streams, named, &append).await?;
    on_demand.append(context, name, append).await
}

async fn append_json(
    context: &Context<'_>,
    named: &NamedStream,
    request: Request<Body>,
) -> Result<Receipt, HttpError> {
    let name = named.stream.as_str();
    let format = Format::of(request.headers())?;
    let on_demand = OnDemand::for_append(request.headers());
    // `_received` keeps the memory of the body reserved until this function returns.
    let JsonBody { value, received: _received } = json_body(context, request).await?;
    let Some(Batch { mut records, match_seq_num, fencing_token }) = value else {
        return Err(HttpError::invalid(
            "the request body is empty: send {\"records\": [{\"body\": TEXT}]}",
        ));
    };
    for record in &mut records {
        record.decode(format)?;
    }
    whole::check_batch(context.permissions, name, records.iter().map(batch::Record::as_input))?;

    let mut append = whole::begin_append(name, match_seq_num, fencing_token.as_deref())?;
    for (index, record) in records.iter().enumerate() {
        record.as_input().add_to(&mut append, index)?;
    }
    partitions::check_records(context.streams, named, &append).await?;
    on_demand.append(context, name, append).await
}

pub(super) async fn to_several_streams(context: &Context<'_>, request: Request<Body>) -> Reply {
    check_log_route(&request, "POST")?;
    let format = Format::of(request.headers())?;
    // `_received` keeps the memory of the body reserved until this function returns.
    let JsonBody { value, received: _received } = json_body(context, request).await?;
    let mut parts = match value {
        Some(Parts(parts)) if !parts.is_empty() => parts,
        _ => {
            let message =
                "the request body is empty: send a JSON array with one object for each stream";
            return Err(HttpError::invalid(message));
        }
    };

    for record in parts.iter_mut().flat_map(|part| &mut part.records) {
        record.decode(format)?;
    }
    let mut names = Vec::with_capacity(parts.len());
    for part in &mut parts {
        names.push(partitions::resolve(context, std::mem::take(&mut part.stream)).await?);
    }
    let mut appends = Vec::with_capacity(parts.len());
    for (part, name) in parts.iter().zip(&names) {
        let append = build_append(context.permissions, &name.stream, part)?;
        partitions::check_records(context.streams, name, &append).await?;
        // A commit with an `id` completes a claim. The server itself has chosen that partition, so
        // the stream's name is not ambiguous.
        if part.consumer.is_some() && part.id.is_none() {
            partitions::check(context.streams, name, Action::Commit).await?;
        }
        appends.push(append);
    }

    let appended = context.streams.append_with_receipt(&appends, Ack::default()).await;
    let receipt = appended.map_err(error_with_stream_name)?;
    let mut reply = response::json(StatusCode::OK, acknowledgement::for_several_streams(&receipt));
    response::report_ack(&mut reply, Ack::default(), receipt.ack);
    Ok(reply)
}

/// Builds the append for one part with decoded records, and checks the client's permissions.
fn build_append<'a>(
    permissions: &Permissions,
    stream: &'a str,
    part: &'a Part,
) -> Result<StreamAppend<'a>, HttpError> {
    let fencing_token = part.fencing_token.as_deref();
    let has_condition = part.match_seq_num.is_some() || fencing_token.is_some();
    let needs_append_permission =
        !part.records.is_empty() || part.consumer.is_some() || has_condition;
    if needs_append_permission {
        permissions.check(Permission::Append, stream)?;
    }

    let mut append = whole::begin_append(stream, part.match_seq_num, fencing_token)?;
    for (index, record) in part.records.iter().enumerate() {
        let record = record.to_new_record().map_err(|reason| {
            HttpError::invalid(format!("record {index} for stream {stream:?}: {reason}"))
        })?;
        append.push_whole(&record);
    }
    if let Some(id) = &part.id {
        append = append.claimed(id);
    }
    if part.create {
        permissions.check(Permission::Manage, stream)?;
        append = append.creating(StreamSettings::default());
    }
    match (&part.consumer, part.from, part.to) {
        (None, None, None) => {}
        (Some(consumer), Some(from), Some(to)) => {
            permissions.check(Permission::Read, stream)?;
            append = append.committing_from(consumer, from..to);
        }
        _ => {
            return Err(HttpError::invalid(format!(
                "the array element for stream {stream:?} has only some of the fields `consumer`, \
                 `from` and `to`: send all three to commit a consumer offset"
            )));
        }
    }

    if !needs_append_permission && !part.create {
        return Err(HttpError::invalid(format!(
            "the array element for stream {stream:?} has no effect: add `records`, `create`, \
             `match_seq_num`, `fencing_token`, or a consumer offset (`consumer`, `from` and `to`)"
        )));
    }
    Ok(append)
}

/// Converts an error. If a precondition has failed, the JSON also names the stream for which it
/// failed.
fn error_with_stream_name(error: ClientError) -> HttpError {
    let stream = match &error {
        ClientError::Stream(
            StreamError::Unexpected { name, .. }
            | StreamError::FencingToken { name, .. }
            | StreamError::Position { name, .. }
            | StreamError::Claim { name, .. },
        ) => name.clone(),
        _ => return error.into(),
    };

    let http_error = HttpError::from(error);
    let mut json = error_json(&http_error);
    json["stream"] = stream.into();
    http_error.with_json(json)
}
