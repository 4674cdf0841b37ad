//! Reads certificates and keys from PEM files, as openssl, certbot and cert-manager write them.
//!
//! Bounds: a file is at most [`FILE_BYTES_MAX`] long.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::error::{TransportError, file_error};
use crate::text_file::is_utf16;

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

/// rustls 0.23.49 deprecates the `ring` provider, because it has no post-quantum key exchange.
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

/// `certificates` are those of `file`.
pub(super) fn trust(
    file: &Path,
    certificates: &[CertificateDer<'static>],
) -> Result<Arc<RootCertStore>, TransportError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates {
        roots.add(certificate.clone()).map_err(|error| file_error(file, error))?;
    }
    Ok(Arc::new(roots))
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

/// The parser would silently skip a block that does not begin its line: after a byte-order mark, or
/// after a file without a last line end to which another was appended.
fn read_pem(file: &Path) -> Result<String, TransportError> {
    let bytes = read_file(file)?;
    if is_utf16(&bytes) {
        return Err(file_error(file, "the text is encoded as UTF-16: save the file as UTF-8"));
    }
    let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "");
    Ok(text.replace("----------BEGIN", "-----\n-----BEGIN"))
}

/// At least one certificate.
pub(super) fn read_certificates(
    file: &Path,
) -> Result<Vec<CertificateDer<'static>>, TransportError> {
    let text = read_pem(file)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let certificates = certificates.map_err(|error| file_error(file, describe(&error)))?;
    if certificates.is_empty() {
        return Err(file_error(file, "the file contains no PEM certificate"));
    }
    Ok(certificates)
}

fn read_key(file: &Path) -> Result<PrivateKeyDer<'static>, TransportError> {
    let text = read_pem(file)?;
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        // Both PKCS #8 and openssl's older form have this word.
        let reason = if text.contains("ENCRYPTED") {
            "the key is encrypted: remove its password with `openssl pkey`"
        } else if matches!(error, pem::Error::NoItemsFound) {
            "the file contains no PEM private key"
        } else {
            describe(&error)
        };
        file_error(file, reason)
    })
}

/// The parser's own messages may quote the file, which may be a key.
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
            ("-\0-\0", &key, "UTF-16"),
        ] {
            let error = read(&[("cert.pem", chain), ("key.pem", key)]).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
