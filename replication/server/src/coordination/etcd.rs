//! Stores the register under one key in an existing etcd cluster.
//!
//! Uses etcd's JSON gateway (`/v3/kv/range` and `/v3/kv/txn`, etcd 3.4 and later). The value is
//! [`register_to_json`], and the version is the key's `mod_revision`, or 0 if there is no key.
//!
//! etcd's leases and watches are not used: the votes that replicas have persisted already fence old
//! leaders, and the nodes detect the loss of a leader themselves.
//!
//! If authentication is enabled in etcd, [`EtcdStore::with_user`] sets the user. The gateway does
//! not authenticate users by certificate, and in that mode rejects client certificates with a
//! CommonName.
//!
//! Invariants
//!  ETCD-1. Reads are linearizable, and only one of two changes to the same version succeeds.
//!      Test: `a_key_in_etcd_holds_the_register`.
//!  ETCD-2. A change is sent to one endpoint only. A second copy would conflict with the first, and
//!      look like a change by another node. Test: `one_working_endpoint_is_enough`.
//!  ETCD-3. An unreachable endpoint delays the next read briefly, and later reads not at all.
//!      Test: `one_working_endpoint_is_enough`.
//!  ETCD-4. If an endpoint's name has several addresses, one that responds is enough.
//!      Test: `a_dead_address_causes_a_short_delay`.
//!  ETCD-5. Renewed certificates are used from the next request on.
//!      Test: `etcd_and_nodes_show_certificates`.
//!  ETCD-6. A request that etcd refuses because the user's token has expired is retried with a new
//!      token. Test: `a_user_has_a_password`.
//!
//! Bounds: [`ENDPOINTS_MAX`] endpoints, one connection for each request, [`REQUEST_TIMEOUT`] for a
//! request, and [`RESPONSE_BYTES_MAX`] for a response.

use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fmt, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use cairnlog_client::text_file::decode_text;
use cairnlog_client::transport::{Names, Security, TransportError};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use super::register::{Answer, ConfigStore, Outcome, Register, StoreError, Versioned};
use crate::coordination::{register_from_json, register_to_json};

/// Maximum number of URLs: more than any etcd cluster has members.
const ENDPOINTS_MAX: usize = 16;
/// The port if the URL has none.
const DEFAULT_PORT: u16 = 2379;
/// Delay before the next endpoint or address is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(100);
/// Time limit of a request to one endpoint. Less than the 2 s that nodes wait for the register, so
/// that the error usually names the endpoint.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
/// A version that no key ever reaches, so a comparison with it always fails.
const IMPOSSIBLE_VERSION: u64 = u64::MAX >> 1;
/// Maximum size of a response: ten times the largest register.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of an endpoint's error message in our error.
const ERROR_BYTES_MAX: usize = 200;

/// An invalid etcd configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EtcdError(String);

/// A [`ConfigStore`] that keeps the register in an etcd key.
pub struct EtcdStore {
    endpoints: Vec<Arc<Endpoint>>,
    /// In base64, as the gateway expects.
    key: String,
    /// The endpoint that responded last.
    preferred: AtomicUsize,
    user: Option<Arc<User>>,
}

impl fmt::Debug for EtcdStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints = self.endpoints.iter().map(|endpoint| &endpoint.authority);
        f.debug_list().entries(endpoints).finish()
    }
}

impl EtcdStore {
    /// Stores the register under `key` in the etcd cluster with these client URLs:
    /// `http://host:port`, or `https://host:port` with a folder of certificates, as for
    /// [`Security::from_folder`]. Sends no request yet. All nodes of a cluster must use the same
    /// key, and each cluster needs its own key.
    ///
    /// # Errors
    /// There are no URLs or too many, a URL is invalid, the certificates are missing or damaged, or
    /// the key is empty.
    pub fn new(
        urls: &[String],
        key: &str,
        certificates: Option<&Path>,
    ) -> Result<EtcdStore, EtcdError> {
        if urls.is_empty() || urls.len() > ENDPOINTS_MAX {
            return Err(EtcdError(format!(
                "expected 1 to {ENDPOINTS_MAX} etcd URLs, got {}",
                urls.len()
            )));
        }
        if key.is_empty() {
            return Err(EtcdError("the name of the etcd key is empty".to_owned()));
        }

        let certificates = match certificates.map(Certificates::read) {
            Some(Ok(certificates)) => Some(Arc::new(certificates)),
            Some(Err(error)) => return Err(EtcdError(error.to_string())),
            None => None,
        };
        let mut endpoints = Vec::new();
        for url in urls {
            let endpoint = Endpoint::new(url, certificates.as_ref()).map_err(|reason| {
                // The URL may contain a password. Don't show it.
                let redacted_url = url.rsplit('@').next().unwrap_or_default();
                EtcdError(format!("{redacted_url}: {reason}"))
            })?;
            endpoints.push(Arc::new(endpoint));
        }

        let key = STANDARD.encode(key);
        let preferred = AtomicUsize::new(0);
        Ok(EtcdStore { endpoints, key, preferred, user: None })
    }

    /// Sends requests as this etcd user, which needs read and write access to the key. The file
    /// contains the password, and is read again whenever a new token is needed. This also works
    /// while authentication is disabled.
    ///
    /// # Errors
    /// The name is empty, or the file cannot be read or is empty.
    pub fn with_user(mut self, name: &str, password_file: &Path) -> Result<EtcdStore, EtcdError> {
        if name.is_empty() {
            return Err(EtcdError("the etcd user name is empty".to_owned()));
        }
        read_password(password_file).map_err(|error| EtcdError(error.to_string()))?;
        let name = name.to_owned();
        let password_file = password_file.to_owned();
        self.user = Some(Arc::new(User { name, password_file, token: Mutex::default() }));
        Ok(self)
    }

    /// Sends an idempotent request to the endpoints, with a short delay between them, until one
    /// responds.
    async fn request_from_any<T>(
        &self,
        path: &'static str,
        payload: &Value,
    ) -> Result<T, StoreError>
    where
        T: DeserializeOwned + Send + 'static,
    {
        let first = self.preferred.load(Ordering::Relaxed);
        let count = self.endpoints.len();
        // Dropping the set cancels the remaining requests.
        let mut requests = JoinSet::new();
        let mut start_delay = Duration::ZERO;
        for index in (first..first + count).map(|index| index % count) {
            let endpoint = Arc::clone(&self.endpoints[index]);
            let payload = payload.clone();
            let user = self.user.clone();
            requests.spawn(async move {
                tokio::time::sleep(start_delay).await;
                (index, endpoint.request(path, &payload, user.as_deref()).await)
            });
            start_delay += HEAD_START;
        }

        let mut reasons = Vec::new();
        while let Some(result) = requests.join_next().await {
            match result {
                Ok((index, Ok(response))) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Ok((_, Err(StoreError(reason)))) => reasons.push(reason),
                Err(error) => reasons.push(error.to_string()),
            }
        }
        Err(StoreError(reasons.join("; ")))
    }
}

impl ConfigStore for EtcdStore {
    fn read(&self) -> Answer<'_, Versioned> {
        Box::pin(async {
            // etcd's reads are linearizable by default.
            let found: RangeResponse =
                self.request_from_any("/v3/kv/range", &json!({ "key": self.key })).await?;
            match found.kvs.first() {
                Some(entry) => entry.versioned(),
                None => Ok(Versioned::default()),
            }
        })
    }

    fn compare_and_set(&self, version: u64, register: Register) -> Answer<'_, Outcome> {
        Box::pin(async move {
            let key = &self.key;
            let value = STANDARD.encode(register_to_json(&register));
            let payload = json!({
                "compare": [{ "key": key, "target": "MOD", "mod_revision": version.to_string() }],
                "success": [{ "request_put": { "key": key, "value": value } }],
            });
            // ETCD-2: a write goes to a single endpoint.
            let endpoint = &self.endpoints[self.preferred.load(Ordering::Relaxed)];
            let user = self.user.as_deref();
            let transaction: TransactionResponse =
                endpoint.request("/v3/kv/txn", &payload, user).await?;
            Ok(if transaction.succeeded { Outcome::Set } else { Outcome::Changed })
        })
    }

    fn check(&self) -> Answer<'_, Versioned> {
        Box::pin(async {
            // Read first, because that finds an endpoint that responds.
            let current = self.read().await?;
            // Probe with a write that never applies. An etcd that is out of space still serves
            // reads, but refuses any transaction that contains a write, even if its condition is
            // false.
            self.compare_and_set(IMPOSSIBLE_VERSION, Register::default()).await?;
            Ok(current)
        })
    }
}

/// The response to a read. The gateway omits values that are 0, empty or false, and encodes 64-bit
/// numbers as strings.
#[derive(Debug, Deserialize)]
struct RangeResponse {
    #[serde(default)]
    kvs: Vec<KeyValue>,
}

#[derive(Debug, Deserialize)]
struct KeyValue {
    mod_revision: String,
    #[serde(default)]
    value: String,
}

#[derive(Debug, Deserialize)]
struct TransactionResponse {
    #[serde(default)]
    succeeded: bool,
}

impl KeyValue {
    fn versioned(&self) -> Result<Versioned, StoreError> {
        let invalid = || {
            StoreError(
                "etcd returned an invalid revision or value for this cluster's key".to_owned(),
            )
        };
        let version = self.mod_revision.parse().map_err(|_| invalid())?;
        let bytes = STANDARD.decode(&self.value).map_err(|_| invalid())?;
        let text = String::from_utf8(bytes).map_err(|_| invalid())?;
        Ok(Versioned { version, register: register_from_json(&text)? })
    }
}

#[derive(Debug, Deserialize)]
struct Authenticated {
    token: String,
}

/// The etcd user that requests are authenticated as.
struct User {
    name: String,
    password_file: PathBuf,
    /// The newest token. All endpoints accept it.
    token: Mutex<Option<String>>,
}

// A panic under the lock leaves the data intact.
impl std::panic::RefUnwindSafe for User {}

fn read_password(file: &Path) -> io::Result<String> {
    let error_from = |reason: &dyn fmt::Display| {
        io::Error::other(format!("cannot use the etcd password file {}: {reason}", file.display()))
    };
    let text = std::fs::read(file).and_then(decode_text).map_err(|error| error_from(&error))?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        Err(error_from(&"the file is empty"))
    } else {
        Ok(password.to_owned())
    }
}

/// The certificates for `https` endpoints.
struct Certificates {
    folder: PathBuf,
    /// The last valid certificates.
    last: Mutex<TlsConnector>,
}

impl Certificates {
    fn read(folder: &Path) -> Result<Certificates, TransportError> {
        let config = Security::from_folder(folder)?.for_calling_by_name()?;
        let last = Mutex::new(TlsConnector::from(Arc::new(config)));
        Ok(Certificates { folder: folder.to_owned(), last })
    }

    /// Reloads the certificates and returns a connector that uses them. Falls back to the last
    /// valid certificates if the files are invalid.
    async fn connector(&self) -> TlsConnector {
        let folder = self.folder.clone();
        let read = tokio::task::spawn_blocking(move || Certificates::read(&folder)).await;
        let mut last = self.last.lock();
        if let Ok(Ok(read)) = read {
            *last = read.last.into_inner();
        }
        last.clone()
    }
}

/// One client endpoint of the etcd cluster.
struct Endpoint {
    /// `host:port`.
    authority: String,
    names: Names,
    /// `None` for `http`.
    tls: Option<Tls>,
}

struct Tls {
    certificates: Arc<Certificates>,
    server_name: ServerName<'static>,
}

// A panic under the lock leaves the data intact.
impl std::panic::RefUnwindSafe for Endpoint {}

impl Endpoint {
    fn new(url: &str, certificates: Option<&Arc<Certificates>>) -> Result<Endpoint, String> {
        let invalid_url = || {
            "invalid etcd URL: expected one like http://10.0.0.1:2379, without a user name"
                .to_owned()
        };
        let uri: Uri = url.parse().map_err(|_| invalid_url())?;
        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(invalid_url)?;
        let has_user = uri.authority().is_some_and(|authority| authority.as_str().contains('@'));
        if has_user || !matches!(uri.path(), "" | "/") || uri.query().is_some() {
            return Err(invalid_url());
        }
        let tls = match (uri.scheme_str(), certificates) {
            (Some("http"), _) => None,
            (Some("https"), Some(certificates)) => {
                let name = host.trim_start_matches('[').trim_end_matches(']').to_owned();
                let server_name = ServerName::try_from(name).map_err(|error| error.to_string())?;
                Some(Tls { certificates: Arc::clone(certificates), server_name })
            }
            (Some("https"), None) => {
                return Err("cannot use an https URL for etcd without TLS certificates: set \
                     `etcd_tls_dir`"
                    .to_owned());
            }
            _ => return Err(invalid_url()),
        };
        let authority = format!("{host}:{}", uri.port_u16().unwrap_or(DEFAULT_PORT));
        Ok(Endpoint { authority, names: Names::default(), tls })
    }

    async fn request<T>(
        &self,
        path: &str,
        payload: &Value,
        user: Option<&User>,
    ) -> Result<T, StoreError>
    where
        T: DeserializeOwned,
    {
        let error_from =
            |reason: &dyn fmt::Display| StoreError(format!("{}: {reason}", self.authority));
        let exchange = self.send_as_user(user, path, payload);
        let body = match tokio::time::timeout(REQUEST_TIMEOUT, exchange).await {
            Ok(Ok(body)) => body,
            Ok(Err(error)) => return Err(error_from(&error)),
            Err(elapsed) => return Err(error_from(&elapsed)),
        };
        serde_json::from_slice(&body).map_err(|error| error_from(&error))
    }

    /// Sends a request as this user, if there is one.
    async fn send_as_user(
        &self,
        user: Option<&User>,
        path: &str,
        payload: &Value,
    ) -> Result<Bytes, BoxError> {
        let Some(user) = user else { return self.exchange(path, payload, None).await?.into_body() };
        let token = user.token.lock().clone();
        if let Some(token) = token {
            let response = self.exchange(path, payload, Some(&token)).await?;
            let is_token_outdated = response.status == StatusCode::UNAUTHORIZED
                || response.excerpt().contains("auth store is old");
            if !is_token_outdated {
                return response.into_body();
            }
        }

        let token = self.authenticate(user).await?;
        user.token.lock().clone_from(&token);
        self.exchange(path, payload, token.as_deref()).await?.into_body()
    }

    /// Gets a token for this user; `None` while authentication is off.
    async fn authenticate(&self, user: &User) -> Result<Option<String>, BoxError> {
        let file = user.password_file.clone();
        let password = tokio::task::spawn_blocking(move || read_password(&file)).await??;
        let payload = json!({ "name": user.name, "password": password });
        let response = self.exchange("/v3/auth/authenticate", &payload, None).await?;
        if response.excerpt().contains("authentication is not enabled") {
            return Ok(None);
        }
        let authenticated: Authenticated = serde_json::from_slice(&response.into_body()?)?;
        Ok(Some(authenticated.token))
    }

    async fn exchange(
        &self,
        path: &str,
        payload: &Value,
        token: Option<&str>,
    ) -> Result<HttpResponse, BoxError> {
        let mut request = Request::post(path)
            .header(HOST, &self.authority)
            .header(CONTENT_TYPE, "application/json");
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token);
        }
        let request = request.body(Full::from(payload.to_string()))?;

        let addresses = self.names.find(&self.authority, REQUEST_TIMEOUT).await?;
        let stream = connect(addresses).await?;
        match &self.tls {
            None => send_over(stream, request).await,
            Some(tls) => {
                let connector = tls.certificates.connector().await;
                send_over(connector.connect(tls.server_name.clone(), stream).await?, request).await
            }
        }
    }
}

type BoxError = Box<dyn Error + Send + Sync>;

struct HttpResponse {
    status: StatusCode,
    body: Bytes,
}

impl HttpResponse {
    /// The start of the body, for an error message.
    fn excerpt(&self) -> String {
        let start = &self.body[..self.body.len().min(ERROR_BYTES_MAX)];
        String::from_utf8_lossy(start).trim().to_owned()
    }

    /// Returns the body of a successful response, or else an error with etcd's reason and advice.
    fn into_body(self) -> Result<Bytes, BoxError> {
        let status = self.status;
        if status == StatusCode::OK {
            return Ok(self.body);
        }

        let text = self.excerpt();
        let hint = if status == StatusCode::NOT_FOUND {
            " (start etcd with --enable-grpc-gateway)"
        } else if text.contains("user name is empty") {
            " (authentication is on: set `etcd_user` and `etcd_password_file`)"
        } else if text.contains("permission denied") {
            " (grant this etcd user read and write access to the key)"
        } else if text.contains("CommonName") {
            " (with authentication enabled, etcd rejects client certificates that have a \
             CommonName: use a certificate without one, and log in with `etcd_user` and \
             `etcd_password_file`)"
        } else {
            ""
        };
        Err(format!("{status}{hint}: {text}").into())
    }
}

/// Tries the addresses with a short delay between them, until one responds.
async fn connect(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut connecting = JoinSet::new();
    for (index, address) in (0..).zip(addresses) {
        connecting.spawn(async move {
            tokio::time::sleep(HEAD_START * index).await;
            TcpStream::connect(address).await
        });
    }
    let mut failure = io::Error::other("the host name has no address");
    while let Some(connected) = connecting.join_next().await {
        match connected.map_err(io::Error::other).flatten() {
            Ok(stream) => return Ok(stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Sends one request. The connection ends with the response.
async fn send_over<S>(stream: S, request: Request<Full<Bytes>>) -> Result<HttpResponse, BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async {
        let response = sender.send_request(request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await?;
        Ok(HttpResponse { status, body: body.to_bytes() })
    };
    tokio::pin!(exchange);
    tokio::select! {
        result = &mut exchange => result,
        // The connection has ended. The response may have arrived before that.
        _ = connection => exchange.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dead_address_causes_a_short_delay() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("it has one");
        // Reserved for documentation, so nothing responds there.
        let dead = SocketAddr::from(([192, 0, 2, 1], 2379));
        let connected = tokio::time::timeout(REQUEST_TIMEOUT, connect(vec![dead, address])).await;
        assert_eq!(
            connected.expect("in time").expect("it listens").peer_addr().ok(),
            Some(address)
        );
        assert!(connect(Vec::new()).await.is_err());
    }

    #[test]
    fn urls_are_checked() {
        let store = |url: &str| EtcdStore::new(&[url.to_owned()], "/key", None);
        for (url, authority) in [
            ("http://10.0.0.1:7", "10.0.0.1:7"),
            ("http://etcd/", "etcd:2379"),
            ("http://[::1]:7", "[::1]:7"),
        ] {
            assert_eq!(store(url).unwrap().endpoints[0].authority, authority);
        }
        for url in ["", "etcd", "etcd:2379", "ftp://etcd", "http://a:b@etcd", "http://etcd/x"] {
            assert!(store(url).is_err(), "{url}");
        }
        assert!(!store("http://user:secret@etcd").unwrap_err().to_string().contains("secret"));
        assert!(store("https://etcd").unwrap_err().to_string().contains("certificates"));
        assert!(EtcdStore::new(&[], "/key", None).is_err());
        assert!(EtcdStore::new(&["http://etcd".to_owned()], "", None).is_err());
    }
}
