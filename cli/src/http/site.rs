//! Everything that the HTTP address of a server answers.
//!
//! Probes and metrics need no token and name no stream, unless the caller may see all. `streams`
//! answers for streams, `page` for people.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Extension;
use axum::http::header::{CONTENT_SECURITY_POLICY, HOST, ORIGIN, VARY, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version,
};
use cairnlog_replication::events::EventSender;
use cairnlog_replication::{Event, EventKind, NodeStreams, https_settings};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tokio_rustls::rustls::ServerConfig;
use tower_http::CompressionLevel;
use tower_http::compression::CompressionLayer;
use tower_http::compression::predicate::{NotForContentType, Predicate, SizeAbove};

use super::access::{Caller, Right, authorize, is_local_origin};
use super::common::{self, Call, Memory, Refusal};
use super::connections::{Answering, Connections, Limits};
use super::durable;
use super::history::History;
use super::page;
use super::router::{self, Observed};
use super::s2;
use super::tokens::{self, TokenFile};

/// Answers on their way are finished within this time when the server stops.
const LAST_ANSWERS_MAX: Duration = Duration::from_secs(3);
/// Shorter answers are not compressed.
const COMPRESSED_BYTES_MIN: u16 = 1024;

/// What pages of other origins may send besides what they ask for, and what they may see.
const ALLOWED: &str = "authorization, content-type, if-match, if-none-match, last-event-id, stream-seq, stream-ttl, stream-expires-at, \
    stream-closed, stream-forked-from, stream-fork-offset, stream-fork-sub-offset, producer-id, producer-epoch, \
    producer-seq, cairnlog-ack";
const EXPOSED: &str = "etag, location, stream-next-offset, stream-cursor, stream-up-to-date, stream-closed, stream-ttl, \
    stream-expires-at, stream-sse-data-encoding, producer-epoch, producer-seq, producer-expected-seq, \
    producer-received-seq, retry-after, cairnlog-ack, s2-provision-result";

/// See the module documentation.
pub(crate) struct Site {
    observe: Box<dyn Fn() -> Observed + Send + Sync>,
    /// The newest events, for the page.
    pub(super) events: Box<dyn Fn() -> Vec<Value> + Send + Sync>,
    tokens: Option<TokenFile>,
    tls_folder: Option<PathBuf>,
    tls: Mutex<Option<Arc<ServerConfig>>>,
    /// Set when the log is open.
    streams: OnceLock<NodeStreams>,
    bodies: Memory,
    pub(super) answers: Memory,
    pub(super) history: History,
    router: TowerToHyperService<Router>,
    connections: Arc<Connections>,
}

/// What each request to the router has: the site, and how the request came.
pub(super) type Asked = Extension<(Arc<Site>, Caller)>;

impl Site {
    /// # Errors
    /// A sentence: the file of tokens cannot be used.
    pub(crate) fn new(
        observe: impl Fn() -> Observed + Send + Sync + 'static,
        events: impl Fn() -> Vec<Value> + Send + Sync + 'static,
        (token_file, tls_folder): (Option<&Path>, Option<PathBuf>),
    ) -> Result<Arc<Site>, String> {
        let is_worth_it = SizeAbove::new(COMPRESSED_BYTES_MIN)
            .and(NotForContentType::IMAGES)
            .and(NotForContentType::SSE)
            .and(NotForContentType::const_new("application/octet-stream"));
        let compression =
            CompressionLayer::new().quality(CompressionLevel::Fastest).compress_when(is_worth_it);
        let others = |Extension((site, caller)): Asked, request: Request<Body>| async move {
            site.answer_others(caller, request).await
        };
        let router = router::probes().fallback(others).layer(compression);
        Ok(Arc::new(Site {
            observe: Box::new(observe),
            events: Box::new(events),
            tokens: token_file.map(TokenFile::open).transpose()?,
            tls: Mutex::new(tls_folder.as_deref().and_then(|folder| https_settings(folder).ok())),
            tls_folder,
            streams: OnceLock::new(),
            bodies: Memory::default(),
            answers: Memory::default(),
            history: History::default(),
            router: TowerToHyperService::new(router),
            connections: Arc::new(Connections::new(Limits::default())),
        }))
    }

    /// Answers until the process ends, also on these threads.
    pub(crate) async fn serve(
        self: Arc<Site>,
        listener: TcpListener,
        events: EventSender,
        threads: Vec<Handle>,
    ) {
        tokio::spawn(Arc::clone(&self).refresh(events));
        tokio::spawn(Arc::clone(&self).sample());
        Arc::clone(&self.connections).serve(listener, self, threads).await;
    }

    /// The log is open: streams can be used.
    pub(crate) fn open(&self, streams: NodeStreams) {
        self.streams.get_or_init(|| streams);
    }

    /// Finishes the answers that are on their way.
    pub(crate) async fn end(&self) {
        self.connections.end(LAST_ANSWERS_MAX).await;
    }

    /// Uses changed tokens and certificates.
    async fn refresh(self: Arc<Site>, events: EventSender) {
        let mut reported = String::new();
        loop {
            sleep(tokens::LOOK).await;
            let site = Arc::clone(&self);
            let read = tokio::task::spawn_blocking(move || {
                // The node reports unusable certificates itself. The old ones stay in use.
                if let Some(Ok(settings)) = site.tls_folder.as_deref().map(https_settings) {
                    *site.tls.lock() = Some(settings);
                }
                site.tokens.as_ref().map_or(Ok(()), TokenFile::refresh)
            });
            match read.await {
                Ok(Err(reason)) if reason != reported => {
                    let text = format!("the tokens stay as they were: {reason}");
                    events.send(Event::new(EventKind::Warning).text("reason", text));
                    reported = reason;
                }
                Ok(Ok(())) => reported.clear(),
                _ => {}
            }
        }
    }

    async fn sample(self: Arc<Site>) {
        loop {
            sleep(super::history::INTERVAL).await;
            let observed = self.observe();
            if observed.is_open {
                self.history.sample(&observed);
            }
        }
    }

    pub(super) fn observe(&self) -> Observed {
        (self.observe)()
    }

    /// The node, with names of streams only for a caller who may read all.
    pub(super) fn observe_for(&self, caller: Caller, head: &Parts) -> Observed {
        let mut observed = self.observe();
        let rights = authorize(self.tokens.as_ref(), caller, (&head.uri, &head.headers));
        if !matches!(rights, Ok(rights) if rights.may(Right::Read, "")) {
            router::hide_names(&mut observed.status);
        }
        observed
    }

    fn streams(&self) -> Result<&NodeStreams, Refusal> {
        self.streams.get().ok_or_else(|| Refusal::later("the log is being opened: try again"))
    }

    /// Answers for streams, and for the page.
    async fn answer_others(&self, caller: Caller, request: Request<Body>) -> Response<Body> {
        let hosts = request.headers().get_all(HOST).iter().count();
        // Probes are not answered here: some load balancers send them without a host.
        if request.version() == Version::HTTP_11 && hosts != 1 {
            let text = format!(
                "HTTP/1.1 needs the header `Host` once, and this request has it {hosts} times"
            );
            return Refusal::new(StatusCode::BAD_REQUEST, text).into_response();
        }
        let path = request.uri().path();
        let is_stream = path.starts_with(durable::PREFIX);
        let is_s2 = s2::owns(path);
        if !is_stream && !is_s2 && !page::API.contains(&path) {
            return match page::file(path) {
                Some(file) => page::answer_file(request.method(), file),
                None => {
                    let text = "there is nothing here: a stream is at /v1/stream/NAME, and /v1/streams lists all";
                    Refusal::new(StatusCode::NOT_FOUND, text).into_response()
                }
            };
        }
        let allowed = self.allowed_origin(request.headers());
        let has_producer = request.headers().contains_key("producer-id");
        let number = request.headers().get("producer-seq").cloned();
        let mut response = if request.method() == Method::OPTIONS {
            preflight(request.headers())
        } else {
            let sent = (request.uri(), request.headers());
            let rights = authorize(self.tokens.as_ref(), caller, sent);
            match rights.and_then(|rights| Ok((rights, self.streams()?))) {
                Err(refusal) if is_s2 => s2::refuse(refusal),
                Err(refusal) => refusal.into_response(),
                Ok((rights, streams)) if is_s2 || is_stream => {
                    let scheme = if caller.is_encrypted { "https" } else { "http" };
                    let rights = &rights;
                    let bodies = &self.bodies;
                    let answers = &self.answers;
                    let name = String::new();
                    let call = Call { streams, rights, bodies, answers, scheme, name };
                    match is_s2 {
                        true => Box::pin(s2::answer(call, request)).await,
                        false => durable::answer(call, request).await,
                    }
                }
                Ok((rights, streams)) => {
                    Box::pin(page::answer(self, streams, &rights, request.uri())).await
                }
            }
        };
        if has_producer {
            tell_producer(&mut response, number);
        }
        add_headers(response.headers_mut(), allowed);
        response
    }

    /// The origin of a page that may see the answer. Without tokens, only pages of this machine
    /// may.
    fn allowed_origin(&self, request: &HeaderMap) -> Option<HeaderValue> {
        match &self.tokens {
            Some(_) => Some(HeaderValue::from_static("*")),
            None => request.get(ORIGIN).filter(|_| is_local_origin(request)).cloned(),
        }
    }
}

/// Lets a producer see that the same request would fail again. Its client takes 403 for a newer
/// epoch, and 409 for missing requests unless the numbers say otherwise. It repeats both without
/// end.
fn tell_producer(response: &mut Response<Body>, number: Option<HeaderValue>) {
    let status = response.status();
    let headers = response.headers_mut();
    if status == StatusCode::CONFLICT {
        if let Some(number) = number.filter(|_| !headers.contains_key("producer-expected-seq")) {
            headers.insert("producer-expected-seq", number.clone());
            headers.insert("producer-received-seq", number);
        }
    } else if status == StatusCode::FORBIDDEN && !headers.contains_key("producer-epoch") {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        *response.status_mut() = StatusCode::UNAUTHORIZED;
    }
}

/// Adds the headers that browsers need.
fn add_headers(response: &mut HeaderMap, allowed_origin: Option<HeaderValue>) {
    const NOSNIFF: HeaderName = HeaderName::from_static("x-content-type-options");
    const RESOURCE_POLICY: HeaderName = HeaderName::from_static("cross-origin-resource-policy");
    response.insert(NOSNIFF, HeaderValue::from_static("nosniff"));
    response.insert(RESOURCE_POLICY, HeaderValue::from_static("cross-origin"));
    // A record that a browser shows as a page may not act for this server.
    response.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    if let Some(allowed) = allowed_origin {
        response.insert("access-control-allow-origin", allowed);
        response.insert("access-control-expose-headers", HeaderValue::from_static(EXPOSED));
    }
    // Also without an origin: a cache could return this answer to a page, which then may not see
    // it.
    response.append(VARY, HeaderValue::from_static("origin"));
}

fn preflight(request: &HeaderMap) -> Response<Body> {
    let mut response = common::empty(StatusCode::NO_CONTENT);
    let headers = response.headers_mut();
    let methods = HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS");
    headers.insert("access-control-allow-methods", methods);
    headers.insert("access-control-allow-headers", HeaderValue::from_static(ALLOWED));
    // Tracing tools add headers of their own to the requests of a page.
    if let Some(wanted) = request.get("access-control-request-headers") {
        headers.append("access-control-allow-headers", wanted.clone());
    }
    headers.insert("access-control-max-age", HeaderValue::from_static("600"));
    response
}

impl Answering for Site {
    async fn answer(self: Arc<Self>, caller: Caller, mut request: Request<Body>) -> Response<Body> {
        if request.method() == Method::POST && request.uri().path().starts_with("/v1/") {
            // Appends are frequent, and their answers are short.
            return self.answer_others(caller, request).await;
        }
        request.extensions_mut().insert((Arc::clone(&self), caller));
        Box::pin(self.router.call(request)).await.unwrap_or_else(|never| match never {})
    }

    fn tls(&self) -> Option<Arc<ServerConfig>> {
        self.tls.lock().clone()
    }
}
