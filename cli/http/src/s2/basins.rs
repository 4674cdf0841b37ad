//! `/v1/basins` of the S2 API: lists, creates and deletes basins, and reads and changes their
//! configuration. A basin is S2's namespace for streams. Here it is the name prefix `BASIN/`, with
//! defaults for the streams that are created below it.

use axum::body::Body;
use axum::http::{Method, Request, Response, StatusCode, Uri};
use cairnlog_server::frontend::{BasinConfig, BasinError, BasinInfo};
use serde::Deserialize;
use serde::de::{Deserializer, Error, IgnoredAny};
use serde_json::{Value, json};

use super::errors::unknown_path;
use super::json_object::Object;
use super::management::{ListQuery, ProvisionResult, deleted_response, format_time};
use super::request::{check_no_unsupported_options, json_body};
use super::streams::config::{self, ConfigChange, Field};
use crate::common::request::percent_decode;
use crate::common::{Context, HttpError, Reply, response};

pub(super) const PATH: &str = "/v1/basins";

/// The body of a `POST`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    basin: String,
    config: Option<Object<BasinChange>>,
    #[serde(default, rename = "location", deserialize_with = "no_location")]
    _location: (),
}

/// The body of a `PUT`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Ensure {
    config: Option<Object<BasinChange>>,
    #[serde(rename = "location", deserialize_with = "no_location")]
    _location: (),
}

/// The configuration of a basin in a request.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BasinChange {
    default_stream_config: Field<Object<ConfigChange>>,
    create_stream_on_append: Field<bool>,
    create_stream_on_read: Field<bool>,
    #[serde(rename = "stream_cipher", deserialize_with = "no_cipher")]
    _stream_cipher: (),
}

fn no_location<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
    only_null(deserializer, "location: locations are not supported: remove the field")
}

fn no_cipher<'de, D: Deserializer<'de>>(deserializer: D) -> Result<(), D::Error> {
    only_null(deserializer, "stream_cipher: encryption is not supported: remove the field")
}

/// Accepts only null, and otherwise fails with `refusal`. Null has to pass, because some SDKs send
/// it for each feature that they do not use.
fn only_null<'de, D: Deserializer<'de>>(deserializer: D, refusal: &str) -> Result<(), D::Error> {
    match Option::<IgnoredAny>::deserialize(deserializer)? {
        None => Ok(()),
        Some(_) => Err(Error::custom(refusal)),
    }
}

impl BasinChange {
    /// The `current` configuration after this change.
    fn apply(self, current: BasinConfig) -> BasinConfig {
        let defaults = default_config().stream_defaults;
        let mut config = current;
        config.stream_defaults = match self.default_stream_config {
            Field::Omitted => current.stream_defaults,
            Field::Null => defaults,
            Field::Set(Object(change)) => change.apply(current.stream_defaults, defaults),
        };
        config.create_stream_on_append =
            self.create_stream_on_append.resolve(current.create_stream_on_append, false);
        config.create_stream_on_read =
            self.create_stream_on_read.resolve(current.create_stream_on_read, false);
        config
    }
}

/// The configuration of a basin that is created without one. Its storage class is S2's default.
fn default_config() -> BasinConfig {
    let mut config = BasinConfig::default();
    config.stream_defaults.is_express = true;
    config
}

/// Routes a request by the `rest` of its path after [`PATH`].
pub(super) async fn route(context: &Context<'_>, rest: &str, request: Request<Body>) -> Reply {
    let encoded_name = rest.strip_prefix('/').unwrap_or(rest);
    if encoded_name.is_empty() {
        return match *request.method() {
            Method::GET => list(context, request.uri()).await,
            Method::POST => create(context, request).await,
            _ => Err(HttpError::method_not_allowed("GET, HEAD, POST")),
        };
    }
    if encoded_name.contains('/') {
        return Err(unknown_path(
            "unknown path: use /v1/basins/NAME. The streams of a basin are at /v1/streams, with \
             the header `s2-basin: NAME`",
        ));
    }
    let Some(name) = percent_decode(encoded_name) else {
        let message = format!("the basin name {encoded_name:?} is not valid percent-encoded UTF-8");
        return Err(HttpError::bad_request(message).with_code("bad_path"));
    };

    match *request.method() {
        Method::GET => {
            Ok(config_response(context.streams.basin_config(context.permissions, &name).await?))
        }
        Method::PUT => create_or_update(context, &name, request).await,
        Method::PATCH => reconfigure(context, &name, request).await,
        Method::DELETE => {
            check_no_unsupported_options(&request)?;
            context.streams.delete_basin(context.permissions, &name).await?;
            Ok(deleted_response())
        }
        _ => Err(HttpError::method_not_allowed("GET, HEAD, PUT, PATCH, DELETE")),
    }
}

async fn list(context: &Context<'_>, uri: &Uri) -> Reply {
    let ListQuery { prefix, start_after, limit } = ListQuery::parse(uri)?;
    // Fetch one basin more than the limit, to find out whether there are more.
    let after = start_after.as_deref();
    let basins =
        context.streams.list_basins(context.permissions, &prefix, after, limit + 1).await?;
    let page: Value = basins.iter().take(limit).map(to_json).collect();
    let json = json!({"basins": page, "has_more": basins.len() > limit});
    Ok(response::json(StatusCode::OK, json.to_string()))
}

/// Creates a basin that must not exist yet, and must have no streams.
async fn create(context: &Context<'_>, request: Request<Body>) -> Reply {
    let Some(Object(Create { basin, config, .. })) = json_body(context, request).await?.value
    else {
        return Err(HttpError::invalid("the request body is empty: send {\"basin\": NAME}"));
    };
    let Object(change) = config.unwrap_or_default();
    let config = change.apply(default_config());
    let created = context.streams.create_basin(context.permissions, &basin, config).await?;
    Ok(ProvisionResult::Created.to_response(&to_json(&created)))
}

/// Creates a basin, which adopts the streams with its prefix, or replaces the configuration of the
/// existing basin. Without `config`, an existing basin is left unchanged.
async fn create_or_update(context: &Context<'_>, name: &str, request: Request<Body>) -> Reply {
    let Object(Ensure { config, .. }) =
        json_body(context, request).await?.value.unwrap_or_default();
    let config = config.map(|Object(change)| change.apply(default_config()));

    let Context { streams, permissions, .. } = context;
    match streams.adopt_basin(permissions, name, config.unwrap_or_else(default_config)).await {
        Ok(created) => return Ok(ProvisionResult::Created.to_response(&to_json(&created))),
        Err(BasinError::Exists(_)) => {}
        Err(error) => return Err(error.into()),
    }
    match streams.reconfigure_basin(permissions, name, |current| config.unwrap_or(current)).await {
        Ok(updated) => {
            let result = ProvisionResult::of_update(updated.has_changed);
            Ok(result.to_response(&to_json(&updated.basin)))
        }
        Err(BasinError::Unknown(_)) => Err(HttpError::retry_later(format!(
            "the basin {name:?} was deleted during this request, and nothing was stored: retry the \
             request"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Changes the parts of the configuration that the body mentions.
async fn reconfigure(context: &Context<'_>, name: &str, request: Request<Body>) -> Reply {
    let Object(change): Object<BasinChange> =
        json_body(context, request).await?.value.unwrap_or_default();
    let apply = |current| change.apply(current);
    let updated = context.streams.reconfigure_basin(context.permissions, name, apply).await?;
    Ok(config_response(updated.basin.config))
}

fn to_json(basin: &BasinInfo) -> Value {
    json!({
        "name": basin.name,
        "created_at": format_time(basin.created_ms),
        // S2 deletes a basin in the background, and lists it until then.
        "deleted_at": null,
    })
}

fn config_response(config: BasinConfig) -> Response<Body> {
    let json = json!({
        "default_stream_config": config::to_json(config.stream_defaults),
        "create_stream_on_append": config.create_stream_on_append,
        "create_stream_on_read": config.create_stream_on_read,
    });
    response::json(StatusCode::OK, json.to_string())
}

impl From<BasinError> for HttpError {
    fn from(error: BasinError) -> HttpError {
        let message = error.to_string();
        match error {
            BasinError::Denied(error) => error.into(),
            BasinError::Cluster(error) => error.into(),
            BasinError::Unknown(_) => {
                HttpError::new(StatusCode::NOT_FOUND, message).with_code("basin_not_found")
            }
            BasinError::Exists(_) => {
                HttpError::new(StatusCode::CONFLICT, message).with_code("resource_already_exists")
            }
            BasinError::HasStreams(name) => HttpError::new(StatusCode::CONFLICT, message)
                .with_hint(&format!(
                    "To adopt them, send PUT {PATH}/{name}. Deleting the basin then deletes them"
                ))
                .with_code("resource_already_exists"),
            _ => HttpError::invalid(message),
        }
    }
}
