//! Decides for how long a certificate has access: while its CA is trusted, its name is permitted,
//! and it is valid. Connections over QUIC and those of Kafka's clients both end by these rules.
//!
//! Invariants
//!  TRUST-1. An open connection ends when its CA, its name or its validity does. Tests: those in
//!      cli/tests/certificates/ending.rs.
//!  TRUST-2. A reload verifies no signature, so that many connections cannot stall a node.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use tokio::sync::watch;
use tokio::time::timeout;
use webpki::{EndEntityCert, KeyUsage};

use super::pem::provider;
use super::permitted::{Holder, PermittedNames};
use super::subject::Subject;
use super::validity::{CertificateStatus, now_ms};

/// Timers do not follow the wall clock, so a connection reads that clock at least this often.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The CAs that one side trusts, and the names that it permits.
#[derive(Clone, Debug)]
pub(super) struct Trust {
    pub(super) roots: Arc<RootCertStore>,
    pub(super) names: Arc<PermittedNames>,
}

/// The verified path from a certificate to a trusted CA.
#[derive(Clone, Debug)]
pub(super) struct CertificatePath {
    root: TrustAnchor<'static>,
    /// When all certificates below the CA are valid.
    pub(super) period: CertificateStatus,
}

impl CertificatePath {
    /// Verifies a chain at the present time. It may have certificates that the path does not need.
    pub(super) fn verify(
        chain: &[CertificateDer<'_>],
        roots: &RootCertStore,
        usage: KeyUsage,
    ) -> Result<CertificatePath, webpki::Error> {
        let (own, issuers) = chain.split_first().ok_or(webpki::Error::BadDer)?;
        let parsed = EndEntityCert::try_from(own)?;
        let algorithms = provider().signature_verification_algorithms.all;
        let now = UnixTime::now();
        let path =
            parsed.verify_for_usage(algorithms, &roots.roots, issuers, now, usage, None, None)?;

        let period_of = |certificate: &CertificateDer<'_>| {
            CertificateStatus::of("", certificate).ok_or(webpki::Error::BadDerTime)
        };
        let mut period = period_of(own)?;
        for issuer in path.intermediate_certificates() {
            period = period.intersect(&period_of(&issuer.der())?);
        }
        Ok(CertificatePath { root: path.anchor().to_owned(), period })
    }
}

/// The access that a certificate has got when its connection began.
#[derive(Clone, Debug)]
pub struct Grant {
    pub(super) subject: Subject,
    pub(super) holder: Holder,
    pub(super) path: CertificatePath,
}

impl Trust {
    /// The access of the other side of a connection, or why it has none. TLS has verified the chain
    /// too, but perhaps with the CAs before a reload.
    pub(super) fn grant(
        &self,
        chain: &[CertificateDer<'_>],
        usage: KeyUsage,
    ) -> Result<Grant, String> {
        let subject = chain.first().map(Subject::of).unwrap_or_default();
        let path = CertificatePath::verify(chain, &self.roots, usage)
            .map_err(|error| format!("the certificate for {subject} is not trusted: {error}"))?;
        let holder = self.names.holder_of(&subject)?;
        Ok(Grant { subject, holder, path })
    }

    pub(super) fn has_ca_of(&self, grant: &Grant) -> bool {
        self.roots.roots.contains(&grant.path.root)
    }

    /// Fails with the reason if a grant has ended (TRUST-2).
    fn check(&self, grant: &Grant, now_ms: u64) -> Result<(), String> {
        let subject = &grant.subject;
        if now_ms > grant.path.period.ends_ms {
            return Err(format!("the certificate for {subject} has expired"));
        }
        if !self.has_ca_of(grant) {
            return Err(format!("the CA of the certificate for {subject} is no longer trusted"));
        }
        if self.names.holder_of(subject)?.node != grant.holder.node {
            return Err("the certificate has another role now: connect again".to_owned());
        }
        Ok(())
    }
}

impl Grant {
    /// Waits until the access ends, and returns the reason (TRUST-1).
    pub(super) async fn until_ended(&self, trust: &watch::Sender<Trust>) -> String {
        let mut changes = trust.subscribe();
        // A certificate is still valid during its last second.
        let end = Duration::from_millis(self.path.period.ends_ms) + Duration::from_secs(1);
        loop {
            let checked = changes.borrow_and_update().check(self, now_ms());
            if let Err(reason) = checked {
                return reason;
            }
            let time_left = end.saturating_sub(UNIX_EPOCH.elapsed().unwrap_or_default());
            let _ = timeout(time_left.min(CLOCK_CHECK_INTERVAL), changes.changed()).await;
        }
    }
}
