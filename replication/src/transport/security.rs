//! Certificates and TLS settings: TLS 1.3, both sides verified, no resumed sessions, no early data.
//! Several nodes with different settings can run in one process, so no global cryptography provider
//! is installed.
//!
//! The *authority* is the certificate authority (CA) in `ca.pem`. A *throw-away certificate* is a
//! self-signed certificate that a server generates if none is configured. In that mode the other
//! side is not verified. A server can host several logs, numbered from 1, and the ALPN protocol
//! name selects the log of a connection.
//!
//! Invariants
//!  SECURITY-1. With certificates, both sides must present a certificate from the same authority.
//!      The server's certificate must be for `node-N.cairnlog` and allow server authentication; the
//!      caller's certificate must allow client authentication. Tests:
//!      `certificates_of_another_authority_are_refused`,
//!      `connections_without_a_certificate_are_refused` in `tests/quic.rs`.
//!  SECURITY-2. Debug output and errors never contain a key.
//!
//! Bounds: a certificate or key file is at most [`FILE_BYTES_MAX`] long.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use ring::hmac;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, PeerIncompatible, RootCertStore,
    ServerConfig, SignatureScheme,
};

use super::error::{TransportError, crypto_error, file_error};
use super::validity::CertificateStatus;
use crate::protocol::node_id::NodeId;

pub(super) const CA_FILE: &str = "ca.pem";
pub(super) const CERTIFICATE_FILE: &str = "cert.pem";
pub(super) const KEY_FILE: &str = "key.pem";
/// The name in certificates of clients.
pub(super) const CLIENT_NAME: &str = "client.cairnlog";
/// Protocol between nodes.
pub(super) const PEER_PROTOCOL: &[u8] = b"cairnlog-peer/1";
/// Protocol between a client and a node.
pub(super) const CLIENT_PROTOCOL: &[u8] = b"cairnlog-client/1";
/// The client protocol, from an operator's command.
pub(super) const OPERATOR_PROTOCOL: &[u8] = b"cairnlog-client/1/operator";
/// The client protocol, from another node.
pub(super) const NODE_CLIENT_PROTOCOL: &[u8] = b"cairnlog-client/1/node";
/// Of the protocols that a caller offers, a node chooses the first in this list.
const PROTOCOLS: [&[u8]; 4] =
    [PEER_PROTOCOL, NODE_CLIENT_PROTOCOL, OPERATOR_PROTOCOL, CLIENT_PROTOCOL];
/// Separates the ALPN protocol name from the log number. The names for log 1 have
/// neither the separator nor a number.
const LOG_SEPARATOR: &str = "/log-";
/// The highest log number.
pub(crate) const LOG_MAX: u32 = 24;
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The ALPN name that selects `protocol` and `log`.
fn protocol_of(protocol: &[u8], log: u32) -> Vec<u8> {
    let suffix = if log > 1 { format!("{LOG_SEPARATOR}{log}") } else { String::new() };
    [protocol, suffix.as_bytes()].concat()
}

/// The reverse of [`protocol_of`]: the name of the protocol, and the log.
pub(super) fn split_protocol(name: &[u8]) -> Option<(Vec<u8>, u32)> {
    let (protocol, log) = match str::from_utf8(name).ok()?.split_once(LOG_SEPARATOR) {
        Some((protocol, log)) => (protocol.as_bytes(), log.parse().ok()?),
        None => (name, 1),
    };
    Some((protocol.to_vec(), log))
}

/// The name in the certificate of a node.
pub(super) fn node_name(node: NodeId) -> String {
    format!("node-{node}.cairnlog")
}

/// The node named in a certificate; `None` for a client's certificate, or if it names several
/// nodes.
pub(super) fn node_of(certificate: &CertificateDer<'_>) -> Option<NodeId> {
    let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut nodes = parsed.valid_dns_names().filter_map(|name| {
        // DNS names are case-insensitive.
        let name = name.to_ascii_lowercase();
        let number = name.strip_prefix("node-")?.strip_suffix(".cairnlog")?;
        let node = NodeId::new(number.parse().ok()?)?;
        // Accept only the canonical form of the number.
        (node_name(node) == name).then_some(node)
    });
    let first = nodes.next()?;
    nodes.all(|other| other == first).then_some(first)
}

/// How the other side of a connection is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verification {
    /// The other side's certificate must be signed by the authority.
    Certificates,
    /// The other side is not verified, because this side has a throw-away certificate or none.
    None,
}

/// The certificate of a node or client, and the authority that it trusts.
#[derive(Clone)]
pub struct Security {
    provider: Arc<CryptoProvider>,
    chain: Vec<CertificateDer<'static>>,
    key: Arc<PrivateKeyDer<'static>>,
    /// The trusted authorities. `None` if the other side is not verified.
    roots: Option<Arc<RootCertStore>>,
    /// The validity period of the authority. If `ca.pem` has several, this is the one that expires
    /// last, because the others are being rotated out.
    authority: Option<CertificateStatus>,
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Security");
        debug.field("node", &self.node()).field("is_throw_away", &self.is_throw_away());
        debug.finish_non_exhaustive()
    }
}

impl Security {
    /// The key for QUIC stateless resets. It is derived from the private key, so that after a
    /// restart the node can still notify peers that their old connections are dead.
    pub(super) fn reset_key(&self) -> hmac::Key {
        let own = hmac::Key::new(hmac::HMAC_SHA256, self.key.secret_der());
        hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&own, b"cairnlog reset").as_ref())
    }

    /// Reads `ca.pem`, `cert.pem` and `key.pem` from a folder. Both sides are verified against the
    /// authority.
    ///
    /// # Errors
    /// A file is missing or damaged, or the key does not belong to the certificate.
    pub fn from_folder(folder: &Path) -> Result<Security, TransportError> {
        let ca = folder.join(CA_FILE);
        let certificate = folder.join(CERTIFICATE_FILE);
        let key_file = folder.join(KEY_FILE);

        let mut roots = RootCertStore::empty();
        let mut authorities = Vec::new();
        for root in read_chain(&ca)? {
            authorities.extend(CertificateStatus::of("authority", &root));
            roots.add(root).map_err(|error| file_error(&ca, error))?;
        }
        let authority = authorities.into_iter().max_by_key(|authority| authority.ends_ms);

        let key = PrivateKeyDer::from_pem_slice(&read_file(&key_file)?)
            .map_err(|error| file_error(&key_file, error))?;
        let security = Security {
            provider: provider(),
            chain: read_chain(&certificate)?,
            key: Arc::new(key),
            roots: Some(Arc::new(roots)),
            authority,
        };

        // Detects a key that does not belong to the certificate now, not at the first connection.
        security.for_calling(&[PEER_PROTOCOL], 1).map_err(|error| match error {
            TransportError::Making(reason) => {
                TransportError::Certificate { file: key_file, reason }
            }
            other => other,
        })?;
        Ok(security)
    }

    /// Settings without a certificate, for clients of a server that has a throw-away certificate.
    /// Works on loopback addresses only.
    #[must_use]
    pub fn without_certificate() -> Security {
        Security {
            provider: provider(),
            chain: Vec::new(),
            // No caller sends a certificate to a server that it does not verify, so the key is
            // never used.
            key: Arc::new(PrivateKeyDer::Pkcs8(Vec::new().into())),
            roots: None,
            authority: None,
        }
    }

    /// A self-signed certificate that exists only in this process. The other side is not verified,
    /// and clients need no certificate. Works on loopback addresses only.
    ///
    /// # Errors
    /// The system's random number generator fails.
    #[cfg(feature = "server")]
    pub fn throw_away() -> Result<Security, TransportError> {
        let generated = rcgen::generate_simple_self_signed(vec!["throw-away.cairnlog".to_owned()])
            .map_err(crypto_error)?;
        let key =
            PrivateKeyDer::try_from(generated.signing_key.serialize_der()).map_err(crypto_error)?;
        let chain = vec![generated.cert.der().clone()];
        Ok(Security { chain, key: Arc::new(key), ..Security::without_certificate() })
    }

    /// Whether this side has a throw-away certificate or none, and so does not verify the other
    /// side.
    #[must_use]
    pub fn is_throw_away(&self) -> bool {
        self.roots.is_none()
    }

    pub(super) fn verification(&self) -> Verification {
        if self.is_throw_away() { Verification::None } else { Verification::Certificates }
    }

    /// Whether both have the same certificate and authority.
    pub(super) fn is_same_as(&self, other: &Security) -> bool {
        let roots = |security: &Security| security.roots.as_ref().map(|roots| roots.roots.clone());
        self.chain == other.chain
            && self.key.secret_der() == other.key.secret_der()
            && roots(self) == roots(other)
    }

    /// The node named in the certificate.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.chain.first().and_then(node_of)
    }

    /// The validity periods of the certificate and its authority. Empty for a throw-away
    /// certificate.
    pub(crate) fn certificates(&self) -> Vec<CertificateStatus> {
        if self.is_throw_away() {
            return Vec::new();
        }
        // The chain is valid only while each of its certificates is.
        let own = self
            .chain
            .iter()
            .filter_map(|certificate| CertificateStatus::of("own", certificate))
            .reduce(CertificateStatus::intersect);
        own.into_iter().chain(self.authority.clone()).collect()
    }

    /// TLS settings for accepting connections.
    pub(super) fn server_config(&self) -> Result<ServerConfig, TransportError> {
        let builder = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(crypto_error)?;
        let builder = match &self.roots {
            None => builder.with_no_client_auth(),
            Some(roots) => {
                let provider = self.provider.clone();
                let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider)
                    .build()
                    .map_err(crypto_error)?;
                builder.with_client_cert_verifier(verifier)
            }
        };
        let mut config = builder
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(crypto_error)?;
        let protocols_for_log = |log| PROTOCOLS.map(|name| protocol_of(name, log));
        config.alpn_protocols = (1..=LOG_MAX).flat_map(protocols_for_log).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        Ok(config)
    }

    /// TLS settings for HTTP: any client may connect.
    #[cfg(feature = "server")]
    fn for_https(&self) -> Result<ServerConfig, TransportError> {
        let builder = ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .map_err(crypto_error)?;
        let builder = builder.with_no_client_auth();
        let mut config = builder
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(crypto_error)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(config)
    }

    /// TLS settings for connecting to a node, for one of its logs.
    pub(super) fn for_calling(
        &self,
        protocols: &[&[u8]],
        log: u32,
    ) -> Result<ClientConfig, TransportError> {
        let verifier = NodeVerifier { provider: self.provider.clone(), roots: self.roots.clone() };
        let builder = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(crypto_error)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = if self.is_throw_away() {
            builder.with_no_client_auth()
        } else {
            let chain = self.chain.clone();
            let key = self.key.clone_key();
            builder.with_client_auth_cert(chain, key).map_err(crypto_error)?
        };
        config.alpn_protocols = protocols.iter().map(|name| protocol_of(name, log)).collect();
        config.resumption = Resumption::disabled();
        config.enable_early_data = false;
        config.enable_sni = false;
        Ok(config)
    }

    /// TLS settings for connecting to a server that is not a node, such as etcd. The server's
    /// certificate is verified against its host name.
    #[cfg(feature = "etcd")]
    pub(crate) fn for_calling_by_name(&self) -> Result<ClientConfig, TransportError> {
        let roots = self.roots.clone().ok_or_else(|| {
            TransportError::Making(
                "no CA certificate (ca.pem) is configured, so the server's certificate cannot be \
                 verified"
                    .to_owned(),
            )
        })?;
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .map_err(crypto_error)?
            .with_root_certificates(roots)
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(crypto_error)?;
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// TLS settings for an HTTPS server with the certificate in a folder.
///
/// # Errors
/// As for [`Security::from_folder`].
#[cfg(feature = "server")]
pub fn https_settings(folder: &Path) -> Result<Arc<ServerConfig>, TransportError> {
    Security::from_folder(folder)?.for_https().map(Arc::new)
}

/// Verifies that the other side is a node. A calling node checks the node number after the
/// handshake, before it sends anything. A client accepts every node.
#[derive(Debug)]
struct NodeVerifier {
    provider: Arc<CryptoProvider>,
    roots: Option<Arc<RootCertStore>>,
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        // This also checks the extended key usage, so a client certificate is rejected.
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &parsed,
            roots,
            intermediates,
            now,
            algorithms,
        )?;
        match node_of(end_entity) {
            Some(_) => Ok(ServerCertVerified::assertion()),
            None => Err(CertificateError::NotValidForName.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// rustls 0.23.49 deprecates the `ring` provider, because it has no post-quantum key exchange.
#[allow(deprecated, reason = "the workspace has ring alone")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

fn read_file(file: &Path) -> Result<Vec<u8>, TransportError> {
    let mut bytes = Vec::new();
    // Read one byte more than the limit, to detect a file that is too large.
    let read =
        File::open(file).and_then(|opened| opened.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    match read {
        Ok(length) if length as u64 > FILE_BYTES_MAX => Err(file_error(
            file,
            format!("the file is too large: the limit is {FILE_BYTES_MAX} bytes"),
        )),
        Ok(_) => Ok(bytes),
        Err(error) => Err(file_error(file, error)),
    }
}

fn read_chain(file: &Path) -> Result<Vec<CertificateDer<'static>>, TransportError> {
    let bytes = read_file(file)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    let chain = chain.map_err(|error| file_error(file, error))?;
    if chain.is_empty() {
        Err(file_error(file, "the file contains no PEM certificate"))
    } else {
        Ok(chain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::make_development_certificates;

    #[test]
    fn certificates_name_their_nodes() {
        let out = tempfile::tempdir().unwrap();
        make_development_certificates(out.path(), 2).unwrap();
        let security = |folder| Security::from_folder(&out.path().join(folder)).unwrap();
        assert_eq!(security("node-2").node(), NodeId::new(2));
        assert_eq!(security("client").node(), None);
        assert_eq!(Security::throw_away().unwrap().node(), None);
        assert!(!format!("{:?}", security("node-1")).contains("key"));
    }

    #[test]
    fn a_key_of_another_certificate_is_noticed() {
        let out = tempfile::tempdir().unwrap();
        make_development_certificates(out.path(), 2).unwrap();
        let one = out.path().join("node-1");
        let two = out.path().join("node-2");
        std::fs::copy(two.join(KEY_FILE), one.join(KEY_FILE)).unwrap();
        let loaded = Security::from_folder(&one);
        assert!(matches!(loaded, Err(TransportError::Certificate { .. })), "{loaded:?}");
        std::fs::write(two.join(CERTIFICATE_FILE), "nothing").unwrap();
        assert!(Security::from_folder(&two).is_err());
    }

    #[test]
    fn a_file_is_read_whole_or_refused() {
        let out = tempfile::tempdir().unwrap();
        make_development_certificates(out.path(), 1).unwrap();
        let folder = out.path().join("node-1");
        let ca = std::fs::read_to_string(folder.join(CA_FILE)).unwrap();
        let fill = |length: u64| {
            let comment = "#".repeat(usize::try_from(length).unwrap() - ca.len() - 1);
            std::fs::write(folder.join(CA_FILE), format!("{comment}\n{ca}")).unwrap();
            Security::from_folder(&folder).map(drop)
        };
        fill(FILE_BYTES_MAX).unwrap();
        let error = fill(FILE_BYTES_MAX + 1).unwrap_err().to_string();
        assert!(error.contains("ca.pem: the file is too large"), "{error}");
    }
}
