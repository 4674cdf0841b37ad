//! Reads certificates and keys from PEM files, as openssl, certbot and cert-manager write them.
//!
//! Bounds: a file is at most [`FILE_BYTES_MAX`] long.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use der::asn1::AnyRef;
use der::{Decode as _, SliceReader};
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor};
use rustls::sign::CertifiedKey;

use super::error::{TransportError, file_error};
use super::subject::common_name;
use crate::text_file::decode_text;

pub(super) const CA_FILE: &str = "ca.pem";
pub(super) const CERTIFICATE_FILE: &str = "cert.pem";
pub(super) const KEY_FILE: &str = "key.pem";
pub(super) const FILE_BYTES_MAX: u64 = 1 << 20;
/// The files of a chain and its key: ours, those of certbot, and those of a Kubernetes secret. The
/// first pair whose key exists is used. certbot's `cert.pem` lacks the chain.
const PAIR_FILES: [(&str, &str); 3] =
    [(CERTIFICATE_FILE, KEY_FILE), ("fullchain.pem", "privkey.pem"), ("tls.crt", "tls.key")];
/// The CA in a secret of cert-manager.
const SECRET_CA_FILE: &str = "ca.crt";

/// A certificate with its chain, and its key.
#[derive(Clone)]
pub(super) struct KeyPair {
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: Arc<PrivateKeyDer<'static>>,
    /// The file of the chain, for messages.
    pub(super) file: PathBuf,
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyPair").field("file", &self.file).finish_non_exhaustive()
    }
}

impl KeyPair {
    /// Reads the pair in a folder, and checks that the key belongs to the certificate.
    pub(super) fn read(folder: &Path) -> Result<KeyPair, TransportError> {
        let found = PAIR_FILES.into_iter().find(|(_, key)| exists(&folder.join(key)));
        let (chain_name, key_name) = found.unwrap_or((CERTIFICATE_FILE, KEY_FILE));
        let file = folder.join(chain_name);
        let key_file = folder.join(key_name);
        let key = read_key(&key_file)?;
        let chain = read_certificates(&file)?;

        let signer = provider().key_provider.load_private_key(key.clone_key()).map_err(|_| {
            let reason = "the key is damaged, or of an unsupported type: use RSA with 2048 to 4096 \
                          bits, ECDSA with P-256 or P-384, or Ed25519";
            file_error(&key_file, reason)
        })?;
        match CertifiedKey::new(chain.clone(), signer).keys_match() {
            Ok(()) => Ok(KeyPair { chain, key: Arc::new(key), file }),
            Err(rustls::Error::InconsistentKeys(_)) => {
                let reason =
                    format!("the key does not belong to the first certificate in {chain_name}");
                Err(file_error(&key_file, reason))
            }
            Err(error) => Err(file_error(
                &file,
                format!("the certificate is damaged, or does not have X.509 version 3: {error}"),
            )),
        }
    }

    pub(super) fn is_same_as(&self, other: &KeyPair) -> bool {
        self.chain == other.chain && self.key.secret_der() == other.key.secret_der()
    }
}

/// The cryptography for all TLS settings: `ring`. rustls 0.23.49 deprecates it, because it has no
/// post-quantum key exchange.
#[allow(deprecated, reason = "the workspace has ring alone")]
pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The file with the CAs of a folder.
pub(super) fn ca_file(folder: &Path) -> PathBuf {
    let own = folder.join(CA_FILE);
    let of_secret = folder.join(SECRET_CA_FILE);
    if !exists(&own) && exists(&of_secret) { of_secret } else { own }
}

/// The trusted roots for these CA `certificates`. `file` is their source, for error messages.
pub(super) fn root_store(
    file: &Path,
    certificates: &[CertificateDer<'static>],
) -> Result<Arc<RootCertStore>, TransportError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(|error| file_error(file, error))?;
    }
    Ok(Arc::new(roots))
}

/// A warning for each CA of `file` whose signatures cannot be verified. The file may still have
/// other CAs that work.
pub(super) fn unsupported_authorities(file: &Path, roots: &RootCertStore) -> Vec<String> {
    let mut warnings = Vec::new();
    for root in roots.roots.iter().filter(|root| !has_supported_key(root)) {
        let name = common_name(&root.subject).unwrap_or_default();
        warnings.push(format!(
            "{}: all certificates of the CA {name:?} are refused, because its key has an \
             unsupported type, such as P-521, RSA-PSS or Ed448: use RSA, ECDSA with P-256 or \
             P-384, or Ed25519",
            file.display()
        ));
    }
    warnings
}

fn has_supported_key(root: &TrustAnchor<'_>) -> bool {
    let first_field = SliceReader::new(&root.subject_public_key_info)
        .and_then(|mut fields| AnyRef::decode(&mut fields));
    let Ok(key_type) = first_field else { return false };
    let mut algorithms = provider().signature_verification_algorithms.all.iter();
    algorithms.any(|algorithm| *algorithm.public_key_alg_id() == *key_type.value())
}

/// A link counts even without its target, so that the error names it.
fn exists(file: &Path) -> bool {
    file.symlink_metadata().is_ok()
}

pub(super) fn read_file(file: &Path) -> Result<Vec<u8>, TransportError> {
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

/// The content of a file, for the parser. A file that is not text keeps its bytes: the parser skips
/// the comments between the blocks, which may have any encoding.
fn read_pem(file: &Path) -> Result<Vec<u8>, TransportError> {
    let bytes = read_file(file)?;
    let bytes = decode_text(&bytes).map_or(bytes, String::into_bytes);

    // The parser would silently skip a block that does not begin its line. That happens in joined
    // files, if the first has no last line end, or if the second has a byte order mark.
    let mut pem = Vec::with_capacity(bytes.len());
    for (index, byte) in bytes.iter().enumerate() {
        let follows_a_file = pem.ends_with(b"-----") || pem.ends_with("\u{feff}".as_bytes());
        if follows_a_file && bytes[index..].starts_with(b"-----BEGIN") {
            pem.push(b'\n');
        }
        pem.push(*byte);
    }
    Ok(pem)
}

/// The certificates in a PEM file. Fails if it has none.
pub(super) fn read_certificates(
    file: &Path,
) -> Result<Vec<CertificateDer<'static>>, TransportError> {
    let content = read_pem(file)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&content).collect();
    let certificates = certificates.map_err(|error| file_error(file, describe(&error)))?;
    if certificates.is_empty() {
        let reason = "the file contains no PEM certificate: save it in that format, as UTF-8";
        return Err(file_error(file, reason));
    }
    Ok(certificates)
}

fn read_key(file: &Path) -> Result<PrivateKeyDer<'static>, TransportError> {
    // Both PKCS #8 and openssl's older form have this word.
    const ENCRYPTED: &[u8] = b"ENCRYPTED";

    let content = read_pem(file)?;
    PrivateKeyDer::from_pem_slice(&content).map_err(|error| {
        let reason = if content.windows(ENCRYPTED.len()).any(|word| word == ENCRYPTED) {
            "the key is encrypted: remove its password with `openssl pkey`"
        } else if matches!(error, pem::Error::NoItemsFound) {
            "the file contains no PEM private key: save it in that format, as UTF-8"
        } else {
            describe(&error)
        };
        file_error(file, reason)
    })
}

/// Describes a parse error without the parser's own message, which may quote a private key.
fn describe(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. } => {
            "the file is incomplete: a PEM block has no end"
        }
        _ => "a PEM block is damaged",
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// A certificate and its key.
    fn generate() -> (String, String) {
        let generated = rcgen::generate_simple_self_signed(["a".to_owned()]).unwrap();
        (generated.cert.pem(), generated.signing_key.serialize_pem())
    }

    fn read(files: &[(&str, &str)]) -> Result<usize, String> {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(folder.path().join(name), text).unwrap();
        }
        KeyPair::read(folder.path()).map(|pair| pair.chain.len()).map_err(|error| error.to_string())
    }

    #[test]
    fn the_whole_chain_is_read() {
        let ((own, key), (issuer, _)) = (generate(), generate());
        for chain in [
            format!("{own}{issuer}"),
            format!("{}{issuer}", own.trim_end()),
            format!("\u{feff}{own}\u{feff}{issuer}").replace('\n', "\r\n"),
            format!("subject=CN = a\n{own}\n{issuer}{key}"),
        ] {
            assert_eq!(read(&[("cert.pem", &chain), ("key.pem", &key)]), Ok(2), "{chain}");
            assert_eq!(read(&[("tls.crt", &chain), ("tls.key", &key)]), Ok(2));
            let certbot = [("cert.pem", &*own), ("fullchain.pem", &chain), ("privkey.pem", &key)];
            assert_eq!(read(&certbot), Ok(2));
        }
    }

    #[test]
    fn other_encodings_are_read_and_a_binary_file_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join(CA_FILE);
        let (own, _) = generate();
        let text = format!("\u{feff}{own}");
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(&file, utf16).unwrap();
        let certificates = read_certificates(&file).unwrap();
        let roots = root_store(&file, &certificates).unwrap();
        assert!(unsupported_authorities(&file, &roots).is_empty());

        fs::write(&file, [&b"subject=CN = M\xfcller\n"[..], own.as_bytes()].concat()).unwrap();
        assert_eq!(read_certificates(&file).unwrap(), certificates);

        fs::write(&file, &certificates[0]).unwrap();
        let error = read_certificates(&file).unwrap_err().to_string();
        assert!(error.contains("ca.pem: the file contains no PEM certificate"), "{error}");
    }

    #[test]
    fn mistakes_are_named() {
        let ((own, key), (other, _)) = (generate(), generate());
        let encrypted = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
        let reversed = format!("{other}{own}");
        for (chain, key, cause) in [
            (&own[..100], &key[..], "cert.pem: the file is incomplete"),
            (&own, &key[..100], "key.pem: the file is incomplete"),
            ("", &key, "cert.pem: the file contains no PEM certificate"),
            (&own, &own, "key.pem: the file contains no PEM private key"),
            (&own, &encrypted, "key.pem: the key is encrypted"),
            (&reversed, &key, "does not belong to the first certificate in cert.pem"),
        ] {
            let error = read(&[("cert.pem", chain), ("key.pem", key)]).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
