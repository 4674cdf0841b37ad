//! The validity periods of certificates, and the warnings before they expire.
//!
//! Units: milliseconds since 1970.

use std::ops::RangeInclusive;
use std::path::Path;

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode, Reader, SliceReader, Tag};
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::EndEntityCert;

use super::error::{TransportError, file_error};
use super::security::Security;

/// The name of the certificate of the listeners for HTTPS and Kafka.
pub(super) const PUBLIC: &str = "public";
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Warnings begin at most this long before a certificate expires.
const WARNING_MS: u64 = 30 * DAY_MS;
/// The same for the public certificate, which certbot and cert-manager renew with 30 days left.
const PUBLIC_WARNING_MS: u64 = 14 * DAY_MS;
/// Warnings begin only in the last sixth of a lifetime, when a renewal is overdue: certbot and
/// cert-manager renew with at least a third left. `alerts.yaml` has the same rule.
const LIFETIME_PARTS: u64 = 6;

/// A certificate and its validity period.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateStatus {
    /// `own` for `cert.pem`, `authority` for `ca.pem`, `public` for the certificate of HTTPS and
    /// Kafka if it is a separate one, or `node-N` for the certificate of a connected node.
    pub certificate: String,
    /// The start of the validity period (`notBefore`), in milliseconds since 1970.
    pub starts_ms: u64,
    /// When the certificate expires (`notAfter`), in milliseconds since 1970.
    pub ends_ms: u64,
}

impl CertificateStatus {
    /// Reads the validity period of a certificate, and labels it with `name`. `None` if the
    /// certificate is malformed.
    pub(super) fn of(
        name: impl Into<String>,
        certificate: &CertificateDer<'_>,
    ) -> Option<CertificateStatus> {
        // This checks the structure, and that the certificate has version 3.
        EndEntityCert::try_from(certificate).ok()?;
        let period = read_period(certificate).ok().filter(|period| !period.is_empty())?;
        Some(CertificateStatus {
            certificate: name.into(),
            starts_ms: *period.start(),
            ends_ms: *period.end(),
        })
    }

    /// The period in which the first certificate and its direct issuer are both valid, for a chain
    /// that is not verified against a root. Higher CAs are ignored: if one has expired, a client
    /// may still reach its root by another path.
    pub(super) fn of_chain(name: &str, chain: &[CertificateDer<'_>]) -> Option<CertificateStatus> {
        let own = CertificateStatus::of(name, chain.first()?)?;
        let issuers = issuers_in(chain).into_iter();
        let periods = issuers.filter_map(|issuer| CertificateStatus::of(name, issuer));
        Some(match periods.max_by_key(|period| (period.is_valid(), period.ends_ms)) {
            Some(issuer) => own.intersect(&issuer),
            None => own,
        })
    }

    /// The period in which both certificates are valid.
    pub(super) fn intersect(self, other: &CertificateStatus) -> CertificateStatus {
        let starts_ms = self.starts_ms.max(other.starts_ms);
        CertificateStatus { starts_ms, ends_ms: self.ends_ms.min(other.ends_ms), ..self }
    }

    pub(super) fn named(&self, name: impl Into<String>) -> CertificateStatus {
        CertificateStatus { certificate: name.into(), ..*self }
    }

    /// Whether this is the certificate in `cert.pem`. Other nodes refuse connections outside its
    /// validity period. They do not check the dates of the certificate authority.
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.certificate == "own"
    }

    /// Whether the certificate is currently valid.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        (self.starts_ms..=self.ends_ms).contains(&now_ms())
    }

    /// The days left, if the certificate is valid, is in the last sixth of its lifetime, and
    /// expires within 30 days, or 14 days for `public`. `None` otherwise.
    #[must_use]
    pub fn ends_in_days(&self) -> Option<u64> {
        let left_ms = self.ends_ms.saturating_sub(now_ms());
        let longest_ms = if self.certificate == PUBLIC { PUBLIC_WARNING_MS } else { WARNING_MS };
        let lifetime_ms = self.ends_ms.saturating_sub(self.starts_ms);
        let warning_ms = longest_ms.min(lifetime_ms / LIFETIME_PARTS);
        (self.is_valid() && left_ms <= warning_ms).then_some(left_ms / DAY_MS)
    }

    /// A warning for an operator, if the certificate is not currently valid, or
    /// [expires soon](Self::ends_in_days).
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let now_ms = now_ms();
        let problem = if now_ms < self.starts_ms {
            let wait = format_duration(self.starts_ms - now_ms);
            format!("is not valid yet: it becomes valid in {wait}. Check the clock of this machine")
        } else if now_ms > self.ends_ms {
            format!("expired {} ago: replace it", format_duration(now_ms - self.ends_ms))
        } else if self.ends_in_days().is_some() {
            format!("expires in {}: replace it", format_duration(self.ends_ms - now_ms))
        } else {
            return None;
        };
        let subject = match &self.certificate[..] {
            "own" => "the certificate in cert.pem".to_owned(),
            "authority" => "the CA certificate in ca.pem".to_owned(),
            PUBLIC => "the certificate in `public_tls_dir`".to_owned(),
            node => format!("the certificate of {}", node.replace('-', " ")),
        };
        Some(format!("{subject} {problem}"))
    }
}

/// The certificates in a folder with `ca.pem`, `cert.pem` and `key.pem`, and when they are valid.
///
/// # Errors
/// A file is missing or damaged, or the key does not belong to the certificate.
pub fn certificates_in(folder: &Path) -> Result<Vec<CertificateStatus>, TransportError> {
    Ok(Security::from_folder(folder)?.certificates())
}

/// The certificates in a chain that have the name of the first one's issuer.
pub(super) fn issuers_in<'a, 'c>(chain: &'a [CertificateDer<'c>]) -> Vec<&'a CertificateDer<'c>> {
    let Some(Ok(own)) = chain.first().map(EndEntityCert::try_from) else { return Vec::new() };
    let is_issuer = |certificate: &&CertificateDer<'_>| {
        EndEntityCert::try_from(*certificate).is_ok_and(|one| one.subject() == own.issuer())
    };
    chain.iter().filter(is_issuer).collect()
}

/// Fails if a certificate that this side presents (`own` or `public`) is not currently valid. The
/// error names `file`. The authority is skipped, because TLS ignores its dates.
pub(super) fn check_dates(
    certificates: &[CertificateStatus],
    file: &Path,
) -> Result<(), TransportError> {
    let mut presented = certificates.iter().filter(|one| one.is_own() || one.certificate == PUBLIC);
    match presented.find(|one| !one.is_valid()).and_then(CertificateStatus::warning) {
        Some(warning) => Err(file_error(file, warning)),
        None => Ok(()),
    }
}

/// Reads the field `validity` of a certificate of version 3 (RFC 5280, section 4.1), which webpki
/// does not expose. The other fields are skipped: TLS accepts some that a strict parser refuses,
/// such as long serial numbers.
fn read_period(certificate: &[u8]) -> der::Result<RangeInclusive<u64>> {
    let mut parts = SliceReader::new(AnyRef::from_der(certificate)?.value())?;
    let mut signed_fields = SliceReader::new(AnyRef::decode(&mut parts)?.value())?;
    for _skipped in ["version", "serialNumber", "signature", "issuer"] {
        AnyRef::decode(&mut signed_fields)?;
    }
    signed_fields.sequence(|validity| Ok(read_time_ms(validity)?..=read_time_ms(validity)?))
}

fn read_time_ms(reader: &mut SliceReader<'_>) -> der::Result<u64> {
    let since_1970 = match Tag::peek(reader)? {
        Tag::UtcTime => UtcTime::decode(reader)?.to_unix_duration(),
        _ => GeneralizedTime::decode(reader)?.to_unix_duration(),
    };
    Ok(to_unix_ms(UnixTime::since_unix_epoch(since_1970)))
}

fn format_duration(ms: u64) -> String {
    if ms >= 2 * DAY_MS {
        format!("{} days", ms / DAY_MS)
    } else if ms >= 2 * HOUR_MS {
        format!("{} hours", ms / HOUR_MS)
    } else {
        format!("{} minutes", ms / MINUTE_MS)
    }
}

pub(super) fn now_ms() -> u64 {
    to_unix_ms(UnixTime::now())
}

fn to_unix_ms(time: UnixTime) -> u64 {
    time.as_secs().saturating_mul(1000)
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd,
    };

    use super::*;

    #[test]
    fn dates_are_those_in_the_certificate() {
        let key = KeyPair::generate().unwrap();
        for (from, until) in [((1975, 5, 1), (2026, 1, 2)), ((2026, 1, 2), (2060, 3, 4))] {
            let mut params = CertificateParams::new(vec!["node-1.cairnlog".to_owned()]).unwrap();
            params.not_before = date_time_ymd(from.0, from.1, from.2);
            params.not_after = date_time_ymd(until.0, until.1, until.2);
            let to_unix_ms = |seconds: i64| u64::try_from(seconds).unwrap() * 1000;
            let expected = CertificateStatus {
                certificate: "own".to_owned(),
                starts_ms: to_unix_ms(params.not_before.unix_timestamp()),
                ends_ms: to_unix_ms(params.not_after.unix_timestamp()),
            };
            let own = params.self_signed(&key).unwrap();
            assert_eq!(CertificateStatus::of("own", own.der()), Some(expected.clone()));
            // An authority, too.
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap());
            assert_eq!(CertificateStatus::of("own", issuer.unwrap().der()), Some(expected));
        }
        assert_eq!(CertificateStatus::of("own", &CertificateDer::from(vec![0; 9])), None);
    }

    #[test]
    fn an_unusual_certificate_has_dates() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        // RFC 5280 allows 20 bytes.
        params.serial_number = Some(vec![0x7f; 32].into());
        params.not_before = date_time_ymd(1970, 1, 1);
        params.not_after = date_time_ymd(9999, 12, 31);
        let status = CertificateStatus::of("own", params.self_signed(&key).unwrap().der()).unwrap();
        assert_eq!(status.starts_ms, 0);
        assert_eq!(status.ends_ms, 253_402_214_400_000);
    }

    #[test]
    fn a_short_lived_certificate_warns_only_after_its_renewal_was_due() {
        let with_hours_left = |hours: u64| {
            let ends_ms = now_ms() + hours * HOUR_MS;
            let starts_ms = ends_ms - 160 * HOUR_MS;
            CertificateStatus { certificate: PUBLIC.to_owned(), starts_ms, ends_ms }.ends_in_days()
        };
        assert_eq!([159, 53, 27, 26].map(with_hours_left), [None, None, None, Some(1)]);
    }

    #[test]
    fn warnings_begin_30_days_ahead() {
        let now_ms = now_ms();
        let status = |starts_ms, ends_ms| CertificateStatus {
            certificate: "own".to_owned(),
            starts_ms,
            ends_ms,
        };
        let warning = |start_ms, end_ms| status(start_ms, end_ms).warning();
        let in_days = |days: u64| now_ms + days * DAY_MS + HOUR_MS / 2 - 1;
        assert_eq!(warning(0, in_days(31)), None);
        for (certificate, text) in [
            (status(0, in_days(29)), "the certificate in cert.pem expires in 29 days: replace it"),
            (status(0, in_days(1)), "the certificate in cert.pem expires in 24 hours: replace it"),
            (
                status(0, in_days(0)),
                "the certificate in cert.pem expires in 29 minutes: replace it",
            ),
            (
                status(0, now_ms - 3 * DAY_MS),
                "the certificate in cert.pem expired 3 days ago: replace it",
            ),
        ] {
            assert_eq!(certificate.warning().as_deref(), Some(text));
        }
        assert!(warning(in_days(2), in_days(90)).unwrap().contains("not valid yet"));
        let of = |subject| CertificateStatus { certificate: String::from(subject), ..status(0, 0) };
        assert!(of("node-2").warning().unwrap().starts_with("the certificate of node 2 expired"));
        assert!(
            of("authority").warning().unwrap().starts_with("the CA certificate in ca.pem expired")
        );
    }
}
