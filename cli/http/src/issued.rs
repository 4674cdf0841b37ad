//! Authorizes a request that carries an issued token, in its `Authorization` header or in its URL.
//! Such a token was created through `/v1/access-tokens`, and is not in the server's token file.
//!
//! Invariants, with their tests in tests/http/s2/tokens.rs
//!  URLTOKEN-1. Proxies log URLs, so a URL carries only an issued token that reads, lasts at most
//!      [`URL_LIFETIME_MAX`], and is used to read the records of a stream. Test:
//!      `a_url_carries_only_a_short_lived_reader`.
//!  URLTOKEN-2. No handler sees that token, so no response can quote it.

use std::time::Duration;

use axum::body::Body;
use axum::http::header::AUTHORIZATION;
use axum::http::uri::PathAndQuery;
use axum::http::{Method, Request, StatusCode, Uri};
use cairnlog_server::frontend::{AccessPolicy, Caller, IssuedToken, NodeStreams, Permissions};

use super::access::bearer_token;
use super::common::HttpError;
use super::common::request::percent_decode;
use super::s2;

const URL_FIELD: &str = "access_token=";
const URL_LIFETIME_MAX: Duration = Duration::from_secs(3600);

/// The secret of an issued token that is not verified yet.
pub(super) struct IssuedSecret {
    secret: String,
    pub(super) is_from_url: bool,
}

impl IssuedSecret {
    /// Extracts the issued token from a request, if it has one and its route accepts one. A token
    /// in the URL is removed from there (URLTOKEN-2).
    pub(super) fn take(request: &mut Request<Body>) -> Result<Option<IssuedSecret>, HttpError> {
        let path = request.uri().path();
        if request.method() == Method::GET
            && s2::is_records_path(path)
            && let Some(secret) = take_from_url(request.uri_mut())?
        {
            if request.headers().contains_key(AUTHORIZATION) {
                return Err(HttpError::bad_request(
                    "the request has a token both in its URL and in a header: send only one",
                ));
            }
            if !IssuedToken::is_secret(&secret) {
                return Err(refused_in_url("is not an issued token"));
            }
            return Ok(Some(IssuedSecret { secret, is_from_url: true }));
        }

        let secret = bearer_token(request.headers()).filter(|secret| {
            IssuedToken::is_secret(secret) && s2::accepts_issued_tokens(request.uri().path())
        });
        Ok(secret.map(|secret| IssuedSecret { secret: secret.to_owned(), is_from_url: false }))
    }

    /// Verifies the secret, and returns the token's permissions. A token from a URL must also meet
    /// URLTOKEN-1.
    pub(super) async fn authorize(
        &self,
        streams: &NodeStreams,
        policy: &AccessPolicy,
        caller: Caller,
    ) -> Result<Permissions, HttpError> {
        let permissions = streams.authorize(policy, caller, &self.secret).await?;
        if self.is_from_url
            && let Some(token) = permissions.issued_token()
        {
            if !token.only_reads() {
                return Err(refused_in_url("can do more than read"));
            }
            if token.lifetime() > URL_LIFETIME_MAX {
                return Err(refused_in_url("was issued for more than an hour"));
            }
        }
        Ok(permissions)
    }
}

/// Removes the token from the query, and returns it.
fn take_from_url(uri: &mut Uri) -> Result<Option<String>, HttpError> {
    let fields = uri.query().unwrap_or_default().split('&');
    let (tokens, others): (Vec<&str>, Vec<&str>) =
        fields.partition(|field| field.starts_with(URL_FIELD));
    let secret = match tokens[..] {
        [] => return Ok(None),
        [field] => percent_decode(&field[URL_FIELD.len()..]).unwrap_or_default(),
        _ => return Err(HttpError::bad_request("access_token: the URL has more than one")),
    };

    let malformed = || HttpError::bad_request("the URL is malformed");
    let path_and_query = PathAndQuery::try_from(format!("{}?{}", uri.path(), others.join("&")));
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(path_and_query.map_err(|_| malformed())?);
    *uri = Uri::from_parts(parts).map_err(|_| malformed())?;
    Ok(Some(secret))
}

fn refused_in_url(reason: &str) -> HttpError {
    let message = format!(
        "the token in the URL {reason}. Proxies log URLs, so `access_token` takes only an issued \
         token that just reads and lasts an hour at most: send others in the header \
         `Authorization`"
    );
    HttpError::new(StatusCode::FORBIDDEN, message)
}
