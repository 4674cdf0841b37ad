//! Authorizes an HTTP request: determines which streams its client may use.
//!
//! [`AccessPolicy`] implements the rules that apply to every protocol. A server without a token
//! file trusts the programs on its own machine and in its trusted networks, and nobody else. This
//! module adds what is specific to HTTP: it reads the bearer token, and it detects browsers and
//! proxies, through which a remote party could appear to be local.
//!
//! Invariants
//!  ORIGIN-1. Without tokens, a web page of another site cannot use the streams of this machine.
//!      Test: `other_sites_are_refused`.
//!  ORIGIN-2. Without tokens, a request that a proxy marks as forwarded is refused.
//!      Test: `requests_of_proxies_are_refused`.
//!  ORIGIN-3. A token of the file is accepted only from the `Authorization` header, never from a
//!      URL, and no error response quotes it. The module `issued` has the rules for other tokens.

use std::net::IpAddr;

use axum::http::header::{AUTHORIZATION, HOST, ORIGIN, REFERER};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version};
use cairnlog_server::frontend::{AccessPolicy, Caller, Permissions};

use super::common::HttpError;

const TOKEN_ADVICE: &str = "start the server with --token-file, and send a token";

/// Returns the permissions of a request, or the error (401 or 403) that denies it access.
pub(super) fn authorize(
    policy: &AccessPolicy,
    caller: Caller,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Permissions, HttpError> {
    if policy.requires_token() {
        return Ok(policy.authorize(caller, bearer_token(headers))?);
    }

    let permissions = policy.authorize(caller, None)?;
    check_origin(headers)?;
    check_host(policy, caller, uri, headers)?;
    check_not_forwarded(headers)?;
    Ok(permissions)
}

pub(super) fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let authorization = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = authorization.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn forbidden(message: String) -> HttpError {
    HttpError::new(StatusCode::FORBIDDEN, message)
}

/// Rejects a request that a browser sends on behalf of a web page from another site.
fn check_origin(headers: &HeaderMap) -> Result<(), HttpError> {
    if is_local_origin(headers) {
        return Ok(());
    }
    let site = match headers.get(ORIGIN).or_else(|| headers.get(REFERER)) {
        Some(url) => format!("{url:?}"),
        None => "another site".to_owned(),
    };
    Err(forbidden(format!(
        "a cross-origin request from {site} was rejected, because a server without tokens accepts \
         browser requests only from pages on localhost: {TOKEN_ADVICE}"
    )))
}

/// Rejects a request for a public host name. A site can make its own name resolve to this machine
/// (DNS rebinding), and the browser then sends no foreign origin.
fn check_host(
    policy: &AccessPolicy,
    caller: Caller,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<(), HttpError> {
    let host = match (uri.authority(), headers.get(HOST)) {
        (Some(authority), _) => authority.as_str(),
        // A host that is not ASCII text is replaced by "?", which is rejected below.
        (None, Some(host)) => host.to_str().unwrap_or("?"),
        (None, None) => return Ok(()),
    };
    // A name without a dot cannot belong to a public site, so it is allowed. The placeholder "?"
    // and IPv6 addresses, which begin with a bracket, contain no dot either, but are not names.
    let is_bare_name = !host.contains(['.', '?', '[']);
    // The address in the URL differs from the server's own if a port is forwarded.
    let is_trusted_address = host_name(host).parse().is_ok_and(|address: IpAddr| {
        address.to_canonical() == caller.server_address() || policy.is_in_trusted_network(address)
    });
    if is_local_host(host) || is_bare_name || is_trusted_address {
        return Ok(());
    }
    if !caller.is_local() {
        return Err(forbidden(format!(
            "the request for `Host: {host}` was rejected, because a server without tokens accepts \
             only its IP address or a host name without dots: use one of them in the URL, or \
             {TOKEN_ADVICE}"
        )));
    }
    Err(forbidden(format!(
        "the request for `Host: {host}` was rejected, because a server without tokens accepts only \
         requests for localhost: use localhost in the URL, or {TOKEN_ADVICE}. Do not let a proxy \
         rewrite the host to localhost: that would give every client of the proxy access to all \
         streams"
    )))
}

/// Rejects every request from a proxy. A loopback address in the proxy's header proves nothing: the
/// address may belong to a second proxy on this machine.
fn check_not_forwarded(headers: &HeaderMap) -> Result<(), HttpError> {
    let Some((name, value)) = proxy_header(headers) else { return Ok(()) };
    Err(forbidden(format!(
        "the request came through a proxy (`{name}` is {value:?}), but a server without tokens \
         accepts only local clients: {TOKEN_ADVICE}"
    )))
}

/// Returns the first header that reveals a proxy. Ordinary clients do not send these headers.
fn proxy_header(headers: &HeaderMap) -> Option<(&HeaderName, &HeaderValue)> {
    headers.iter().find(|(name, _)| {
        let name = name.as_str();
        matches!(name, "forwarded" | "via" | "x-real-ip") || name.starts_with("x-forwarded-")
    })
}

/// Whether the client needs a `Content-Length` to notice a truncated response. HTTP/1.0 has no
/// chunked encoding, and some proxies forward a truncated response as if it were complete.
pub(super) fn needs_content_length(version: Version, headers: &HeaderMap) -> bool {
    version < Version::HTTP_11 || proxy_header(headers).is_some()
}

/// Whether the request comes from a web page that this machine serves, or from no web page at all.
pub(super) fn is_local_origin(headers: &HeaderMap) -> bool {
    if let Some(origin) = headers.get(ORIGIN) {
        return is_local_url(origin);
    }
    // Browsers omit `Origin` for links, images and scripts, and when a page reads from its own
    // site.
    let is_cross_site = headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site");
    !is_cross_site && headers.get(REFERER).is_none_or(is_local_url)
}

fn is_local_url(url: &HeaderValue) -> bool {
    let Ok(url) = url.to_str() else { return false };
    url.split_once("://").is_some_and(|(_, after_scheme)| is_local_host(after_scheme))
}

/// Whether `host` is a loopback address or `localhost`. A trailing port or path is ignored.
fn is_local_host(host: &str) -> bool {
    let name = host_name(host);
    name.parse().is_ok_and(|address: IpAddr| address.to_canonical().is_loopback())
        || name.eq_ignore_ascii_case("localhost")
        || name.to_ascii_lowercase().ends_with(".localhost")
}

/// Removes a trailing port or path, and the brackets around an IPv6 address.
fn host_name(host: &str) -> &str {
    match host.strip_prefix('[') {
        Some(ipv6) => ipv6.split(']').next().unwrap_or_default(),
        None => host.split([':', '/']).next().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn local() -> Caller {
        Caller::plain(Ipv4Addr::LOCALHOST.into(), Ipv4Addr::LOCALHOST.into())
    }

    /// Authorizes a request to a server without tokens. The error is the status code.
    fn permissions(caller: Caller, headers: &[(&'static str, &str)]) -> Result<Permissions, u16> {
        let headers =
            headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let uri = "/v1/stream/a".parse().unwrap();
        authorize(&AccessPolicy::local_only(), caller, &uri, &headers.collect())
            .map_err(|http_error| http_error.into_response().status().as_u16())
    }

    /// ORIGIN-1, S9.
    #[test]
    fn other_sites_are_refused() {
        for fine in [
            &[][..],
            &[("host", "127.0.0.1:7480")],
            &[("host", "server-1:7480")],
            &[("host", "localhost:7480"), ("origin", "http://localhost:5173")],
            &[("host", "[::1]:7480"), ("origin", "http://[::1]:80")],
            &[("host", "127.0.0.1:7480"), ("referer", "http://localhost/app?a=b")],
        ] {
            permissions(local(), fine).unwrap();
        }
        for wrong in [
            &[("host", "localhost"), ("origin", "https://example.com")][..],
            &[("host", "localhost"), ("origin", "null")],
            &[("host", "localhost"), ("sec-fetch-site", "cross-site")],
            &[("host", "localhost"), ("origin", "http://server-1")],
            &[("host", "rebound.example.com:7480")],
            &[("host", "localhost.example.com")],
            &[("host", "[2001:db8::1]:7480")],
            // nginx puts the address of the server there, and passes the rest on.
            &[("host", "127.0.0.1:7480"), ("referer", "https://logs.example.com/app")],
        ] {
            assert_eq!(permissions(local(), wrong).unwrap_err(), 403, "{wrong:?}");
        }
    }

    /// ORIGIN-2.
    #[test]
    fn requests_of_proxies_are_refused() {
        for (name, value) in [
            ("x-forwarded-for", "198.51.100.4"),
            // A proxy behind another one on this machine.
            ("x-forwarded-for", "127.0.0.1"),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-server", "web-1"),
            ("x-real-ip", "198.51.100.4"),
            ("forwarded", "for=198.51.100.4;proto=https"),
            ("via", "1.1 cache"),
        ] {
            let headers = [("host", "localhost:7480"), (name, value)];
            assert_eq!(permissions(local(), &headers).unwrap_err(), 403, "{name}");
        }
        permissions(local(), &[("x-request-id", "1"), ("traceparent", "00-1-2-01")]).unwrap();
    }

    #[test]
    fn a_trusted_client_may_use_the_ipv6_address_of_the_server() {
        let policy = AccessPolicy::local_only().trusting(&["fd00:1::/32".parse().unwrap()]);
        let caller = Caller::plain("fd00:1::2".parse().unwrap(), "fd00:2::1".parse().unwrap());
        let is_accepted = |url: &str| {
            authorize(&policy, caller, &url.parse().unwrap(), &HeaderMap::new()).is_ok()
        };
        assert!(is_accepted("http://[fd00:2::1]:7480/v1/streams"));
        assert!(is_accepted("http://[fd00:1::9]/v1/streams"));
        assert!(!is_accepted("http://[fd00:2::9]:7480/v1/streams"));
    }

    #[test]
    fn other_machines_need_tokens() {
        let address = |text: &str| text.parse().unwrap();
        let caller = Caller::encrypted(address("10.0.0.2"), address("10.0.0.1"));
        assert_eq!(permissions(caller, &[]).unwrap_err(), 403);
        assert!(!Caller::encrypted(address("127.0.0.1"), address("10.0.0.1")).is_local());
        assert!(Caller::encrypted(address("::ffff:127.0.0.1"), address("::1")).is_local());
    }
}
