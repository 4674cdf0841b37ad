//! Refuses a renewed certificate for HTTPS and Kafka that lacks a host name which clients need: one
//! that the node advertises, or one at which clients have reached it with TLS.
//!
//! Bounds: at most [`USED_HOSTS_MAX`] hosts of clients are remembered, until the process ends.

use std::collections::BTreeSet;
use std::net::IpAddr;

use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use webpki::EndEntityCert;

use super::error::{TransportError, file_error};
use super::pem::KeyPair;
use super::validity::{CertificateStatus, now_ms};

/// The most hosts that are remembered. Only a certificate with a wildcard is valid for more.
const USED_HOSTS_MAX: usize = 256;
/// A certificate that expires within this time is replaced whatever hosts the new one has, because
/// it is about to lock everybody out.
const LAST_MS: u64 = 60_000;

/// The hosts at which clients have reached a node.
#[derive(Debug, Default)]
pub(super) struct UsedHosts {
    hosts: Mutex<BTreeSet<String>>,
}

impl UsedHosts {
    /// Ignores a host for which `pair` is not valid: that client does not verify the host.
    pub(super) fn insert(&self, host: &str, pair: &KeyPair) {
        let mut hosts = self.hosts.lock();
        if hosts.len() < USED_HOSTS_MAX && !hosts.contains(host) && is_valid_for(pair, host) {
            hosts.insert(host.to_owned());
        }
    }

    pub(super) fn to_vec(&self) -> Vec<String> {
        self.hosts.lock().iter().cloned().collect()
    }
}

/// The host of an advertised `host:port`. `None` for a wildcard address: a client is then sent to
/// the address at which it has connected.
pub(super) fn advertised_host(address: &str) -> Option<&str> {
    let host = address.rsplit_once(':')?.0.trim_matches(['[', ']']);
    let is_wildcard = host.parse().is_ok_and(|address: IpAddr| address.is_unspecified());
    (!is_wildcard).then_some(host)
}

pub(super) fn is_valid_for(pair: &KeyPair, host: &str) -> bool {
    let Some(Ok(certificate)) = pair.chain.first().map(EndEntityCert::try_from) else {
        return false;
    };
    ServerName::try_from(host)
        .is_ok_and(|name| certificate.verify_is_valid_for_subject_name(&name).is_ok())
}

/// Fails if `current` is valid for one of the `hosts` and `next` is not, unless `current` is about
/// to expire.
pub(super) fn check_hosts(
    current: &KeyPair,
    next: &KeyPair,
    hosts: &[String],
) -> Result<(), TransportError> {
    let period = CertificateStatus::of_chain("", &current.chain);
    if period.is_none_or(|period| period.ends_ms < now_ms() + LAST_MS) {
        return Ok(());
    }
    let is_lost = |host: &&String| is_valid_for(current, host) && !is_valid_for(next, host);
    let Some(host) = hosts.iter().find(is_lost) else { return Ok(()) };
    let reason = format!(
        "the certificate is not valid for {host}, at which HTTPS or Kafka clients reach this node: \
         add that host, or restart the node if no client needs it"
    );
    Err(file_error(&next.file, reason))
}
