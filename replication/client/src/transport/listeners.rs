//! The TLS settings of a server's TCP listeners, for HTTPS and for Kafka's protocol.
//!
//! They present the *public certificate*, from `public_tls_dir`, if there is one, and otherwise
//! that of the node. QUIC uses neither the public certificate nor the CA of Kafka's clients.
//!
//! Invariants
//!  LISTENERS-1. A file that would lock clients out is refused, and the previous one stays in use.
//!      Test: `a_wrong_public_certificate_is_refused` in cli/tests/certificates/public.rs.
//!  LISTENERS-2. A listener that asks for certificates resumes no session, because a resumed one
//!      is not verified again.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use der::Decode as _;
use der::asn1::ObjectIdentifier;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use tokio::sync::watch;
use webpki::{EndEntityCert, KeyUsage};
use x509_cert::ext::pkix::ExtendedKeyUsage;

use super::error::{TransportError, crypto_error, file_error};
use super::handshake::{HandshakeFailure, HandshakeFault};
use super::hosts::{UsedHosts, advertised_host, check_hosts, is_valid_for};
use super::pem::{KeyPair, provider, read_certificates, root_store, unsupported_authorities};
use super::permitted::NAMES_FILE;
use super::security::Security;
use super::subject::Subject;
use super::trust::{Grant, Trust};
use super::validity::{CertificateStatus, PUBLIC, check_dates, issuers_in};

const SERVER_AUTHENTICATION: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");

/// The current TLS settings of the listeners. The default has no certificate.
#[derive(Debug, Default)]
pub struct ListenerTls {
    public_folder: Option<PathBuf>,
    client_ca_file: Option<PathBuf>,
    current: Mutex<Option<Settings>>,
    /// The CAs of `client_ca_file`, for the open connections. It permits all names, because the
    /// token file decides about those.
    client_trust: Option<watch::Sender<Trust>>,
    used_hosts: UsedHosts,
    /// Whether a Kafka client has connected with TLS.
    has_kafka_clients: AtomicBool,
}

#[derive(Clone, Debug)]
struct Settings {
    pair: KeyPair,
    client_roots: Option<Arc<RootCertStore>>,
    https: Arc<ServerConfig>,
    kafka: Arc<ServerConfig>,
}

impl Settings {
    fn new(
        pair: KeyPair,
        client_roots: Option<Arc<RootCertStore>>,
    ) -> Result<Settings, TransportError> {
        let https = Arc::new(https_config(&pair)?);
        let kafka = Arc::new(kafka_config(&pair, client_roots.clone())?);
        Ok(Settings { pair, client_roots, https, kafka })
    }
}

impl ListenerTls {
    /// Reads the files of a server's `tls_dir`, `public_tls_dir` and `client_ca`.
    ///
    /// # Errors
    /// A file is missing or damaged, or a client with a certificate would be an administrator.
    pub fn open(
        node_folder: Option<&Path>,
        public_folder: Option<&Path>,
        client_ca_file: Option<&Path>,
    ) -> Result<ListenerTls, TransportError> {
        let mut pair = None;
        if let Some(folder) = node_folder {
            let security = Security::from_folder(folder)?;
            if client_ca_file.is_some() && !security.names.has_file() {
                let reason = "`client_ca` requires this file, which is missing. Without it, a \
                              Kafka client whose CA is also in ca.pem would be an administrator";
                return Err(file_error(&folder.join(NAMES_FILE), reason));
            }
            pair = Some(security.pair);
        }
        if let Some(folder) = public_folder {
            pair = Some(read_public_pair(folder)?);
        }
        let client_roots = client_ca_file.map(read_roots).transpose()?;
        Ok(ListenerTls {
            public_folder: public_folder.map(Path::to_owned),
            client_ca_file: client_ca_file.map(Path::to_owned),
            client_trust: client_roots.clone().map(trust_in).map(watch::Sender::new),
            used_hosts: UsedHosts::default(),
            has_kafka_clients: AtomicBool::new(false),
            current: Mutex::new(pair.map(|pair| Settings::new(pair, client_roots)).transpose()?),
        })
    }

    /// The settings for HTTPS. `None` if the server has no certificate.
    pub fn https(&self) -> Option<Arc<ServerConfig>> {
        self.current.lock().as_ref().map(|settings| Arc::clone(&settings.https))
    }

    /// The settings for a Kafka client that uses TLS. `None` if the server has no certificate.
    pub fn kafka(&self) -> Option<Arc<ServerConfig>> {
        self.has_kafka_clients.store(true, Ordering::Relaxed);
        self.current.lock().as_ref().map(|settings| Arc::clone(&settings.kafka))
    }

    /// The validity period of the public certificate, if there is one.
    pub fn public_certificate(&self) -> Option<CertificateStatus> {
        CertificateStatus::of_chain(PUBLIC, &self.public_pair()?.chain)
    }

    fn public_pair(&self) -> Option<KeyPair> {
        self.public_folder.as_ref()?;
        self.current.lock().as_ref().map(|settings| settings.pair.clone())
    }

    /// Whether the listeners present the certificate of the node.
    pub fn uses_node_certificate(&self) -> bool {
        self.public_folder.is_none()
    }

    /// Remembers the host of a completed handshake, so that a renewal keeps it. A client sends no
    /// `server_name` if it has connected by the `address`.
    pub fn record_host(&self, server_name: Option<&str>, address: IpAddr) {
        let host = server_name.map_or_else(|| address.to_canonical().to_string(), str::to_owned);
        if let Some(settings) = &*self.current.lock() {
            self.used_hosts.insert(&host, &settings.pair);
        }
    }

    /// The hosts that a renewal must keep. `advertised` are the addresses for Kafka's clients.
    pub fn needed_hosts(&self, advertised: &[String]) -> Vec<String> {
        let hosts = advertised.iter().filter_map(|address| advertised_host(address));
        hosts.map(str::to_owned).chain(self.used_hosts.to_vec()).collect()
    }

    /// A warning if Kafka's clients are sent to `address` (`host:port`), and would refuse the
    /// certificate there.
    pub fn warning_for_kafka(&self, address: &str) -> Option<String> {
        let host = advertised_host(address)?;
        let pair = self.current.lock().as_ref()?.pair.clone();
        (!is_valid_for(&pair, host)).then(|| {
            format!(
                "{} is not valid for {host}, to which Kafka clients are directed: add that name, \
                 or advertise another with --kafka LISTEN=ADVERTISED",
                pair.file.display()
            )
        })
    }

    /// The first warning of `warning_for_kafka` about the `advertised` addresses. The node's own
    /// certificate may be meant only for QUIC, so it is checked only once a Kafka client has used
    /// TLS.
    pub fn missing_host(&self, advertised: &[String]) -> Option<String> {
        if self.uses_node_certificate() && !self.has_kafka_clients.load(Ordering::Relaxed) {
            return None;
        }
        advertised.iter().find_map(|address| self.warning_for_kafka(address))
    }

    /// The warnings about CAs in `client_ca` whose certificates are all refused.
    pub fn client_ca_warnings(&self) -> Vec<String> {
        match (&self.client_ca_file, &self.client_trust) {
            (Some(file), Some(trust)) => unsupported_authorities(file, &trust.borrow().roots),
            _ => Vec::new(),
        }
    }

    /// The certificate of a Kafka client, from the `chain` of its handshake. `None` if it has
    /// presented none.
    ///
    /// # Errors
    /// Its CA or its validity has ended since the handshake began.
    pub fn client_certificate(
        &self,
        chain: Option<&[CertificateDer<'_>]>,
    ) -> Result<Option<ClientCertificate>, HandshakeFailure> {
        let (Some(chain), Some(trust)) = (chain, &self.client_trust) else { return Ok(None) };
        let present = trust.borrow().clone();
        match present.grant(chain, KeyUsage::client_auth()) {
            Ok(grant) => {
                Ok(Some(ClientCertificate { grant: Arc::new(grant), trust: trust.clone() }))
            }
            Err(detail) => Err(HandshakeFailure { fault: HandshakeFault::BadCertificate, detail }),
        }
    }

    /// Reads the files again, and blocks on the disk. `node` is what the node uses at present.
    /// Returns whether a file of the listeners has changed, and why one is not used.
    /// `hosts` come from [`ListenerTls::needed_hosts`].
    pub fn reload(&self, node: &Security, hosts: &[String]) -> (bool, Option<TransportError>) {
        let Some(current) = self.current.lock().clone() else { return (false, None) };
        let mut failure = None;
        let pair = match &self.public_folder {
            Some(folder) => {
                next_public_pair(folder, &current.pair, hosts).unwrap_or_else(|error| {
                    failure = Some(error);
                    current.pair.clone()
                })
            }
            None => node.pair.clone(),
        };
        let read = self.client_ca_file.as_deref().map(read_roots).transpose();
        let client_roots = read.unwrap_or_else(|error| {
            failure.get_or_insert(error);
            current.client_roots.clone()
        });

        let has_new_pair = !pair.is_same_as(&current.pair);
        let has_new_roots = client_roots.as_ref().map(|store| &store.roots)
            != current.client_roots.as_ref().map(|store| &store.roots);
        if has_new_pair || has_new_roots {
            let settings = match Settings::new(pair, client_roots.clone()) {
                Ok(settings) => settings,
                Err(error) => return (false, Some(error)),
            };
            if let Some(trust) = &self.client_trust
                && let Some(roots) = client_roots
            {
                trust.send_replace(trust_in(roots));
            }
            *self.current.lock() = Some(settings);
        }
        (has_new_roots || (has_new_pair && self.public_folder.is_some()), failure)
    }
}

/// The certificate that a client has presented, and that TLS has verified.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    grant: Arc<Grant>,
    trust: watch::Sender<Trust>,
}

impl ClientCertificate {
    /// The names in the certificate.
    pub fn subject(&self) -> &Subject {
        &self.grant.subject
    }

    /// Waits until the certificate expires, or its CA leaves `client_ca`. Returns the reason.
    pub async fn until_ended(&self) -> String {
        self.grant.until_ended(&self.trust).await
    }
}

/// TLS settings for an HTTPS server with the certificate in a folder.
///
/// # Errors
/// As for [`Security::from_folder`].
pub fn https_settings(folder: &Path) -> Result<Arc<ServerConfig>, TransportError> {
    https_config(&Security::from_folder(folder)?.pair).map(Arc::new)
}

/// Asks for no certificate, because browsers would prompt for one.
fn https_config(pair: &KeyPair) -> Result<ServerConfig, TransportError> {
    let mut config = tcp_config(pair, WebPkiClientVerifier::no_client_auth())?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

fn kafka_config(
    pair: &KeyPair,
    client_roots: Option<Arc<RootCertStore>>,
) -> Result<ServerConfig, TransportError> {
    let Some(roots) = client_roots else {
        return tcp_config(pair, WebPkiClientVerifier::no_client_auth());
    };
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
    let mut config =
        tcp_config(pair, verifier.allow_unauthenticated().build().map_err(crypto_error)?)?;
    // LISTENERS-2.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn tcp_config(
    pair: &KeyPair,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig, TransportError> {
    ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        .map_err(crypto_error)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(pair.chain.clone(), pair.key.clone_key())
        .map_err(crypto_error)
}

fn read_roots(file: &Path) -> Result<Arc<RootCertStore>, TransportError> {
    root_store(file, &read_certificates(file)?)
}

fn trust_in(roots: Arc<RootCertStore>) -> Trust {
    Trust { roots, names: Arc::default() }
}

fn read_public_pair(folder: &Path) -> Result<KeyPair, TransportError> {
    let pair = KeyPair::read(folder)?;
    if pair.chain.first().and_then(allows_servers) == Some(false) {
        let reason = "the extended key usage of the certificate lacks server authentication";
        return Err(file_error(&pair.file, reason));
    }
    Ok(pair)
}

/// Reads the public certificate again. Refuses a new one that is not valid now, or that lacks its
/// intermediate CA or a host that clients need (LISTENERS-1).
fn next_public_pair(
    folder: &Path,
    current: &KeyPair,
    hosts: &[String],
) -> Result<KeyPair, TransportError> {
    let next = read_public_pair(folder)?;
    if next.is_same_as(current) {
        return Ok(next);
    }
    // The dates of the whole chain are not checked: if a CA above the issuer has expired, clients
    // may still know another path to a root.
    let own = next.chain.first().and_then(|own| CertificateStatus::of(PUBLIC, own));
    check_dates(own.as_slice(), &next.file)?;
    if has_intermediate(&current.chain) && !has_valid_issuer(&next.chain) {
        let reason = "the file lacks the intermediate CA that has signed its certificate, or that \
                      CA has expired. If a root CA has signed it, add the root to the file";
        return Err(file_error(&next.file, reason));
    }
    check_hosts(current, &next, hosts)?;
    Ok(next)
}

/// Whether the extended key usage includes server authentication. `None` if the certificate does
/// not limit its usage, or is too unusual for the strict parser.
fn allows_servers(certificate: &CertificateDer<'_>) -> Option<bool> {
    let parsed = x509_cert::Certificate::from_der(certificate).ok()?;
    let (_, usage) = parsed.tbs_certificate().get_extension::<ExtendedKeyUsage>().ok()??;
    Some(usage.0.contains(&SERVER_AUTHENTICATION))
}

fn has_intermediate(chain: &[CertificateDer<'_>]) -> bool {
    let issuers = issuers_in(chain).into_iter();
    issuers.flat_map(EndEntityCert::try_from).any(|one| one.subject() != one.issuer())
}

fn has_valid_issuer(chain: &[CertificateDer<'_>]) -> bool {
    let issuers = issuers_in(chain).into_iter();
    issuers.filter_map(|one| CertificateStatus::of(PUBLIC, one)).any(|one| one.is_valid())
}
