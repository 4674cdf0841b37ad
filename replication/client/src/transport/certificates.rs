//! Generates a certificate authority (CA) and certificates, for development and for users without a
//! CA of their own.
//!
//! Invariants
//!  DEV-CERTIFICATES-1. If the folder `ca` exists, it is complete. The CA and the certificates that
//!      it has issued are never overwritten. Test: `an_authority_is_not_replaced`.
//!  DEV-CERTIFICATES-2. Only the owner can read a key, at any time. Test: `keys_are_private`.
//!
//! Bounds: certificates are valid for ten years; at most [`NODES_MAX`] nodes.
//!
//! Crash: every file is complete or absent. The CA's folder is renamed to `ca` last, so an
//! interrupted run can be retried.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cairnlog_engine::disk::sync_directory;
use cairnlog_protocol::node_id::NodeId;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};

use super::error::{TransportError, crypto_error, file_error};
use super::pem::{CA_FILE, CERTIFICATE_FILE, KEY_FILE};
use super::permitted::node_name;
use super::security::OWN_AUTHORITY_NAME;
use crate::text_file::decode_text;

/// The name in certificates of clients.
const CLIENT_NAME: &str = "client.cairnlog";
const NODES_MAX: u64 = 1024;
/// Ten years.
const VALIDITY: Duration = Duration::from_secs(3652 * 24 * 3600);
/// Certificates are backdated by this much, because the clocks of machines differ.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(3600);
/// Host names and addresses that every node certificate is valid for.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
const SECRET_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;

/// A local certificate authority, in memory.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The certificate of the authority.
    certificate: String,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates an authority.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn new() -> Result<Authority, TransportError> {
        let params = Authority::params()?;
        let key = KeyPair::generate().map_err(crypto_error)?;
        let certificate = params.self_signed(&key).map_err(crypto_error)?.pem();
        Ok(Authority { issuer: Issuer::new(params, key), certificate })
    }

    /// Reads an authority from its folder, to make more certificates.
    fn from_folder(folder: &Path) -> Result<Authority, TransportError> {
        let read = |name| {
            let file = folder.join(name);
            fs::read(&file).and_then(decode_text).map_err(|error| file_error(&file, error))
        };
        let certificate = read(CA_FILE)?;
        let key = read(KEY_FILE)?;
        let key = KeyPair::from_pem(&key).map_err(crypto_error)?;
        Ok(Authority { issuer: Issuer::new(Authority::params()?, key), certificate })
    }

    fn params() -> Result<CertificateParams, TransportError> {
        let mut params = params(OWN_AUTHORITY_NAME, Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(params)
    }

    /// Writes `ca.pem`, `cert.pem` and `key.pem` for a node into a folder.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write_node(&self, folder: &Path, node: NodeId) -> Result<(), TransportError> {
        self.write_node_for(folder, node, &[])
    }

    /// Like [`Authority::write_node`]. The certificate is also valid for `hosts`, the names and
    /// addresses under which HTTP clients reach the node.
    fn write_node_for(
        &self,
        folder: &Path,
        node: NodeId,
        hosts: &[String],
    ) -> Result<(), TransportError> {
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let local_hosts = LOCAL_HOSTS.iter().map(|host| (*host).to_owned());
        let hosts = local_hosts.chain(hosts.iter().cloned()).collect();
        self.issue(folder, node_name(node), hosts, usages)
    }

    /// Writes `ca.pem`, `cert.pem` and `key.pem` for clients into a folder.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write_client(&self, folder: &Path) -> Result<(), TransportError> {
        let usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(folder, CLIENT_NAME.to_owned(), Vec::new(), usages)
    }

    fn issue(
        &self,
        folder: &Path,
        name: String,
        hosts: Vec<String>,
        usages: Vec<ExtendedKeyUsagePurpose>,
    ) -> Result<(), TransportError> {
        let mut params = params(&name, [vec![name.clone()], hosts].concat())?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(crypto_error)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(crypto_error)?;
        self.write(folder, Some(certificate.pem()), &key)
    }

    /// Writes `ca.pem`, `cert.pem` and `key.pem`. `certificate` is `None` for the CA's own folder,
    /// which has no `cert.pem`.
    fn write(
        &self,
        folder: &Path,
        certificate: Option<String>,
        key: &KeyPair,
    ) -> Result<(), TransportError> {
        fs::create_dir_all(folder).map_err(|error| file_error(folder, error))?;
        write_file(&folder.join(CA_FILE), &self.certificate, PUBLIC_MODE)?;
        if let Some(certificate) = certificate {
            write_file(&folder.join(CERTIFICATE_FILE), &certificate, PUBLIC_MODE)?;
        }
        write_file(&folder.join(KEY_FILE), &key.serialize_pem(), SECRET_MODE)
    }
}

/// Makes an authority, and certificates for nodes 1 to `nodes` and for clients. It writes the
/// folders `node-1` to `node-N` and `client`, each with `ca.pem`, `cert.pem` and `key.pem`, and
/// `ca` with the authority's `ca.pem` and `key.pem`. If the authority already exists, only missing
/// certificates are issued. Returns the nodes that got a new certificate.
///
/// # Errors
/// All nodes already have certificates, there are too many nodes, or a file cannot be written.
pub fn make_development_certificates(
    out: &Path,
    nodes: u64,
) -> Result<Vec<NodeId>, TransportError> {
    make_development_certificates_for(out, nodes, &[])
}

/// Like [`make_development_certificates`]. The node certificates are valid for `localhost` and for
/// `hosts`, the names and addresses under which HTTP clients reach the nodes.
///
/// The folder `ca` records the hosts of each node. If `hosts` is empty, a node gets the hosts of
/// its previous certificate.
///
/// # Errors
/// As for [`make_development_certificates`]; also if a host is not a valid name.
pub fn make_development_certificates_for(
    out: &Path,
    nodes: u64,
    hosts: &[String],
) -> Result<Vec<NodeId>, TransportError> {
    if nodes > NODES_MAX {
        return Err(file_error(
            out,
            format!("cannot create certificates for {nodes} nodes: the limit is {NODES_MAX}"),
        ));
    }
    let ca_folder = out.join("ca");
    let has_authority = ca_folder.symlink_metadata().is_ok();

    let folder_of = |node: NodeId| out.join(format!("node-{node}"));
    // The key is written last, so a folder with a key is complete.
    let missing: Vec<NodeId> = (1..=nodes)
        .filter_map(NodeId::new)
        .filter(|node| !has_authority || !folder_of(*node).join(KEY_FILE).exists())
        .collect();
    if missing.is_empty() {
        let reason = format!("all {nodes} nodes already have certificates: nothing was replaced");
        return Err(file_error(&ca_folder, reason));
    }

    let authority =
        if has_authority { Authority::from_folder(&ca_folder)? } else { Authority::new()? };
    // A new CA is written here, and renamed to `ca` once everything else is complete.
    let temporary_path = out.join("ca.unfinished");
    for node in &missing {
        let folder = folder_of(*node);
        if hosts.is_empty() {
            authority.write_node_for(&folder, *node, &development_hosts(out, *node)?)?;
        } else {
            authority.write_node_for(&folder, *node, hosts)?;
            save_hosts(if has_authority { &ca_folder } else { &temporary_path }, *node, hosts)?;
        }
    }
    if has_authority {
        return Ok(missing);
    }

    authority.write_client(&out.join("client"))?;
    authority.write(&temporary_path, None, authority.issuer.key())?;
    fs::rename(&temporary_path, &ca_folder).map_err(|error| file_error(&ca_folder, error))?;
    sync_folder(out)?;
    Ok(missing)
}

/// The hosts that [`make_development_certificates_for`] last gave to a node, besides `localhost`.
///
/// # Errors
/// The file that lists the hosts cannot be read.
pub fn development_hosts(out: &Path, node: NodeId) -> Result<Vec<String>, TransportError> {
    let file = hosts_file(&out.join("ca"), node);
    match fs::read(&file).and_then(decode_text) {
        Ok(text) => Ok(text.split_whitespace().map(str::to_owned).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(file_error(&file, error)),
    }
}

/// Saves a node's hosts in the CA's folder, because a renewal deletes the node's folder.
fn save_hosts(authority: &Path, node: NodeId, hosts: &[String]) -> Result<(), TransportError> {
    fs::create_dir_all(authority).map_err(|error| file_error(authority, error))?;
    write_file(&hosts_file(authority, node), &(hosts.join("\n") + "\n"), PUBLIC_MODE)
}

fn hosts_file(authority: &Path, node: NodeId) -> PathBuf {
    authority.join(format!("node-{node}.hosts"))
}

fn params(common_name: &str, names: Vec<String>) -> Result<CertificateParams, TransportError> {
    let mut params = CertificateParams::new(names).map_err(crypto_error)?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_err(|_| {
        TransportError::Making("the system clock is set to a time before 1970".to_owned())
    })?;
    let unix_epoch = date_time_ymd(1970, 1, 1);
    params.not_before = unix_epoch + now.saturating_sub(CLOCK_SKEW_ALLOWANCE);
    params.not_after = unix_epoch + now + VALIDITY;
    Ok(params)
}

/// Writes under a temporary name first: a file with its final name is complete and synced.
fn write_file(file: &Path, text: &str, mode: u32) -> Result<(), TransportError> {
    let temporary_path = file.with_extension("pem.unfinished");
    let write = || {
        // A file left by an interrupted run may have other permissions, so don't reuse it.
        if let Err(error) = fs::remove_file(&temporary_path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
        // On Windows, the file inherits the permissions of its directory.
        #[cfg(windows)]
        let _ = mode;
        let mut opened = options.write(true).create_new(true).open(&temporary_path)?;
        opened.write_all(text.as_bytes())?;
        opened.sync_all()?;
        fs::rename(&temporary_path, file)
    };
    write().map_err(|error| file_error(file, error))?;
    file.parent().map_or(Ok(()), sync_folder)
}

fn sync_folder(folder: &Path) -> Result<(), TransportError> {
    sync_directory(folder).map_err(|error| file_error(folder, error))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn an_authority_is_not_replaced() {
        let out = tempfile::tempdir().unwrap();
        make_development_certificates(out.path(), 2).unwrap();
        let before = fs::read(out.path().join("node-2/cert.pem")).unwrap();
        let again = make_development_certificates(out.path(), 2);
        assert!(matches!(again, Err(TransportError::Certificate { .. })), "{again:?}");
        assert_eq!(fs::read(out.path().join("node-2/cert.pem")).unwrap(), before);
        let made = make_development_certificates(out.path(), 3).unwrap();
        assert_eq!(made, [NodeId::new(3).unwrap()]);
        assert_eq!(fs::read(out.path().join("node-2/cert.pem")).unwrap(), before);
        let ca = |folder: &str| fs::read(out.path().join(folder).join(CA_FILE)).unwrap();
        assert_eq!(ca("node-3"), ca("node-2"), "they trust each other");
    }

    #[test]
    fn a_renewed_certificate_keeps_its_hosts() {
        use rustls::pki_types::pem::PemObject as _;
        use rustls::pki_types::{CertificateDer, ServerName};

        let out = tempfile::tempdir().unwrap();
        let folder = out.path().join("node-2");
        let is_valid_for = |host: &str| {
            let certificate = CertificateDer::from_pem_file(folder.join(CERTIFICATE_FILE)).unwrap();
            let parsed = webpki::EndEntityCert::try_from(&certificate).unwrap();
            parsed.verify_is_valid_for_subject_name(&ServerName::try_from(host).unwrap()).is_ok()
        };
        let renew = |hosts: &[String]| {
            fs::remove_dir_all(&folder).unwrap();
            make_development_certificates_for(out.path(), 2, hosts).unwrap();
        };
        let hosts = ["logs.example.com".to_owned(), "192.0.2.7".to_owned()];
        make_development_certificates_for(out.path(), 2, &hosts).unwrap();
        renew(&[]);
        assert!(is_valid_for("logs.example.com") && is_valid_for("192.0.2.7"));

        renew(&["other.example.com".to_owned()]);
        renew(&[]);
        assert!(is_valid_for("other.example.com") && !is_valid_for("logs.example.com"));
        assert_eq!(development_hosts(out.path(), NodeId::FIRST).unwrap(), hosts);
    }

    #[test]
    fn keys_are_private() {
        let out = tempfile::tempdir().unwrap();
        make_development_certificates(out.path(), 1).unwrap();
        for folder in ["ca", "node-1", "client"] {
            let key = out.path().join(folder).join(KEY_FILE);
            let mode = fs::metadata(key).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, SECRET_MODE, "{folder}");
        }
        let names = |folder: &str| fs::read_dir(out.path().join(folder)).unwrap().count();
        assert_eq!((names("ca"), names("node-1"), names("client")), (2, 3, 3), "nothing is left");
    }
}
