//! The TLS settings of a server's TCP listeners, for HTTPS and for Kafka's protocol.
//!
//! They present the *public certificate* if there is one, and otherwise that of the node. QUIC uses
//! neither the public certificate nor the CA of Kafka's clients.
//!
//! Invariants
//!  LISTENERS-1. A file that would lock clients out is refused, and the previous one stays in use.
//!      Test: `a_wrong_public_certificate_is_refused` in cli/tests/certificates/public.rs.
//!  LISTENERS-2. A listener that asks for certificates resumes no session, because a resumed one
//!      is not verified again.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use der::Decode as _;
use der::asn1::ObjectIdentifier;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use webpki::EndEntityCert;
use x509_cert::ext::pkix::ExtendedKeyUsage;

use super::error::{TransportError, crypto_error, file_error};
use super::pem::{KeyPair, provider, read_certificates, trust};
use super::permitted::NAMES_FILE;
use super::security::Security;
use super::subject::Subject;
use super::validity::{CertificateStatus, PUBLIC, check_dates, now_ms};

const SERVER_AUTHENTICATION: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.6.1.5.5.7.3.1");

/// The current TLS settings of the listeners. The default has no certificate.
#[derive(Debug, Default)]
pub struct ListenerTls {
    public_folder: Option<PathBuf>,
    client_ca_file: Option<PathBuf>,
    current: Mutex<Option<Settings>>,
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
            current: Mutex::new(pair.map(|pair| Settings::new(pair, client_roots)).transpose()?),
        })
    }

    /// The settings for HTTPS. `None` if the server has no certificate.
    pub fn https(&self) -> Option<Arc<ServerConfig>> {
        self.current.lock().as_ref().map(|settings| Arc::clone(&settings.https))
    }

    /// The settings for Kafka's clients. `None` if the server has no certificate.
    pub fn kafka(&self) -> Option<Arc<ServerConfig>> {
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

    /// A warning if Kafka's clients are sent to `address` (`host:port`), and would refuse the
    /// public certificate there.
    pub fn warning_for_kafka(&self, address: &str) -> Option<String> {
        let pair = self.public_pair()?;
        let host = address.rsplit_once(':')?.0.trim_matches(['[', ']']);
        // A client is then sent to the address at which it has connected.
        if host.parse().is_ok_and(|address: IpAddr| address.is_unspecified()) {
            return None;
        }
        let name = ServerName::try_from(host).ok()?;
        let certificate = EndEntityCert::try_from(pair.chain.first()?).ok()?;
        certificate.verify_is_valid_for_subject_name(&name).is_err().then(|| {
            format!(
                "{} is not valid for {host}, to which Kafka clients are directed: add that name, \
                 or advertise another with --kafka LISTEN=ADVERTISED",
                pair.file.display()
            )
        })
    }

    /// Reads the files again, and blocks on the disk. `node` is what the node uses at present.
    /// Returns whether a file of the listeners has changed, and why one is not used.
    pub(crate) fn reload(&self, node: &Security) -> (bool, Option<TransportError>) {
        let Some(current) = self.current.lock().clone() else { return (false, None) };
        let mut failure = None;
        let pair = match &self.public_folder {
            Some(folder) => next_public_pair(folder, &current.pair).unwrap_or_else(|error| {
                failure = Some(error);
                current.pair.clone()
            }),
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
            match Settings::new(pair, client_roots) {
                Ok(settings) => *self.current.lock() = Some(settings),
                Err(error) => return (false, Some(error)),
            }
        }
        (has_new_roots || (has_new_pair && self.public_folder.is_some()), failure)
    }
}

/// The certificate that a client has presented, and that TLS has verified.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    pub(crate) subject: Subject,
    ends_ms: u64,
}

impl ClientCertificate {
    /// `None` if the chain is empty.
    #[must_use]
    pub fn of(chain: &[CertificateDer<'_>]) -> Option<ClientCertificate> {
        let (own, issuers) = chain.split_first()?;
        // Dates that cannot be read count as past.
        let mut ends_ms = CertificateStatus::of("", own).map_or(0, |own| own.ends_ms);
        // An issuer that has expired already is not part of the verified path.
        for issuer in issuers.iter().filter_map(|issuer| CertificateStatus::of("", issuer)) {
            if issuer.is_valid() {
                ends_ms = ends_ms.min(issuer.ends_ms);
            }
        }
        Some(ClientCertificate { subject: Subject::of(own), ends_ms })
    }

    /// The time until the certificate or one of its issuers expires.
    #[must_use]
    pub fn time_left(&self) -> Duration {
        Duration::from_millis(self.ends_ms.saturating_sub(now_ms()))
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
    trust(file, &read_certificates(file)?)
}

fn read_public_pair(folder: &Path) -> Result<KeyPair, TransportError> {
    let pair = KeyPair::read(folder)?;
    if pair.chain.first().and_then(allows_servers) == Some(false) {
        let reason = "the extended key usage of the certificate lacks server authentication";
        return Err(file_error(&pair.file, reason));
    }
    Ok(pair)
}

/// LISTENERS-1.
fn next_public_pair(folder: &Path, current: &KeyPair) -> Result<KeyPair, TransportError> {
    let next = read_public_pair(folder)?;
    if next.is_same_as(current) {
        return Ok(next);
    }
    // Above the issuer, clients may have another path than that through an expired CA.
    let own = next.chain.first().and_then(|own| CertificateStatus::of(PUBLIC, own));
    check_dates(own.as_slice(), &next.file)?;
    if has_intermediate(&current.chain) && !has_valid_issuer(&next.chain) {
        let reason = "the file lacks the intermediate CA that has signed its certificate, or that \
                      CA has expired. If a root CA has signed it, add the root to the file";
        return Err(file_error(&next.file, reason));
    }
    Ok(next)
}

/// `None` if the certificate does not limit its usage, or is too unusual for the strict parser.
fn allows_servers(certificate: &CertificateDer<'_>) -> Option<bool> {
    let parsed = x509_cert::Certificate::from_der(certificate).ok()?;
    let (_, usage) = parsed.tbs_certificate().get_extension::<ExtendedKeyUsage>().ok()??;
    Some(usage.0.contains(&SERVER_AUTHENTICATION))
}

/// The certificates in a chain that have the name of the first one's issuer. The root that clients
/// trust is unknown here, so the chain cannot be verified.
fn issuers_in<'a, 'c>(chain: &'a [CertificateDer<'c>]) -> Vec<&'a CertificateDer<'c>> {
    let Some(Ok(own)) = chain.first().map(EndEntityCert::try_from) else { return Vec::new() };
    let is_issuer = |certificate: &&CertificateDer<'_>| {
        EndEntityCert::try_from(*certificate).is_ok_and(|one| one.subject() == own.issuer())
    };
    chain.iter().filter(is_issuer).collect()
}

fn has_intermediate(chain: &[CertificateDer<'_>]) -> bool {
    let issuers = issuers_in(chain).into_iter();
    issuers.flat_map(EndEntityCert::try_from).any(|one| one.subject() != one.issuer())
}

fn has_valid_issuer(chain: &[CertificateDer<'_>]) -> bool {
    let issuers = issuers_in(chain).into_iter();
    issuers.filter_map(|one| CertificateStatus::of(PUBLIC, one)).any(|one| one.is_valid())
}
