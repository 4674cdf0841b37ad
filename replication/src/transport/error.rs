//! Errors of the transport. They hide quinn's error types from other modules.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use quinn::{ConnectionError, ReadError, WriteError};

use crate::protocol::node_id::NodeId;
use crate::wire::frame::Fault;

/// The QUIC code `CONNECTION_REFUSED`.
const REFUSED: u64 = 2;
/// QUIC reports a TLS alert as the sum of this code and the alert's number.
const FIRST_ALERT_CODE: u64 = 0x100;
/// The TLS alerts about certificates: `bad_certificate` to `certificate_unknown`, `unknown_ca`,
/// `access_denied`, `decrypt_error` and `certificate_required`. Other alerts, such as an unknown
/// protocol, have nothing to do with certificates.
const CERTIFICATE_ALERTS: [u64; 9] = [42, 43, 44, 45, 46, 48, 49, 51, 116];

/// Why a connection failed or could not be made.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransportError {
    /// A file with a certificate or key is missing, invalid, or cannot be written. Fix the file.
    #[error("{}: {reason}", file.display())]
    Certificate {
        /// The file.
        file: PathBuf,
        /// The problem.
        reason: String,
    },
    /// A certificate could not be generated or used. Please report this as a bug.
    #[error("cannot create or use a certificate: {0}")]
    Making(String),
    /// No certificates are configured, so the connection is not authenticated, but other machines
    /// can reach this address. Configure certificates.
    #[error(
        "{0} is not a loopback address, so TLS certificates are required: configure them, or use a \
         loopback address"
    )]
    NotLoopback(SocketAddr),
    /// The socket could not be opened. Choose another address, or find the process that uses it.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// No suitable node responded at this address. Retry later, or try another address.
    #[error("cannot connect to {address}: {reason}")]
    Connect {
        /// The address.
        address: String,
        /// The reason.
        reason: String,
    },
    /// The name in this address does not exist. Correct it.
    #[error("cannot connect to {0}: the host name does not exist")]
    UnknownName(String),
    /// One side does not accept the other's certificate, or received none. Use certificates from
    /// the same CA on both sides.
    #[error("certificate not accepted: {0}")]
    Untrusted(String),
    /// Another node responded. Correct the addresses.
    #[error("expected node {wanted} at this address, but {} responded",
        found.map_or_else(|| "a process that is not a \
                              node".to_owned(), |found| format!("node {found}")))]
    NotThatNode {
        /// The requested node.
        wanted: NodeId,
        /// The node that responded. `None` if the responder did not identify itself as a node.
        found: Option<NodeId>,
    },
    /// The connection or stream has ended. Connect again.
    #[error("the connection was closed: {0}")]
    Closed(String),
    /// The other side sent a malformed frame or message. Close the connection.
    #[error("malformed message: {0}")]
    Frame(#[from] Fault),
    /// The system refused an operation.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A certificate could not be made or used.
pub(super) fn crypto_error(error: impl ToString) -> TransportError {
    TransportError::Making(error.to_string())
}

/// A file with a certificate or key cannot be used.
pub(super) fn file_error(file: &Path, reason: impl ToString) -> TransportError {
    TransportError::Certificate { file: file.to_path_buf(), reason: reason.to_string() }
}

/// No connection could be made to this address.
pub(super) fn connect_error(address: impl ToString, reason: impl ToString) -> TransportError {
    TransportError::Connect { address: address.to_string(), reason: reason.to_string() }
}

impl TransportError {
    pub(super) fn of_connection(error: ConnectionError) -> TransportError {
        let code = match &error {
            ConnectionError::ConnectionClosed(close) => u64::from(close.error_code),
            ConnectionError::TransportError(error) => u64::from(error.code),
            _ => 0,
        };
        if let Some(alert) = code.checked_sub(FIRST_ALERT_CODE)
            && CERTIFICATE_ALERTS.contains(&alert)
        {
            return TransportError::Untrusted(error.to_string());
        }
        if code == REFUSED {
            let reason =
                "the node is still opening its log, or has too many connections: try again";
            return TransportError::Closed(reason.to_owned());
        }
        TransportError::Closed(error.to_string())
    }

    pub(super) fn of_read(error: ReadError) -> TransportError {
        match error {
            ReadError::ConnectionLost(lost) => TransportError::of_connection(lost),
            other => TransportError::Closed(other.to_string()),
        }
    }

    pub(super) fn of_write(error: WriteError) -> TransportError {
        match error {
            WriteError::ConnectionLost(lost) => TransportError::of_connection(lost),
            other => TransportError::Closed(other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_certificates_are_untrusted() {
        let of = |alert| {
            let error = quinn::TransportErrorCode::crypto(alert);
            TransportError::of_connection(ConnectionError::TransportError(error.into()))
        };
        for expired_or_missing in [45, 116] {
            assert!(matches!(of(expired_or_missing), TransportError::Untrusted(_)));
        }
        // `internal_error` and `no_application_protocol`.
        for other in [80, 120] {
            assert!(matches!(of(other), TransportError::Closed(_)));
        }
    }
}
