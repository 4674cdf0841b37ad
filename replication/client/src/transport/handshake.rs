//! Why a TLS handshake with a client has failed, in the same terms for QUIC and for TCP.

use std::net::SocketAddr;
use std::sync::Arc;
use std::{fmt, io};

use quinn::ConnectionError;
use rustls::AlertDescription;

use super::error::alert_of;

const UNSUPPORTED_VERSION: &str = "the client's certificate does not have X.509 version 3: issue \
                                   it with an extension, such as extendedKeyUsage=clientAuth";
const UNSUPPORTED_ALGORITHM: &str = "the client's certificate or its CA uses an unsupported \
                                     algorithm, such as P-521, an RSA-PSS key, SHA-1, or ECDSA \
                                     with SHA-512";

/// The category of a failed handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum HandshakeFault {
    /// The client does not accept the server's certificate.
    ServerNotTrusted,
    /// The server has no certificate.
    NoServerCertificate,
    /// The client has sent no certificate, or lacks the secret of a server that demands it.
    NoCertificate,
    /// No CA of the server has signed the client's certificate.
    UnknownCa,
    /// The client's certificate has expired, or is not valid yet.
    Expired,
    /// The client's certificate has another fault, such as the wrong key usage.
    BadCertificate,
    /// `names.toml` does not permit the client's certificate.
    NameNotPermitted,
    /// The two sides have no version, cipher or protocol in common, or a message is malformed.
    Protocol,
    /// The client has left or stalled in the middle of the handshake.
    Aborted,
}

impl HandshakeFault {
    /// Every category.
    pub const ALL: [HandshakeFault; 9] = [
        Self::ServerNotTrusted,
        Self::NoServerCertificate,
        Self::NoCertificate,
        Self::UnknownCa,
        Self::Expired,
        Self::BadCertificate,
        Self::NameNotPermitted,
        Self::Protocol,
        Self::Aborted,
    ];

    /// The name in metrics and events.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::ServerNotTrusted => "server_not_trusted",
            Self::NoServerCertificate => "no_server_certificate",
            Self::NoCertificate => "no_certificate",
            Self::UnknownCa => "unknown_ca",
            Self::Expired => "expired",
            Self::BadCertificate => "bad_certificate",
            Self::NameNotPermitted => "name_not_permitted",
            Self::Protocol => "protocol",
            Self::Aborted => "aborted",
        }
    }

    /// For an alert that the server sends. `None` if it is not about a certificate.
    fn of_own_alert(alert: AlertDescription) -> Option<HandshakeFault> {
        match alert {
            AlertDescription::CertificateRequired => Some(Self::NoCertificate),
            // A wrong signature is that of another CA with the same name.
            AlertDescription::UnknownCA | AlertDescription::DecryptError => Some(Self::UnknownCa),
            AlertDescription::CertificateExpired => Some(Self::Expired),
            AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateUnknown
            | AlertDescription::AccessDenied => Some(Self::BadCertificate),
            _ => None,
        }
    }

    fn of_received_alert(alert: AlertDescription) -> HandshakeFault {
        match alert {
            AlertDescription::CloseNotify | AlertDescription::UserCanceled => Self::Aborted,
            _ if Self::of_own_alert(alert).is_some() => Self::ServerNotTrusted,
            _ => Self::Protocol,
        }
    }
}

/// Gets the failed handshakes of an endpoint, each with the address of the caller.
#[derive(Clone)]
pub struct FailureHandler(pub Arc<dyn Fn(SocketAddr, HandshakeFailure) + Send + Sync>);

impl fmt::Debug for FailureHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FailureHandler").finish_non_exhaustive()
    }
}

/// A failed handshake.
#[derive(Clone, Debug)]
pub struct HandshakeFailure {
    /// The kind of the failure.
    pub fault: HandshakeFault,
    /// The message.
    pub detail: String,
}

impl HandshakeFailure {
    /// Classifies a failed QUIC handshake. `None` if there was no TLS alert: that is no failure,
    /// because a client that tries several nodes at once abandons all but one.
    pub(super) fn of_quic(error: &ConnectionError) -> Option<HandshakeFailure> {
        let alert = alert_of(error)?;
        let fault = match error {
            ConnectionError::ConnectionClosed(_) => HandshakeFault::of_received_alert(alert),
            _ => HandshakeFault::of_own_alert(alert).unwrap_or(HandshakeFault::Protocol),
        };
        Some(HandshakeFailure::explained(fault, error.to_string()))
    }

    /// For the error of a handshake over TCP, which may contain one of rustls.
    #[must_use]
    pub fn of_tcp(error: &io::Error) -> HandshakeFailure {
        let of_tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        let fault = match of_tls {
            None => HandshakeFault::Aborted,
            Some(rustls::Error::AlertReceived(alert)) => HandshakeFault::of_received_alert(*alert),
            Some(rustls::Error::InvalidCertificate(fault)) => {
                HandshakeFault::of_own_alert(fault.clone().into())
                    .unwrap_or(HandshakeFault::BadCertificate)
            }
            Some(_) => HandshakeFault::Protocol,
        };
        HandshakeFailure::explained(fault, error.to_string())
    }

    /// Builds a failure, with advice in place of rustls's text if the client's certificate has an
    /// unsupported version or algorithm. It matches on the text, because quinn keeps nothing else.
    fn explained(fault: HandshakeFault, detail: String) -> HandshakeFailure {
        let is_about_client = !matches!(fault, HandshakeFault::ServerNotTrusted);
        let explanation = if is_about_client && detail.contains("UnsupportedCertVersion") {
            UNSUPPORTED_VERSION
        } else if is_about_client && detail.contains("UnsupportedSignatureAlgorithm") {
            UNSUPPORTED_ALGORITHM
        } else {
            return HandshakeFailure { fault, detail };
        };
        HandshakeFailure { fault: HandshakeFault::BadCertificate, detail: explanation.to_owned() }
    }

    /// For a client that uses TLS with a server that has no certificate.
    #[must_use]
    pub fn without_server_certificate() -> HandshakeFailure {
        let detail = "the client uses TLS, but neither --tls-dir nor --public-tls-dir is set";
        HandshakeFailure { fault: HandshakeFault::NoServerCertificate, detail: detail.to_owned() }
    }
}
