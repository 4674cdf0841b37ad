//! `/v1/access-tokens` of the S2 API: issues, lists and revokes tokens.

use axum::body::Body;
use axum::http::{Method, Request, StatusCode, Uri};
use cairnlog_server::frontend::{IssuedToken, Scope, TokenRequest};
use chrono::DateTime;
use serde::Deserialize;
use serde_json::{Value, json};

use super::errors::unknown_path;
use super::json_object::Object;
use super::management::{ListQuery, format_time};
use super::request::{check_no_unsupported_options, json_body};
use crate::common::request::percent_decode;
use crate::common::{Context, HttpError, Reply, response};
use crate::token_warnings::scope_warnings;

pub(super) const PATH: &str = "/v1/access-tokens";

/// The body of a request that issues a token.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Issue {
    id: String,
    scope: Object<Scope>,
    expires_at: Option<String>,
    auto_prefix_streams: Option<bool>,
}

/// Routes a request by the `rest` of its path after [`PATH`].
pub(super) async fn route(context: &Context<'_>, rest: &str, request: Request<Body>) -> Reply {
    let encoded_id = rest.strip_prefix('/').unwrap_or(rest);
    match (encoded_id, request.method()) {
        ("", &Method::GET) => list(context, request.uri()).await,
        ("", &Method::POST) => issue(context, request).await,
        ("", _) => Err(HttpError::method_not_allowed("GET, HEAD, POST")),
        _ if encoded_id.contains('/') => {
            Err(unknown_path("unknown path: encode each / in the id of the token as %2F"))
        }
        (_, &Method::DELETE) => {
            check_no_unsupported_options(&request)?;
            revoke(context, encoded_id).await
        }
        _ => Err(HttpError::method_not_allowed("DELETE")),
    }
}

async fn issue(context: &Context<'_>, request: Request<Body>) -> Reply {
    let body = json_body(context, request).await?;
    let Some(Object(Issue { id, scope, expires_at, auto_prefix_streams })) = body.value else {
        return Err(HttpError::invalid(
            "the request body is empty: send {\"id\": ID, \"scope\": SCOPE}",
        ));
    };
    let warnings = scope_warnings(&id, &scope.0, context.permissions);
    let mut wanted = TokenRequest::new(id, scope.0);
    wanted.expires_ms = expires_at.as_deref().map(parse_time).transpose()?;
    wanted.auto_prefix_streams = auto_prefix_streams.unwrap_or(false);

    let secret = context.streams.issue_token(context.access, context.permissions, wanted).await?;
    let mut issued = json!({"access_token": secret});
    if !warnings.is_empty() {
        issued["warnings"] = json!(warnings);
    }
    Ok(response::json(StatusCode::CREATED, issued.to_string()))
}

/// A time before 1970 becomes 0.
fn parse_time(text: &str) -> Result<u64, HttpError> {
    match DateTime::parse_from_rfc3339(text) {
        Ok(time) => Ok(u64::try_from(time.timestamp_millis()).unwrap_or(0)),
        Err(_) => Err(HttpError::invalid(format!(
            "expires_at: {text:?} is not a time with a zone, like 2027-12-31T23:59:59Z"
        ))),
    }
}

async fn list(context: &Context<'_>, uri: &Uri) -> Reply {
    let ListQuery { prefix, start_after: after, limit } = ListQuery::parse(uri)?;
    // Fetch one token more than the limit, to find out whether there are more.
    let listed =
        context.streams.list_tokens(context.permissions, &prefix, after.as_deref(), limit + 1);
    let tokens = listed.await?;
    let page: Value = tokens.iter().take(limit).map(to_json).collect();
    let json = json!({"access_tokens": page, "has_more": tokens.len() > limit});
    Ok(response::json(StatusCode::OK, json.to_string()))
}

fn to_json(token: &IssuedToken) -> Value {
    json!({
        "id": token.id,
        "expires_at": format_time(token.expires_ms),
        "auto_prefix_streams": token.auto_prefix_streams,
        "scope": token.scope,
    })
}

async fn revoke(context: &Context<'_>, encoded_id: &str) -> Reply {
    let Some(id) = percent_decode(encoded_id) else {
        let message = "the id of the token is not valid percent-encoded UTF-8";
        return Err(HttpError::bad_request(message).with_code("bad_path"));
    };
    context.streams.revoke_token(context.permissions, &id).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}
