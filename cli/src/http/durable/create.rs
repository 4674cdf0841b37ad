//! PUT: creates a stream, perhaps as a fork of another one. A stream with the same configuration
//! counts as created.

use std::ops::ControlFlow;

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, HOST, IF_MATCH, LOCATION};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Request, Response, StatusCode};
use cairnlog_replication::{
    Ack, AppendedToStreams, ClientError, StreamAppend, StreamError, StreamInfo, StreamSettings,
    StreamUse,
};

use super::answer::{self, Refusal, value};
use super::append::next_offset;
use super::offset::{Offset, Start};
use super::read::type_of;
use super::{ATTEMPTS_MAX, Call, PREFIX, body, condition, request, until};
use crate::http::access::Right;

/// Where a fork leaves its source.
struct Fork {
    source: StreamInfo,
    /// The first number that it does not inherit. `None` if the request did not say: the end of the
    /// source.
    sequence: Option<u64>,
    /// The start of the next record of the source, which the fork repeats.
    copied: Vec<u8>,
}

/// What a PUT has done.
enum Put {
    Created(AppendedToStreams),
    Exists(Box<StreamInfo>),
}

pub(super) async fn put(
    call: &Call<'_>,
    request: Request<Body>,
) -> Result<Response<Body>, Refusal> {
    call.rights.check(Right::Manage, &call.name)?;
    let (head, body) = request.into_parts();
    let mut settings = request::settings(&head.headers)?;
    let closes = request::closes(&head.headers);
    let ack = request::ack(&head.headers)?;
    let fork = fork(call, &head).await?;
    match &fork {
        Some(fork) => settings = inherit(settings, &fork.source)?,
        None if settings.content_type.is_none() => {
            settings = settings.content_type("application/octet-stream");
        }
        None => {}
    }
    let body = body::gather(call.bodies, &head.headers, body).await?;
    if closes || !body.bytes.is_empty() {
        call.rights.check(Right::Append, &call.name)?;
    }
    let records = match body.bytes.is_empty() {
        true => Vec::new(),
        false => body::records(settings.is_json(), &body.bytes)?,
    };
    let content_type = type_of(&settings).to_owned();
    let mut create =
        StreamAppend::to(&call.name).creating_new(settings.clone()).of_type(&content_type);
    if let Some(Fork { source, sequence, copied }) = &fork {
        create = create.branching(&source.name, *sequence);
        create = create.branching_exactly(source.id, copied.len() as u64);
        if !copied.is_empty() {
            create = create.record(copied);
        }
    }
    create = create.records(&records);
    if closes {
        create = create.closing();
    }
    let (status, next) = match create_or_find(call, &head.headers, create, ack).await? {
        Put::Created(appended) => {
            if let Some(fork) = &fork {
                // The source was used. The fork exists, whatever the answer is.
                let _ = call.streams.look(&fork.source.name, StreamUse::Read).await;
            }
            (StatusCode::CREATED, next_offset(call, &appended).await?)
        }
        Put::Exists(info) => {
            condition::check(call, &head.headers, &info)?;
            check_same(&info, &settings, closes, fork.as_ref())?;
            (StatusCode::OK, Offset::end_of(call.streams, &info))
        }
    };
    let mut response = answer::at(status, next, closes);
    response.headers_mut().insert(CONTENT_TYPE, value(content_type));
    if status == StatusCode::CREATED {
        response.headers_mut().insert(LOCATION, value(location(call, &head)));
    }
    Ok(response)
}

/// Creates the stream, or describes the one that has its name.
async fn create_or_find(
    call: &Call<'_>,
    headers: &HeaderMap,
    create: StreamAppend<'_>,
    ack: Ack,
) -> Result<Put, Refusal> {
    use StreamError::{Deleted, Exists, Expired, LeftToBranches, OutOfRange, Unknown};
    // What must be as the client knows it exists, and is not created.
    if condition::are_in(headers)? && headers.contains_key(IF_MATCH) {
        return match call.streams.look(&call.name, StreamUse::Look).await {
            Ok(info) => Ok(Put::Exists(Box::new(info))),
            Err(ClientError::Stream(_)) => Err(Refusal::unmet(&call.name)),
            Err(error) => Err(error.into()),
        };
    }
    let create = [create];
    for _ in 0..ATTEMPTS_MAX {
        match call.streams.append(&create, ack).await {
            Ok(appended) => return Ok(Put::Created(appended)),
            Err(ClientError::Stream(Exists(_))) => {}
            // The source of the fork, or the name itself.
            Err(ClientError::Stream(error @ LeftToBranches(_))) => {
                return Err(Refusal::new(StatusCode::CONFLICT, error.to_string()));
            }
            Err(ClientError::Stream(error @ OutOfRange { .. })) => {
                return Err(Refusal::bad(error.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
        match call.streams.look(&call.name, StreamUse::Look).await {
            Ok(info) => return Ok(Put::Exists(Box::new(info))),
            // It has gone since the refusal.
            Err(ClientError::Stream(Unknown(_) | Deleted(_) | Expired(_) | LeftToBranches(_))) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Refusal::contended(&call.name))
}

/// The URL of the stream, as the client wrote it.
fn location(call: &Call<'_>, head: &Parts) -> String {
    let named = head.headers.get(HOST).and_then(|host| host.to_str().ok());
    let host = head.uri.authority().map(|authority| authority.as_str()).or(named);
    // A proxy may have taken the encryption off.
    let outside = head.headers.get("x-forwarded-proto").filter(|scheme| *scheme == "https");
    let scheme = if outside.is_some() { "https" } else { call.scheme };
    format!("{scheme}://{}{}", host.unwrap_or("localhost"), head.uri.path())
}

async fn fork(call: &Call<'_>, head: &Parts) -> Result<Option<Fork>, Refusal> {
    let headers = &head.headers;
    let offset = request::header(headers, "stream-fork-offset")?;
    let more = request::numbered_header(headers, "stream-fork-sub-offset")?;
    let Some(path) = request::header(headers, "stream-forked-from")? else {
        if offset.is_some() || more.is_some() {
            return Err(Refusal::bad("stream-fork-offset needs stream-forked-from"));
        }
        return Ok(None);
    };
    let name = path.strip_prefix(PREFIX).and_then(request::decode).filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| {
        Refusal::bad(format!("stream-forked-from: {path:?} is no path like {PREFIX}NAME"))
    })?;
    call.rights.check(Right::Read, &name)?;
    let source = match call.streams.look(&name, StreamUse::Look).await {
        Ok(source) => source,
        Err(ClientError::Stream(error @ StreamError::LeftToBranches(_))) => {
            return Err(Refusal::new(StatusCode::CONFLICT, error.to_string()));
        }
        Err(error) => return Err(error.into()),
    };
    let end = source.sequences.end;
    let wrong = |text: &str| Refusal::bad(format!("stream-fork-offset: {text}"));
    let start = match offset.map(|text| Start::parse(text.trim())) {
        None | Some(Some(Start::Now)) => end,
        Some(Some(Start::Beginning)) => source.sequences.start,
        Some(Some(Start::At(at))) => {
            if at.sequence < source.sequences.start
                || at.find(call.streams, &source).await?.is_none()
            {
                return Err(wrong("the source does not have this offset"));
            }
            at.sequence
        }
        Some(None) => return Err(wrong("it is none that this server gave")),
    };
    let (sequence, copied) = advance(call, &source, start, more.unwrap_or(0)).await?;
    let sequence = (offset.is_some() || more.is_some_and(|more| more > 0)).then_some(sequence);
    Ok(Some(Fork { source, sequence, copied }))
}

/// Advances by so many messages of a JSON stream, or bytes of another one. Returns the next record,
/// and its start if the point is inside of it.
async fn advance(
    call: &Call<'_>,
    source: &StreamInfo,
    start: u64,
    more: u64,
) -> Result<(u64, Vec<u8>), Refusal> {
    let beyond = || Refusal::bad("stream-fork-sub-offset: it is behind the end of the source");
    if source.settings.is_json() || more == 0 {
        let sequence = start.checked_add(more).filter(|sequence| *sequence <= source.sequences.end);
        return Ok((sequence.ok_or_else(beyond)?, Vec::new()));
    }
    let state = (start, more, Vec::new());
    let read =
        call.streams.read(source, start, state, |(next, left, copied), (sequence, .., bytes)| {
            if let Some(rest) = left.checked_sub(bytes.len() as u64) {
                *next = sequence + 1;
                *left = rest;
                return until(rest == 0);
            }
            copied.extend(bytes.iter().take(usize::try_from(*left).unwrap_or(usize::MAX)));
            *left = 0;
            ControlFlow::Break(())
        });
    let ((next, left, copied), _) = read.await?;
    if left > 0 || next > source.sequences.end { Err(beyond()) } else { Ok((next, copied)) }
}

/// A fork has the content type of its source, and its expiry unless the request says something
/// else.
fn inherit(settings: StreamSettings, source: &StreamInfo) -> Result<StreamSettings, Refusal> {
    let own = type_of(&source.settings);
    if settings.content_type.as_ref().is_some_and(|wanted| !source.settings.has_type(wanted)) {
        let text = format!("the source of the fork has the content type {own}");
        return Err(Refusal::new(StatusCode::CONFLICT, text));
    }
    let settings = settings.content_type(own);
    if settings.expire_at_ms.is_some() || settings.expire_idle_seconds.is_some() {
        return Ok(settings);
    }
    let StreamSettings { expire_at_ms, expire_idle_seconds, .. } = source.settings;
    Ok(settings.expire_at_ms(expire_at_ms).expire_idle_seconds(expire_idle_seconds))
}

/// Checks that a stream is as the request wants it.
fn check_same(
    info: &StreamInfo,
    wanted: &StreamSettings,
    is_closed: bool,
    fork: Option<&Fork>,
) -> Result<(), Refusal> {
    let is_same_branch = match (&info.branch, fork) {
        (None, None) => true,
        (Some(branch), Some(fork)) => {
            let copied = fork.copied.len() as u64;
            let is_there =
                |sequence| (branch.next_sequence, branch.copied_bytes) == (sequence, copied);
            branch.source_id == fork.source.id && fork.sequence.is_none_or(is_there)
        }
        _ => false,
    };
    let differs = if !info.settings.has_type(type_of(wanted)) {
        "content type"
    } else if info.settings.expire_idle_seconds != wanted.expire_idle_seconds
        || info.settings.expire_at_ms != wanted.expire_at_ms
    {
        "expiry"
    } else if info.is_closed != is_closed {
        "closure status"
    } else if !is_same_branch {
        "source"
    } else {
        return Ok(());
    };
    let text = format!("the stream {:?} exists with another {differs}", info.name);
    Err(Refusal::new(StatusCode::CONFLICT, text))
}
