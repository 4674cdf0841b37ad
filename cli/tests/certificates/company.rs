//! A root CA with an intermediate one, the certificates that it issues, and clients that use them.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::ExtendedKeyUsagePurpose::{self as Usage, ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, crypto};

use crate::common::Scratch;
use crate::common::replicas::{Cluster, Loopback, NODES};

const YEAR: Duration = Duration::from_secs(365 * 86_400);
/// The `names.toml` of [`Company::equip`].
pub(crate) const NAMES: &str = "admins = ['ops.example.com', 'cn:backup']
[nodes]
1 = 'log-1.example.com'
2 = 'log-2.example.com'
3 = 'log-3.example.com'
";

pub(crate) struct Company {
    root: CertifiedIssuer<'static, KeyPair>,
    intermediate: CertifiedIssuer<'static, KeyPair>,
    intermediate_params: CertificateParams,
    scratch: Scratch,
}

impl Company {
    pub(crate) fn new(name: &str) -> Company {
        let params = |level: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, format!("{name} {level}"));
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        };
        let key = || KeyPair::generate().unwrap();
        let root = CertifiedIssuer::self_signed(params("root"), key()).unwrap();
        let intermediate = CertifiedIssuer::signed_by(params("issuing"), key(), &root).unwrap();
        let intermediate_params = params("issuing");
        let company = Company { root, intermediate, intermediate_params, scratch: Scratch::new() };
        fs::write(company.ca_file(), company.root.pem()).unwrap();
        company
    }

    pub(crate) fn ca_file(&self) -> PathBuf {
        self.scratch.path().join("root.pem")
    }

    /// The intermediate CA with another end, as PEM.
    pub(crate) fn intermediate_until(&self, end: SystemTime) -> String {
        let mut params = self.intermediate_params.clone();
        params.not_after = end.into();
        params.signed_by(self.intermediate.key(), &self.root).unwrap().pem()
    }

    /// Writes a `tls_dir` for a year, and returns it. `holder` is its name, and the CommonName.
    pub(crate) fn issue(&self, holder: &str, names: &[&str]) -> PathBuf {
        self.issue_until(holder, names, &[ServerAuth, ClientAuth], SystemTime::now() + YEAR)
    }

    /// Like [`Company::issue`], for `localhost` and one usage.
    pub(crate) fn issue_for_localhost(&self, holder: &str, usage: Usage) -> PathBuf {
        self.issue_until(holder, &["localhost"], &[usage], SystemTime::now() + YEAR)
    }

    pub(crate) fn issue_until(
        &self,
        holder: &str,
        names: &[&str],
        usages: &[Usage],
        end: SystemTime,
    ) -> PathBuf {
        let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, holder);
        params.extended_key_usages = usages.to_vec();
        params.not_after = end.into();
        let key = KeyPair::generate().unwrap();
        let chain = params.signed_by(&key, &self.intermediate).unwrap().pem();

        let folder = self.scratch.path().join(holder);
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("ca.pem"), self.root.pem()).unwrap();
        fs::write(folder.join("cert.pem"), chain + &self.intermediate.pem()).unwrap();
        fs::write(folder.join("key.pem"), key.serialize_pem()).unwrap();
        folder
    }

    /// Replaces the certificates of a cluster that has not started, and adds [`NAMES`]. The nodes
    /// keep the names that older versions need.
    pub(crate) fn equip(&self, cluster: &Cluster<Loopback>) {
        let mut folders = vec![("client".to_owned(), self.issue("ops", &["ops.example.com"]))];
        for node in 1..=NODES {
            let holder = format!("node-{node}");
            let names = [format!("{holder}.cairnlog"), format!("log-{node}.example.com")];
            let folder = self.issue(&holder, &[&names[0], &names[1], "localhost"]);
            folders.push((holder, folder));
        }
        for (name, folder) in folders {
            fs::write(folder.join("names.toml"), NAMES).unwrap();
            copy_files(&folder, &cluster.certificates(&name));
        }
    }

    /// A TLS client for `localhost` that trusts only the root. It presents the certificate in
    /// `folder`, if there is one.
    pub(crate) fn client(&self, folder: Option<&Path>) -> ClientConnection {
        let mut roots = RootCertStore::empty();
        roots.add(self.root.der().clone()).unwrap();
        let provider = Arc::new(crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider);
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let builder = builder.with_root_certificates(roots);
        let config = match folder {
            Some(folder) => {
                let key = PrivateKeyDer::from_pem_file(folder.join("key.pem")).unwrap();
                builder.with_client_auth_cert(chain_in(folder), key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap()
    }

    /// The chain that a TCP listener presents, if it is valid for a client of this company.
    pub(crate) fn chain_at(&self, address: &str) -> Result<Vec<CertificateDer<'static>>, String> {
        let mut client = self.client(None);
        let mut socket = TcpStream::connect(address).unwrap();
        while client.is_handshaking() {
            client.complete_io(&mut socket).map_err(|error| error.to_string())?;
        }
        Ok(client.peer_certificates().unwrap().to_vec())
    }
}

/// The `names.toml` of a server with the certificate `node-1.cairnlog`.
pub(crate) fn single_node_names(admins: &str) -> String {
    format!("admins = [{admins}]\n[nodes]\n1 = 'node-1.cairnlog'\n")
}

pub(crate) fn chain_in(folder: &Path) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_file_iter(folder.join("cert.pem")).unwrap().map(Result::unwrap).collect()
}

pub(crate) fn copy_files(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}
