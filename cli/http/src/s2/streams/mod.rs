//! Stream management in the S2 API: lists, creates and deletes streams, and reads and changes their
//! configuration.
//!
//! Stream names in requests and responses are relative to a basin, which is a prefix of names. A
//! request can name any basin. One that was created through `/v1/basins` also has defaults for its
//! new streams, and can have them created by their first append or read (`on_demand`).

pub(super) mod config;
mod on_demand;

use std::ops::Range;

use axum::body::Body;
use axum::http::{Request, Response, StatusCode, Uri};
use cairnlog_kafka::NamedStream;
use cairnlog_replication::{
    Ack, ClientError, StreamAppend, StreamError, StreamInfo, StreamOptions, StreamSettings,
};
use cairnlog_server::frontend::{
    BasinInfo, NodeStreams, Operation, StreamConfig, StreamUse, now_ms,
};
use serde::Deserialize;
use serde_json::{Value, json};

use self::config::{ConfigChange, defaults_in};
pub(super) use self::on_demand::OnDemand;
use super::json_object::Object;
use super::management::{ListQuery, ProvisionResult, deleted_response, format_time};
use super::request::{Basin, json_body};
use crate::common::partitions::{self, Action};
use crate::common::{ATTEMPTS_MAX, Context, HttpError, Reply, response};

/// The maximum length of a new stream's name, excluding the basin's prefix.
const NAME_BYTES_MAX: usize = 512;

/// The body of a request that creates a stream.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    stream: String,
    config: Option<Object<ConfigChange>>,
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
        json!({
            "name": basin.relative_name(&self.name),
            "created_at": format_time(self.created_ms),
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

/// Lists the streams that match the query's prefix and that the client may read, sorted by name.
pub(super) async fn list(context: &Context<'_>, basin: &Basin, uri: &Uri) -> Reply {
    let ListQuery { prefix, start_after, limit } = ListQuery::parse(uri)?;
    let prefix = basin.full_name(prefix);
    let start_after = start_after.map(|name| basin.full_name(name));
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

    let created_basin = context.streams.basin_of_stream(&name).await?;
    let created = create_new(context.streams, created_basin.as_ref(), &name, config).await?;
    Ok(ProvisionResult::Created.to_response(&created.to_json(basin)))
}

/// Creates a stream, or replaces the configuration of the existing stream. Without a
/// body, an existing stream is left unchanged.
pub(super) async fn create_or_update(
    context: &Context<'_>,
    basin: &Basin,
    named: &NamedStream,
    request: Request<Body>,
) -> Reply {
    let name = named.stream.as_str();
    let body: Option<Object<ConfigChange>> = json_body(context, request).await?.value;
    check_may_create(context, basin, name)?;
    let config = body.map(|Object(config)| config);
    let created_basin = context.streams.basin_of_stream(name).await?;
    let created_basin = created_basin.as_ref();
    let defaults = defaults_in(created_basin);
    let replace = |current| config.map_or(current, |config| config.replace(current, defaults));

    for _ in 0..ATTEMPTS_MAX {
        match create_new(context.streams, created_basin, name, config.unwrap_or_default()).await {
            Ok(created) => return Ok(ProvisionResult::Created.to_response(&created.to_json(basin))),
            // The existing stream is updated below.
            Err(ClientError::Stream(StreamError::Exists(_))) => {}
            Err(error) => return Err(error.into()),
        }
        if config.is_some() {
            context.permissions.check_operation(Operation::ReconfigureStream, name)?;
        }
        match update_existing(context.streams, named, replace).await {
            Ok((provision, info)) => {
                return Ok(provision.to_response(&Description::of(info).to_json(basin)));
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
    Ok(config_response(&context.streams.look(name, StreamUse::Look).await?))
}

fn config_response(info: &StreamInfo) -> Response<Body> {
    response::json(StatusCode::OK, config::to_json(config::of_stream(info)).to_string())
}

/// Changes the parts of the configuration that the body mentions.
pub(super) async fn reconfigure(
    context: &Context<'_>,
    named: &NamedStream,
    request: Request<Body>,
) -> Reply {
    let name = named.stream.as_str();
    let Object(config): Object<ConfigChange> =
        json_body(context, request).await?.value.unwrap_or_default();
    context.permissions.check_operation(Operation::ReconfigureStream, name)?;

    let basin = context.streams.basin_of_stream(name).await?;
    let change = |current| config.apply(current, defaults_in(basin.as_ref()));
    let (_, info) = update_existing(context.streams, named, change).await?;
    Ok(config_response(&info))
}

pub(super) async fn delete(context: &Context<'_>, named: &NamedStream) -> Reply {
    let name = named.stream.as_str();
    context.permissions.check_operation(Operation::DeleteStream, name)?;
    partitions::check_with_leader(context.streams, named, Action::Delete).await?;
    context.streams.append(&[StreamAppend::to(name).deleting()], Ack::default()).await?;
    Ok(deleted_response())
}

/// Checks the client's permission, and the length of the name.
fn check_may_create(context: &Context<'_>, basin: &Basin, name: &str) -> Result<(), HttpError> {
    context.permissions.check_operation(Operation::CreateStream, name)?;
    check_name_length(basin.relative_name(name))
}

fn check_name_length(relative_name: &str) -> Result<(), HttpError> {
    let bytes = relative_name.len();
    if !(1..=NAME_BYTES_MAX).contains(&bytes) {
        return Err(HttpError::invalid(format!(
            "stream: the name has {bytes} bytes, outside the range 1 to {NAME_BYTES_MAX}"
        )));
    }
    Ok(())
}

/// Creates a stream with `config` over the defaults of its basin, and returns its metadata as of
/// its creation.
async fn create_new(
    streams: &NodeStreams,
    basin: Option<&BasinInfo>,
    name: &str,
    config: ConfigChange,
) -> Result<Description, ClientError> {
    let wanted = config.over(defaults_in(basin));
    let settings = StreamSettings::default().retain_seconds(wanted.retain_seconds);
    let mut create = StreamAppend::to(name).creating_new(settings);
    let current = StreamOptions::default();
    if let Some(change) = config::options_change(&current, wanted) {
        create = create.configuring(change);
    }
    let receipt = streams.append_with_receipt(&[create], Ack::default()).await?;
    let created_ms = receipt.created_ms.unwrap_or_else(now_ms);
    Ok(Description { name: name.to_owned(), created_ms, ..Description::default() })
}

/// Applies `change` to the configuration of an existing stream, and returns its new description.
/// Fails if its name passes to a newer stream meanwhile.
async fn update_existing(
    streams: &NodeStreams,
    named: &NamedStream,
    change: impl FnOnce(StreamConfig) -> StreamConfig,
) -> Result<(ProvisionResult, StreamInfo), HttpError> {
    let name = named.stream.as_str();
    let mut info = streams.look(name, StreamUse::Look).await?;
    let wanted = change(config::of_stream(&info));
    // S2 has no field for the other settings.
    let settings = info.settings.clone().retain_seconds(wanted.retain_seconds);
    let options_change = config::options_change(&info.options, wanted);
    if settings == info.settings && options_change.is_none() {
        return Ok((ProvisionResult::Unchanged, info));
    }
    partitions::check_described(named, &info, Action::Configure)?;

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
