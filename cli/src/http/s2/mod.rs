//! The S2 API v1: the streams of the log with numbers, times, conditions and settings, as JSON.
//!
//! `read` and `append` are for records, `settings` lists and changes streams, `work` and `folder`
//! are for several streams at once. A folder of names is a basin. What this version cannot store is
//! refused, never left out.
//!
//! Invariants
//!  M1. A change obeys each condition of its request, or is refused.
//!      test `changes_refuse_conditions_of_the_other_door`
//!  M2. A response describes one state of its stream: that at the commit of a change, or at one
//!      look of a read. Nothing fails after a commit. The tests are in tests/s2/responses.rs.

mod append;
mod folder;
mod read;
mod settings;
mod texts;
mod work;

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairnlog_replication::{Lsn, NodeStreams, StreamInfo, StreamUse};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub(super) use self::read::refusal_event;
use super::access::Right;
use super::common::{Call, Gathered, Refusal, decode, gather, header, pairs};

const STREAMS: &str = "/v1/streams";
/// Routes of S2 for accounts, which this server has not.
const OF_ACCOUNTS: [&str; 4] = ["/v1/basins", "/v1/access-tokens", "/v1/metrics", "/v1/locations"];
/// Stands for all streams.
const ALL: &str = "cairnlog";

/// Records of an answer or an append, and their bytes, with 8 for each record.
const RECORDS_MAX: usize = 1000;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Headers that would give a change another meaning begin so. Only `/v1/stream/NAME` obeys them, or
/// no route.
const UNSUPPORTED: [&str; 8] = [
    "cairnlog-ack",
    "idempotency-key",
    "if-match",
    "if-none-match",
    "if-unmodified-since",
    "producer-",
    "s2-encryption-key",
    "stream-",
];

type Answer = Result<Response<Body>, Refusal>;

/// How bodies of records become JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Text,
    Base64,
}

/// Whether this module answers the path.
pub(super) fn owns(path: &str) -> bool {
    let is_below = |start: &&str| {
        path.strip_prefix(*start).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    OF_ACCOUNTS.iter().chain(&[STREAMS, "/v1/log"]).any(is_below)
}

pub(super) async fn answer(call: Call<'_>, request: Request<Body>) -> Response<Body> {
    route(&call, request).await.unwrap_or_else(refuse)
}

async fn route(call: &Call<'_>, mut request: Request<Body>) -> Answer {
    match *request.method() {
        Method::GET => {}
        // The router removes the body of the answer.
        Method::HEAD => *request.method_mut() = Method::GET,
        _ => check_change(&request)?,
    }
    check_formats(request.headers())?;
    let path = request.uri().path().to_owned();
    let Some(rest) = path.strip_prefix(STREAMS) else {
        return match &*path {
            "/v1/log/append" => append::to_several(call, request).await,
            "/v1/log/claim" => work::claim(call, request).await,
            "/v1/log/records" => folder::records(call, request).await,
            _ if path.starts_with("/v1/log") => Err(missing(
                "there is nothing here: use /v1/log/append, /v1/log/claim or /v1/log/records",
            )),
            _ => {
                let text = "this server has no accounts: basins are folders of names, and need no creation";
                Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, text))
            }
        };
    };
    let folder = folder(request.headers())?;
    let parts: Vec<&str> = rest.split('/').skip(1).collect();
    let Some(name) = parts.first().filter(|name| !name.is_empty()) else {
        return match *request.method() {
            Method::GET => settings::list(call, &folder, request.uri()).await,
            Method::POST => settings::create(call, &folder, request).await,
            _ => Err(not_allowed("GET, HEAD, POST")),
        };
    };
    let name = decode(name).ok_or_else(|| {
        Refusal::new(StatusCode::BAD_REQUEST, "the name is no UTF-8 text").coded("bad_path")
    })?;
    let name = format!("{folder}{name}");
    let method = request.method().clone();
    match (parts.get(1..).unwrap_or_default(), &method) {
        ([], &Method::GET) => settings::show(call, &name).await,
        ([], &Method::PUT) => settings::ensure(call, &name, request).await,
        ([], &Method::PATCH) => settings::change(call, &name, request).await,
        ([], &Method::DELETE) => settings::delete(call, &name).await,
        ([], _) => {
            let text = "use GET, PUT, PATCH or DELETE. To append, use /v1/streams/NAME/records with JSON, or /v1/stream/NAME";
            let refusal = Refusal::new(StatusCode::METHOD_NOT_ALLOWED, text);
            Err(refusal.with("allow", "GET, HEAD, PUT, PATCH, DELETE"))
        }
        (["records"], &Method::GET) => read::records(call, &name, &request.into_parts().0).await,
        (["records"], &Method::POST) => append::to_one(call, &name, request).await,
        (["records"], _) => Err(not_allowed("GET, HEAD, POST")),
        (["records", "tail"], &Method::GET) => read::tail(call, &name).await,
        (["records", "tail"], _) => Err(not_allowed("GET, HEAD")),
        _ => Err(missing(
            "there is nothing here: use /v1/streams/NAME or /v1/streams/NAME/records, with / in the name as %2F. /v1/stream/NAME \
             takes names as they are, and speaks Durable Streams",
        )),
    }
}

/// M1.
fn check_change(request: &Request<Body>) -> Result<(), Refusal> {
    let mut headers = request.headers().keys().map(|name| name.as_str().to_owned());
    let header = headers.find(|name| UNSUPPORTED.iter().any(|start| name.starts_with(start)));
    let Some(name) = header.or_else(|| Some(pairs(request.uri()).next()?.0)) else { return Ok(()) };
    Err(Refusal::invalid(format!(
        "{name}: this route supports no such header or query: use match_seq_num in the body of an append, or /v1/stream/NAME"
    )))
}

/// Refuses a client that wants protobuf, or a session in frames. It would take JSON for the end
/// of the stream.
fn check_formats(headers: &HeaderMap) -> Result<(), Refusal> {
    let kinds = |name| {
        let lists = headers.get_all(name).into_iter().filter_map(|list| list.to_str().ok());
        lists.flat_map(|list| list.split(',')).map(|kind| kind.trim().to_ascii_lowercase())
    };
    if let Some(kind) = kinds(CONTENT_TYPE).find(|kind| kind.starts_with("s2s/")) {
        let text = format!("content-type: sessions in frames ({kind}) are not supported: use JSON");
        return Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    if kinds(ACCEPT).next().is_some() && kinds(ACCEPT).all(|kind| kind.contains("proto")) {
        let text =
            "accept: protobuf is not supported: accept application/json or text/event-stream";
        return Err(Refusal::new(StatusCode::NOT_ACCEPTABLE, text));
    }
    Ok(())
}

/// Checks a request for several streams, which has full names.
fn check_several(request: &Request<Body>, method: &'static str) -> Result<(), Refusal> {
    if !folder(request.headers())?.is_empty() {
        return Err(Refusal::invalid("s2-basin: this route takes full names of streams"));
    }
    if request.method() != method {
        return Err(not_allowed(method));
    }
    Ok(())
}

/// The start of the names that the request is about, from its header `s2-basin`.
fn folder(headers: &HeaderMap) -> Result<String, Refusal> {
    Ok(match header(headers, "s2-basin")? {
        None | Some(ALL) => String::new(),
        Some("") => return Err(Refusal::invalid("s2-basin: it is empty")),
        Some(folder) => format!("{}/", folder.trim_end_matches('/')),
    })
}

impl Format {
    fn of(headers: &HeaderMap) -> Result<Format, Refusal> {
        match header(headers, "s2-format")? {
            None | Some("raw") => Ok(Format::Text),
            Some("base64") => Ok(Format::Base64),
            Some(other) => {
                Err(Refusal::invalid(format!("s2-format: {other:?} is neither raw nor base64")))
            }
        }
    }

    fn decode(self, body: String) -> Result<Vec<u8>, Refusal> {
        match self {
            Format::Text => Ok(body.into_bytes()),
            Format::Base64 => BASE64_STANDARD
                .decode(body)
                .map_err(|error| Refusal::invalid(format!("body: it is no base64: {error}"))),
        }
    }
}

fn missing(text: &str) -> Refusal {
    Refusal::new(StatusCode::NOT_FOUND, text).coded("bad_path")
}

fn not_allowed(allowed: &'static str) -> Refusal {
    Refusal::new(StatusCode::METHOD_NOT_ALLOWED, format!("use {allowed}")).with("allow", allowed)
}

/// A refusal as S2 has it.
pub(super) fn refuse(refusal: Refusal) -> Response<Body> {
    let json = refusal.to_json();
    let mut response = refusal.into_response();
    if response.status() == StatusCode::BAD_REQUEST && json["code"] == "invalid" {
        *response.status_mut() = StatusCode::UNPROCESSABLE_ENTITY;
    }
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    *response.body_mut() = Body::from(json.to_string());
    response
}

fn json_answer(status: StatusCode, json: impl Into<Body>) -> Answer {
    Ok(super::common::json_answer(status, json))
}

/// The body of a request as JSON, whatever its content type says, with the memory that it holds.
/// `None` if it is empty.
async fn body_of<T: DeserializeOwned>(
    call: &Call<'_>,
    request: Request<Body>,
) -> Result<(Option<T>, Gathered), Refusal> {
    let (head, body) = request.into_parts();
    let kind = header(&head.headers, "content-type")?.unwrap_or_default();
    if kind.contains("proto") {
        let text = format!("{kind} is not supported: send JSON");
        return Err(Refusal::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    let body = gather(call.bodies, &head.headers, body).await?;
    if body.bytes.trim_ascii().is_empty() {
        return Ok((None, body));
    }
    texts::check_lengths(&body.bytes)?;
    let parsed = serde_json::from_slice(&body.bytes);
    parsed.map(|parsed| (Some(parsed), body)).map_err(|error| match error.is_data() {
        true => Refusal::invalid(error.to_string()),
        false => {
            let text = format!("the body is no JSON: {error}");
            Refusal::new(StatusCode::BAD_REQUEST, text).coded("bad_json")
        }
    })
}

/// A place in a stream: the number of the next record, and the time of the last one.
fn position(seq_num: u64, timestamp: u64) -> Value {
    json!({"seq_num": seq_num, "timestamp": timestamp})
}

/// The time of the last record of a stream as it is described; 0 if it has no records.
async fn tail_time(streams: &NodeStreams, info: &StreamInfo) -> Result<u64, Refusal> {
    if info.sequences.is_empty() || info.last_lsn == Lsn::NONE {
        return Ok(0);
    }
    Ok(streams.time_at(info.log, info.last_lsn).await?.unwrap_or(0))
}

async fn tail_of(streams: &NodeStreams, info: &StreamInfo) -> Result<Value, Refusal> {
    Ok(position(info.sequences.end, tail_time(streams, info).await?))
}

async fn look(
    call: &Call<'_>,
    name: &str,
    right: Right,
    kind: StreamUse,
) -> Result<StreamInfo, Refusal> {
    call.rights.check(right, name)?;
    Ok(call.streams.look(name, kind).await?)
}

/// The fields of a query.
struct Fields(BTreeMap<String, String>);

impl Fields {
    fn of(uri: &Uri) -> Fields {
        Fields(pairs(uri).collect())
    }

    fn text(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    fn number(&mut self, name: &str) -> Result<Option<u64>, Refusal> {
        let Some(value) = self.text(name) else { return Ok(None) };
        value.parse().map(Some).map_err(|_| {
            let text = format!("{name}: {value:?} is no whole number");
            Refusal::new(StatusCode::BAD_REQUEST, text)
        })
    }

    /// Refuses all others: a misspelt condition must not be left out.
    fn end(self) -> Result<(), Refusal> {
        let unknown = |name: &String| Err(Refusal::invalid(format!("{name:?} is unknown here")));
        self.0.keys().next().map_or(Ok(()), unknown)
    }
}
