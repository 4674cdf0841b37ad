//! Finds out who the client of a connection is: by its address, or by SASL PLAIN with a token as
//! the password.
//!
//! A refused client keeps its connection, and gets authorization errors. It would retry a closed
//! connection for ever, without telling its user why.

use cairnlog_replication::frontend::{AccessError, Caller};

use super::broker::Client;
use super::refusal::{Refusal, code_and_message};
use super::wire::ErrorCode;
use super::wire::messages::{SaslAuthenticateResponse, SaslHandshakeResponse};

const MECHANISM: &str = "PLAIN";

/// The progress of a connection's login.
pub(super) struct Login {
    caller: Caller,
    step: Step,
}

/// What the client sends next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Handshake,
    Request,
    /// After a handshake of version 0, the credentials come in a frame without a header.
    BareCredentials,
}

impl Login {
    /// Gives `client` the permissions that it has without a token.
    pub(super) fn begin(caller: Caller, client: &mut Client) -> Login {
        let granted = client.broker.config.access.authorize(caller, None);
        client.permissions = granted.map_err(|error| match error {
            AccessError::TokenMissing => {
                "the server requires a token: log in with SASL PLAIN, and the token as password"
                    .to_owned()
            }
            error => error.to_string(),
        });
        Login { caller, step: Step::Handshake }
    }

    pub(super) fn awaits_bare_credentials(&self) -> bool {
        self.step == Step::BareCredentials
    }

    pub(super) fn handshake(&mut self, version: i16, mechanism: &str) -> SaslHandshakeResponse {
        let mut error_code = ErrorCode::UNSUPPORTED_SASL_MECHANISM;
        if mechanism == MECHANISM {
            error_code = ErrorCode::NONE;
            self.step = if version == 0 { Step::BareCredentials } else { Step::Request };
        }
        SaslHandshakeResponse { error_code, mechanisms: vec![MECHANISM.to_owned()] }
    }

    pub(super) fn authenticate(
        &mut self,
        client: &mut Client,
        credentials: &[u8],
    ) -> SaslAuthenticateResponse {
        let (error_code, error_message) = code_and_message(self.check(client, credentials));
        SaslAuthenticateResponse { error_code, error_message, ..Default::default() }
    }

    /// `credentials` are the identity to act as, the user name and the password, separated by NUL.
    /// Only the password counts.
    fn check(&mut self, client: &mut Client, credentials: &[u8]) -> Result<(), Refusal> {
        if std::mem::replace(&mut self.step, Step::Handshake) == Step::Handshake {
            let text = "SaslHandshake must precede SaslAuthenticate";
            return Err(Refusal::new(ErrorCode::ILLEGAL_SASL_STATE, text));
        }
        let password = credentials.splitn(3, |byte| *byte == 0).nth(2);
        let password = password.and_then(|password| std::str::from_utf8(password).ok());
        let granted = client.broker.config.access.authorize(self.caller, password);
        client.permissions = granted.map_err(|error| error.to_string());
        match &client.permissions {
            Ok(_) => Ok(()),
            Err(reason) => Err(client.deny(ErrorCode::SASL_AUTHENTICATION_FAILED, reason.clone())),
        }
    }
}
