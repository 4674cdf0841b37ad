//! Who may use streams and the page over HTTP.
//!
//! Without a file of tokens, programs on this machine may do everything, and others nothing. With
//! one, each request needs a token, which travels over HTTPS or on this machine only.
//!
//! Invariants
//!  A1. A web page of another site cannot use the streams of this machine.
//!      test `other_sites_are_refused`
//!  A2. Without tokens, a request that a proxy marks as passed on is refused.
//!      test `requests_of_proxies_are_refused`
//!  A3. A token is never part of a URL or of an error.                           by the callers

use std::net::IpAddr;
use std::sync::{Arc, Weak};

use axum::http::header::{AUTHORIZATION, HOST, ORIGIN, REFERER};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version};

use super::common::Refusal;
use super::tokens::{Token, TokenFile};

const WAY_OUT: &str = "start the server with --token-file, and send a token";

/// What a token allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    /// Read records, and see that the stream exists.
    Read,
    /// Append records, and close the stream.
    Append,
    /// Create and delete the stream.
    Manage,
}

impl Right {
    fn verb(self) -> &'static str {
        match self {
            Right::Read => "read",
            Right::Append => "append to",
            Right::Manage => "create or delete",
        }
    }
}

/// How a request came.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    /// From this machine, to an address that only this machine reaches.
    pub(super) is_local: bool,
    pub(super) is_encrypted: bool,
}

impl Caller {
    pub(super) fn new(peer: IpAddr, own: IpAddr, is_encrypted: bool) -> Caller {
        let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
        Caller { is_local: is_loopback(peer) && is_loopback(own), is_encrypted }
    }
}

/// What a request may do.
#[derive(Clone, Debug)]
pub(crate) enum Rights {
    All,
    /// They end when the file no longer has this token.
    Of(Weak<Token>),
}

impl Rights {
    pub(crate) fn may(&self, right: Right, stream: &str) -> bool {
        match self {
            Rights::All => true,
            Rights::Of(token) => {
                token.upgrade().is_some_and(|token| !token.has_ended() && token.may(right, stream))
            }
        }
    }

    /// The starts of the names that it may read, in order. None is the start of another one.
    pub(super) fn readable(&self) -> Vec<String> {
        let mut all = match self {
            Rights::All => vec![String::new()],
            Rights::Of(token) => {
                token.upgrade().map(|token| token.read.clone()).unwrap_or_default()
            }
        };
        all.sort_unstable();
        all.dedup_by(|next, kept| next.starts_with(&**kept));
        all
    }

    pub(super) fn check(&self, right: Right, stream: &str) -> Result<(), Refusal> {
        if self.may(right, stream) {
            return Ok(());
        }
        let text = format!("the token may not {} the stream {stream:?}", right.verb());
        Err(Refusal::new(StatusCode::FORBIDDEN, text))
    }
}

/// The rights of a request, or why it has none.
pub(super) fn authorize(
    tokens: Option<&TokenFile>,
    caller: Caller,
    (uri, headers): (&Uri, &HeaderMap),
) -> Result<Rights, Refusal> {
    let forbidden = |text: &str| Err(Refusal::new(StatusCode::FORBIDDEN, text));
    let Some(tokens) = tokens else {
        if !caller.is_local {
            return forbidden(
                "streams are for programs on this machine: for others, start the server with --token-file and --tls-dir",
            );
        }
        if let Some(sign) = sign_of_others(uri, headers) {
            return forbidden(&sign);
        }
        return Ok(Rights::All);
    };
    if !caller.is_encrypted && !caller.is_local {
        return forbidden("streams need https: from other machines, tokens travel encrypted only");
    }
    let sent = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let sent = sent.and_then(|value| {
        let (scheme, token) = value.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
    });
    let refuse = |text: &str| {
        Err(Refusal::new(StatusCode::UNAUTHORIZED, text).with("www-authenticate", "Bearer"))
    };
    let Some(sent) = sent else {
        return refuse("a token is needed: send the header `Authorization: Bearer TOKEN`");
    };
    match tokens.find(sent) {
        Some(token) if token.has_ended() => refuse("the token has expired"),
        Some(token) => Ok(Rights::Of(Arc::downgrade(&token))),
        None => refuse("the token is unknown"),
    }
}

/// What shows that a request is not from a program or page of this machine, and the way out. A page
/// of another site sends its address, or has made its own name lead here.
fn sign_of_others(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    if !is_local_origin(headers) {
        let page = headers.get(ORIGIN).or_else(|| headers.get(REFERER));
        let page = page.map_or_else(|| "another site".to_owned(), |page| format!("{page:?}"));
        return Some(format!("pages of {page} may not use the streams of this machine: {WAY_OUT}"));
    }
    let host = headers.get(HOST).map(|host| host.to_str().unwrap_or("?"));
    let host = uri.authority().map(|authority| authority.as_str()).or(host);
    // No site has a name without a dot.
    let is_own = |host: &&str| is_local_host(host) || !host.contains(['.', '?', '[']);
    if let Some(host) = host.filter(|host| !is_own(host)) {
        return Some(format!(
            "the header `Host: {host}` names another machine, and without tokens only programs that ask for localhost may use \
             streams: {WAY_OUT}. Or ask for localhost. A proxy that does so lets all its visitors use all streams"
        ));
    }
    // The address in it may be that of another proxy on this machine.
    let (name, value) = mark_of_proxy(headers)?;
    Some(format!(
        "a proxy passed this request on (`{name}` is {value:?}), perhaps for another machine, and without tokens only \
         programs on this machine may use streams: {WAY_OUT}"
    ))
}

/// A header that proxies add to what they pass on. Programs do not send these for themselves.
fn mark_of_proxy(headers: &HeaderMap) -> Option<(&HeaderName, &HeaderValue)> {
    let is_mark = |name: &str| {
        matches!(name, "forwarded" | "via" | "x-real-ip") || name.starts_with("x-forwarded-")
    };
    headers.iter().find(|(name, _)| is_mark(name.as_str()))
}

/// Whether only a length tells the client that an answer is whole. HTTP/1.0 has no chunks, and some
/// proxies pass on an answer that breaks off as if it had ended.
pub(super) fn needs_length(version: Version, headers: &HeaderMap) -> bool {
    version < Version::HTTP_11 || mark_of_proxy(headers).is_some()
}

/// Whether the request comes from a page of this machine, or from no page.
pub(super) fn is_local_origin(headers: &HeaderMap) -> bool {
    let is_local = |page: &HeaderValue| {
        let page = page.to_str().unwrap_or("?");
        page.split_once("://").is_some_and(|(_, host)| is_local_host(host))
    };
    // Browsers leave the origin out for links, images and scripts, and for what a page reads from
    // its own site.
    headers.get(ORIGIN).map_or_else(
        || {
            headers.get("sec-fetch-site").is_none_or(|site| site != "cross-site")
                && headers.get(REFERER).is_none_or(is_local)
        },
        is_local,
    )
}

fn is_local_host(host: &str) -> bool {
    let without_port = match host.strip_prefix('[') {
        Some(address) => address.split(']').next().unwrap_or_default(),
        None => host.split([':', '/']).next().unwrap_or_default(),
    };
    let is_loopback = |address: IpAddr| address.to_canonical().is_loopback();
    without_port.parse().is_ok_and(is_loopback)
        || without_port.eq_ignore_ascii_case("localhost")
        || without_port.to_ascii_lowercase().ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local() -> Caller {
        Caller { is_local: true, is_encrypted: false }
    }

    fn rights(caller: Caller, all: &[(&'static str, &str)]) -> Result<Rights, u16> {
        let headers =
            all.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let found = authorize(None, caller, (&"/v1/stream/a".parse().unwrap(), &headers.collect()));
        found.map_err(|refusal| refusal.into_response().status().as_u16())
    }

    /// A1, S9.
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
            rights(local(), fine).unwrap();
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
            assert_eq!(rights(local(), wrong).unwrap_err(), 403, "{wrong:?}");
        }
    }

    /// A2.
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
            assert_eq!(rights(local(), &headers).unwrap_err(), 403, "{name}");
        }
        rights(local(), &[("x-request-id", "1"), ("traceparent", "00-1-2-01")]).unwrap();
    }

    #[test]
    fn other_machines_need_tokens() {
        let address = |text: &str| text.parse().unwrap();
        let caller = Caller::new(address("10.0.0.2"), address("10.0.0.1"), true);
        assert_eq!(rights(caller, &[]).unwrap_err(), 403);
        assert!(!Caller::new(address("127.0.0.1"), address("10.0.0.1"), true).is_local);
        assert!(Caller::new(address("::ffff:127.0.0.1"), address("::1"), true).is_local);
    }
}
