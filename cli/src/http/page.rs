//! The page for people: its files, and the state of the cluster. Lists and records come from the
//! routes of [`super::s2`].

mod cluster;

use axum::body::Body;
use axum::http::{HeaderValue, Method, Response, StatusCode, Uri};
use cairnlog_replication::{NodeStreams, StreamUse};
use serde_json::{Value, json};

use super::access::{Right, Rights};
use super::common::{Refusal, json_answer, pairs};
use super::site::Site;

/// The addresses of the cluster's state, and of the consumers of a stream. They are for the page
/// alone, and may change with it.
pub(super) const API: [&str; 2] = ["/page/api/cluster", "/page/api/consumers"];

/// The page asks only this server, and runs only its own files.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A file of the page: its content and type.
pub(super) type File = (&'static str, &'static str);

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        const FILES: &[(&str, &str)] = &[$(($name, include_str!(concat!("page/", $name)))),*];
    };
}

files!(
    "api.js",
    "append.js",
    "chart.js",
    "cluster.js",
    "dom.js",
    "format.js",
    "icon.svg",
    "index.html",
    "page.css",
    "page.js",
    "record.js",
    "records.js",
    "stream.js",
    "streams.js",
    "text.js",
    "token.js",
);

/// The file at this path.
pub(super) fn file(path: &str) -> Option<File> {
    let name = if path == "/" { "index.html" } else { path.strip_prefix("/page/")? };
    let (name, content) = FILES.iter().find(|(known, _)| *known == name)?;
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some((content, content_type))
}

pub(super) fn answer_file(method: &Method, (content, content_type): File) -> Response<Body> {
    if *method != Method::GET && *method != Method::HEAD {
        return Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "use GET")
            .with("allow", "GET, HEAD")
            .into_response();
    }
    let mut response = Response::new(Body::from(content));
    let headers = response.headers_mut();
    for (name, value) in [
        ("content-type", content_type),
        ("content-security-policy", POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cross-origin-resource-policy", "same-origin"),
        // Another version may answer next time.
        ("cache-control", "no-cache"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Answers the page.
pub(super) async fn answer(
    site: &Site,
    streams: &NodeStreams,
    rights: &Rights,
    uri: &Uri,
) -> Response<Body> {
    let json = match uri.path() == API[1] {
        true => consumers(streams, rights, uri).await,
        false => Ok(cluster::describe(site, rights).await),
    };
    let kept = async { site.answers.keep(json?.to_string().into_bytes()).await };
    let answer = |json| json_answer(StatusCode::OK, json);
    kept.await.map_or_else(Refusal::into_response, answer)
}

/// The consumers of a stream, and which records their workers have.
async fn consumers(streams: &NodeStreams, rights: &Rights, uri: &Uri) -> Result<Value, Refusal> {
    let name = pairs(uri).next().map(|(_, name)| name).unwrap_or_default();
    rights.check(Right::Read, &name)?;
    let info = streams.look(&name, StreamUse::Look).await?;
    let claims = streams.open_claims(&info).await?;
    Ok(json!({"first": info.sequences.start, "consumers": info.consumers, "claims": claims}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_have_types() {
        assert!(file("/").unwrap().1.starts_with("text/html"));
        assert!(file("/page/page.js").unwrap().1.starts_with("text/javascript"));
        assert!(file("/page/index.htm").is_none() && file("/page/../site.rs").is_none());
    }
}
