//! The names in a certificate, and their spelling in `names.toml` and in a token file.
//!
//! Invariants
//!  SUBJECT-1. A name matches only a name of the same type, and a wildcard matches nothing. Test:
//!      `names_match_exactly`.

use std::fmt;
use std::str::FromStr;

use der::Tag;
use der::asn1::{AnyRef, ObjectIdentifier};
use rustls::pki_types::{CertificateDer, DnsName};
use webpki::EndEntityCert;
use x509_cert::ext::pkix::name::DirectoryString;
use x509_cert::name::Name as DistinguishedName;

const COMMON_NAME_PREFIX: &str = "cn:";
const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
/// An error message shows at most this many names of a certificate.
const SHOWN_NAMES_MAX: usize = 4;
const SHOWN_CHARACTERS_MAX: usize = 128;

/// One name of the holder of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CertificateName {
    /// A subject alternative name, in lower case.
    Dns(String),
    /// A subject alternative name.
    Uri(String),
    /// The CommonName of the subject.
    Common(String),
}

impl CertificateName {
    /// Whether this is a name such as `*.example.com`. Every web server of a company may have it,
    /// so it identifies nobody.
    pub fn is_wildcard(&self) -> bool {
        match self {
            CertificateName::Dns(name) | CertificateName::Common(name) => name.starts_with('*'),
            CertificateName::Uri(name) => name.ends_with('*'),
        }
    }
}

impl FromStr for CertificateName {
    type Err = String;

    fn from_str(text: &str) -> Result<CertificateName, String> {
        let invalid = || {
            format!(
                "{text:?} is not a name of a certificate: use a DNS name such as ops.example.com, \
                 a URI such as spiffe://example.com/ops, or cn:NAME for a CommonName"
            )
        };
        if let Some((scheme, rest)) = text.split_once(':') {
            // openssl prints names as `DNS:name`. Refuse a copy of that, which would otherwise pass
            // for a URI.
            let is_label = ["dns", "uri", "ip"].contains(&scheme.to_ascii_lowercase().as_str());
            if scheme.is_empty() || rest.is_empty() || is_label {
                return Err(invalid());
            }
            if scheme.eq_ignore_ascii_case("cn") {
                return Ok(CertificateName::Common(rest.to_owned()));
            }
            if !text.chars().all(|character| character.is_ascii_graphic()) {
                return Err(invalid());
            }
            return Ok(CertificateName::Uri(text.to_owned()));
        }
        let host = text.strip_suffix('.').unwrap_or(text);
        DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)).map_err(|_| invalid())?;
        Ok(CertificateName::Dns(host.to_ascii_lowercase()))
    }
}

impl fmt::Display for CertificateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CertificateName::Dns(name) | CertificateName::Uri(name) => f.write_str(name),
            CertificateName::Common(name) => write!(f, "{COMMON_NAME_PREFIX}{name}"),
        }
    }
}

/// All names in a certificate: the DNS names, then the URIs, then the CommonName.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    names: Vec<CertificateName>,
}

impl Subject {
    /// Reads the names in a certificate. A malformed certificate has none.
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Subject {
        let Ok(parsed) = EndEntityCert::try_from(certificate) else { return Subject::default() };
        let mut names = Vec::new();
        for name in parsed.valid_dns_names() {
            names.push(CertificateName::Dns(name.to_ascii_lowercase()));
        }
        for name in parsed.valid_uri_names() {
            names.push(CertificateName::Uri(name.to_owned()));
        }
        names.extend(common_name(parsed.subject()).map(CertificateName::Common));
        Subject { names }
    }

    /// The names that can match (SUBJECT-1).
    pub fn names(&self) -> impl Iterator<Item = &CertificateName> {
        self.names.iter().filter(|name| !name.is_wildcard())
    }

    /// The first name, or an empty string. Events identify the certificate by it if none of its
    /// names is configured.
    pub(super) fn first_name(&self) -> String {
        self.names.first().map(CertificateName::to_string).unwrap_or_default()
    }
}

impl fmt::Display for Subject {
    /// The first names, quoted, because they come from another machine.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.names.is_empty() {
            return f.write_str("no name");
        }
        let mut shown = Vec::new();
        for name in self.names.iter().take(SHOWN_NAMES_MAX) {
            let start: String = name.to_string().chars().take(SHOWN_CHARACTERS_MAX).collect();
            shown.push(format!("{start:?}"));
        }
        if self.names.len() > SHOWN_NAMES_MAX {
            shown.push("...".to_owned());
        }
        f.write_str(&shown.join(", "))
    }
}

/// The CommonName in the content of a subject. Of several, the last is the most specific.
pub(super) fn common_name(subject: &[u8]) -> Option<String> {
    let name: DistinguishedName = AnyRef::new(Tag::Sequence, subject).ok()?.decode_as().ok()?;
    let attribute = name.iter().filter(|attribute| attribute.oid == COMMON_NAME).last()?;
    DirectoryString::try_from(&attribute.value).ok().map(String::from)
}

#[cfg(test)]
pub(super) mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    use super::*;

    /// The subject of a certificate with these alternative names. A name with `:` is a URI.
    pub(in crate::transport) fn subject(common_name: &str, names: &[&str]) -> Subject {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, common_name);
        for &name in names {
            let text = name.try_into().unwrap();
            let name = if name.contains(':') { SanType::URI(text) } else { SanType::DnsName(text) };
            params.subject_alt_names.push(name);
        }
        Subject::of(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der())
    }

    fn matches(subject: &Subject, name: &str) -> bool {
        let wanted: CertificateName = name.parse().unwrap();
        subject.names().any(|name| *name == wanted)
    }

    /// SUBJECT-1.
    #[test]
    fn names_match_exactly() {
        let names = ["Ops.Example.com", "*.example.com", "spiffe://example.com/a", "cn:root"];
        let ops = subject("Jo Smith", &names);
        for name in ["ops.example.COM", "ops.example.com.", "spiffe://example.com/a", "cn:Jo Smith"]
        {
            assert!(matches(&ops, name), "{name}");
        }
        for name in [
            "*.example.com",
            "www.example.com",
            "example.com",
            "spiffe://example.com/A",
            "spiffe://example.com/",
            "cn:jo smith",
            "cn:ops.example.com",
            "cn:root",
        ] {
            assert!(!matches(&ops, name), "{name}");
        }
        assert!(!matches(&subject("ops.example.com", &[]), "ops.example.com"));
        assert!(!matches(&subject("*.example.com", &[]), "cn:*.example.com"));
    }

    #[test]
    fn other_spellings_are_refused_with_the_right_ones() {
        for text in ["", "cn:", "CN=ops", "DNS:ops.example.com", "a b", "10.0.0.1", "::1", "a,b"] {
            let error = text.parse::<CertificateName>().unwrap_err();
            assert!(error.contains("or cn:NAME"), "{text}: {error}");
        }
    }

    #[test]
    fn a_message_has_few_names_in_one_line() {
        let shown = subject("a\nb", &["one.example.com"]).to_string();
        assert_eq!(shown, r#""one.example.com", "cn:a\nb""#);
        assert_eq!(subject("e", &["a", "b", "c", "d"]).to_string(), r#""a", "b", "c", "d", ..."#);
    }
}
