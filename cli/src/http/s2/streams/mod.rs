//! Stream management in the S2 API: lists, creates and deletes streams, and reads and changes their
//! configuration.
//!
//! Stream names in requests and responses are relative to a *basin*, which is S2's term for a group
//! of streams. On this server, a basin is a prefix of stream names.
//!
//! Bounds: a list has at most [`LIST_MAX`] streams.

mod config;

use std::ops::Range;

use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{HeaderValue, Request, Response, StatusCode, Uri};
use cairnlog_replication::frontend::{NodeStreams, Operation, StreamUse, now_ms};
use cairnlog_replication::{
    Ack, ClientError, StreamAppend, StreamError, StreamInfo, StreamOptions, StreamSettings,
};
use chrono::{DateTime, SecondsFormat};
use serde::Deserialize;
use serde_json::{Value, json};

use self::config::Config;
use super::json_object::Object;
use super::request::{Basin, QueryFields, json_body};
use crate::http::common::{ATTEMPTS_MAX, Context, HttpError, Reply, response};

const LIST_MAX: usize = 1000;
/// The maximum length of a new stream's name, excluding the basin's prefix.
const NAME_BYTES_MAX: usize = 512;

/// The body of a request that creates a stream.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    stream: String,
    config: Option<Object<Config>>,
}

/// A stream's metadata, as returned by the list and create requests.
#[derive(Debug, Default)]
struct Description {
    name: String,
    created_ms: u64,
    sequences: Range<u64>,
    bytes: u64,
    is_closed: bool,
    content_type: Option<String>,
}

impl Description {
    fn of(info: StreamInfo) -> Description {
        let StreamInfo { name, created_ms, sequences, bytes, is_closed, settings, .. } = info;
        let content_type = settings.content_type;
        Description { name, created_ms, sequences, bytes, is_closed, content_type }
    }

    fn to_json(&self, basin: &Basin) -> Value {
        let created = i64::try_from(self.created_ms).ok().and_then(DateTime::from_timestamp_millis);
        json!({
            "name": basin.relative_name(&self.name),
            "created_at": created.unwrap_or_default().to_rfc3339_opts(SecondsFormat::Millis, true),
            // S2 lists a stream until its deletion is complete. On this server, deletion is
            // immediate.
            "deleted_at": null,
            // S2 reports the following fields elsewhere, or not at all.
            "first_seq_num": self.sequences.start,
            "next_seq_num": self.sequences.end,
            "bytes": self.bytes,
            "closed": self.is_closed,
            "content_type": self.content_type,
        })
    }
}

/// The outcome of a request that creates or configures a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProvisionResult {
    Created,
    Updated,
    Unchanged,
}

impl ProvisionResult {
    fn to_response(self, stream: &Description, basin: &Basin) -> Response<Body> {
        let (status, result) = match self {
            ProvisionResult::Created => (StatusCode::CREATED, "created"),
            ProvisionResult::Updated => (StatusCode::OK, "updated"),
            ProvisionResult::Unchanged => (StatusCode::OK, "noop"),
        };
        let mut response = response::json(status, stream.to_json(basin).to_string());
        response.headers_mut().insert("s2-provision-result", HeaderValue::from_static(result));
        response
    }
}

/// Lists the streams that match the query's prefix and that the client may read, sorted by name.
pub(super) async fn list(context: &Context<'_>, basin: &Basin, uri: &Uri) -> Reply {
    let mut fields = QueryFields::of(uri)?;
    let prefix = basin.full_name(fields.take_text("prefix").unwrap_or_default());
    let start_after = match fields.take_text("start_after") {
        Some(name) if !name.is_empty() => Some(basin.full_name(name)),
        _ => None,
    };
    let limit = match fields.take_number("limit")? {
        None | Some(0) => LIST_MAX,
        Some(limit) => usize::try_from(limit).unwrap_or(LIST_MAX).min(LIST_MAX),
    };
    fields.finish()?;
    context.permissions.check_list(Operation::ListStreams, &prefix)?;

    // Fetch one stream more than the limit, to find out whether there are more.
    let after = start_after.as_deref();
    let Context { streams, permissions, .. } = context;
    let mut streams =
        streams.list_readable(permissions, &prefix, after, limit + 1, Description::of).await?;
    let has_more = streams.len() > limit;
    streams.truncate(limit);

    let listed: Value = streams.iter().map(|stream| stream.to_json(basin)).collect();
    let json = json!({"streams": listed, "has_more": has_more});
    Ok(response::json(StatusCode::OK, json.to_string()))
}

/// Creates a stream that must not exist yet.
pub(super) async fn create(context: &Context<'_>, basin: &Basin, request: Request<Body>) -> Reply {
    let Some(Object(Create { stream, config })) = json_body(context, request).await?.value else {
        return Err(HttpError::invalid("the request body is empty: send {\"stream\": NAME}"));
    };
    let name = basin.full_name(stream);
    check_may_create(context, basin, &name)?;
    let Object(config) = config.unwrap_or_default();
    let settings = config.apply(StreamSettings::default())?;

    let created = create_new(context.streams, &name, settings, &config).await?;
    Ok(ProvisionResult::Created.to_response(&created, basin))
}

/// Creates a stream, or applies the configuration in the body to the existing stream. Without a
/// body, an existing stream is left unchanged.
pub(super) async fn create_or_update(
    context: &Context<'_>,
    basin: &Basin,
    name: &str,
    request: Request<Body>,
) -> Reply {
    let config: Option<Object<Config>> = json_body(context, request).await?.value;
    check_may_create(context, basin, name)?;
    let config = config.map(|Object(config)| config.with_defaults()).unwrap_or_default();
    let settings = config.apply(StreamSettings::default())?;

    for _ in 0..ATTEMPTS_MAX {
        match create_new(context.streams, name, settings.clone(), &config).await {
            Ok(created) => return Ok(ProvisionResult::Created.to_response(&created, basin)),
            // The existing stream is updated below.
            Err(ClientError::Stream(StreamError::Exists(_))) => {}
            Err(error) => return Err(error.into()),
        }
        context.permissions.check_operation(Operation::ReconfigureStream, name)?;
        match update_existing(context.streams, name, &config).await {
            Ok((provision, info)) => {
                return Ok(provision.to_response(&Description::of(info), basin));
            }
            // The stream was deleted or expired after the creation failed, so try to create it
            // again.
            Err(http_error) if http_error.status() == StatusCode::NOT_FOUND => {}
            Err(http_error) => return Err(http_error),
        }
    }
    Err(HttpError::deleted_concurrently(name))
}

pub(super) async fn get_config(context: &Context<'_>, name: &str) -> Reply {
    context.permissions.check_operation(Operation::GetStreamConfig, name)?;
    let info = context.streams.look(name, StreamUse::Look).await?;
    Ok(response::json(StatusCode::OK, config::to_json(&info.settings, &info.options).to_string()))
}

/// Changes the parts of the configuration that the body mentions.
pub(super) async fn reconfigure(
    context: &Context<'_>,
    name: &str,
    request: Request<Body>,
) -> Reply {
    let Object(config): Object<Config> =
        json_body(context, request).await?.value.unwrap_or_default();
    context.permissions.check_operation(Operation::ReconfigureStream, name)?;

    let (_, info) = update_existing(context.streams, name, &config).await?;
    Ok(response::json(StatusCode::OK, config::to_json(&info.settings, &info.options).to_string()))
}

pub(super) async fn delete(context: &Context<'_>, name: &str) -> Reply {
    context.permissions.check_operation(Operation::DeleteStream, name)?;
    context.streams.append(&[StreamAppend::to(name).deleting()], Ack::default()).await?;

    let mut response = response::empty(StatusCode::ACCEPTED);
    // Without this header, some clients expect JSON.
    response.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    Ok(response)
}

/// Checks the client's permission, and the length of the name.
fn check_may_create(context: &Context<'_>, basin: &Basin, name: &str) -> Result<(), HttpError> {
    context.permissions.check_operation(Operation::CreateStream, name)?;
    let bytes = basin.relative_name(name).len();
    if !(1..=NAME_BYTES_MAX).contains(&bytes) {
        return Err(HttpError::invalid(format!(
            "stream: the name has {bytes} bytes, outside the range 1 to {NAME_BYTES_MAX}"
        )));
    }
    Ok(())
}

/// Creates a stream with these settings and the options in `config`, and returns its metadata as of
/// its creation.
async fn create_new(
    streams: &NodeStreams,
    name: &str,
    settings: StreamSettings,
    config: &Config,
) -> Result<Description, ClientError> {
    let mut create = StreamAppend::to(name).creating_new(settings);
    if let Some(change) = config.options_change(&StreamOptions::default(), streams, name).await? {
        create = create.configuring(change);
    }
    let receipt = streams.append_with_receipt(&[create], Ack::default()).await?;
    let created_ms = receipt.created_ms.unwrap_or_else(now_ms);
    Ok(Description { name: name.to_owned(), created_ms, ..Description::default() })
}

/// Applies `config` to an existing stream, and returns its new description. Fails if its name
/// passes to a newer stream meanwhile.
async fn update_existing(
    streams: &NodeStreams,
    name: &str,
    config: &Config,
) -> Result<(ProvisionResult, StreamInfo), HttpError> {
    let mut info = streams.look(name, StreamUse::Look).await?;
    let settings = config.apply(info.settings.clone())?;
    let options_change = config.options_change(&info.options, streams, name).await?;
    if settings == info.settings && options_change.is_none() {
        return Ok((ProvisionResult::Unchanged, info));
    }

    let mut update = StreamAppend::to(name).identified(info.id);
    if settings != info.settings {
        update = update.setting(settings.clone());
        info.settings = settings;
    }
    if let Some(change) = options_change {
        info.options = info.options.with(&change);
        update = update.configuring(change);
    }
    streams.append(&[update], Ack::default()).await?;
    Ok((ProvisionResult::Updated, info))
}
