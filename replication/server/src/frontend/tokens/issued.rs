//! Defines issued tokens: the request for one, what is stored about it, and the form of its secret.
//!
//! An issued token is a short-lived token that a client creates with a token of the token file. Its
//! scope says what it allows. A basin is the part of a stream's name before the first `/`.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cairnlog_datadir::wall_clock::now_ms;
use serde::{Deserialize, Serialize};

use super::{RandomUnavailable, hash_of, hashes_are_equal, random_text};
use crate::frontend::scope::{NameSet, Scope};

/// Tells such a secret from one of the token file, which never has a dot.
const SECRET_PREFIX: &str = "cairnlog_issued.";
const ID_BYTES_MAX: usize = 96;
/// The maximum length of a name or prefix in a scope.
const SCOPE_NAME_BYTES_MAX: usize = 512;
const LIFETIME_MAX_DAYS: u64 = 7;
const LIFETIME_MAX_MS: u64 = LIFETIME_MAX_DAYS * 24 * 3600 * 1000;

/// What a client asks for when it issues a token.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TokenRequest {
    /// The name under which the token is listed and revoked: 1 to 96 bytes, unique in the cluster.
    pub id: String,
    /// What the token allows.
    pub scope: Scope,
    /// When the token expires, in milliseconds since 1970. The default and the limit is in 7 days.
    pub expires_ms: Option<u64>,
    /// Whether the scope's prefix of streams is put before each name in the token's requests.
    pub auto_prefix_streams: bool,
}

impl TokenRequest {
    /// A request for a token that lasts 7 days.
    #[must_use]
    pub fn new(id: impl Into<String>, scope: Scope) -> TokenRequest {
        TokenRequest { id: id.into(), scope, expires_ms: None, auto_prefix_streams: false }
    }

    /// Returns the expiry of the token, or a sentence about the first mistake.
    pub(in crate::frontend) fn check(&self, now_ms: u64) -> Result<u64, String> {
        check_id(&self.id)?;
        let scope = &self.scope;
        if !scope.reads() && !scope.writes() {
            return Err("scope: the token would allow nothing: add `ops` or `op_groups`".to_owned());
        }
        for names in [&scope.basins, &scope.streams, &scope.access_tokens].into_iter().flatten() {
            let bytes = names.text().len();
            if bytes > SCOPE_NAME_BYTES_MAX {
                return Err(format!(
                    "scope: a name has {bytes} bytes, and exceeds the limit of \
                     {SCOPE_NAME_BYTES_MAX}"
                ));
            }
        }
        if scope.basins.as_ref().is_some_and(|basins| basins.text().contains('/')) {
            let reason = "a basin is the part of a name before the first /";
            return Err(format!("scope.basins: {reason}: put the rest into `streams`"));
        }
        if self.auto_prefix_streams && !matches!(scope.streams, Some(NameSet::Prefix(_))) {
            return Err("auto_prefix_streams requires a `prefix` in scope.streams".to_owned());
        }
        if !scope.has_object() {
            let advice = "set `streams`, in which the prefix \"\" matches all";
            return Err(format!("scope: the token would match no stream: {advice}"));
        }

        let latest_ms = now_ms.saturating_add(LIFETIME_MAX_MS);
        match self.expires_ms {
            None => Ok(latest_ms),
            Some(expires_ms) if expires_ms <= now_ms => {
                Err("expires_at: the time is in the past, by the clock of the server".to_owned())
            }
            Some(expires_ms) if expires_ms > latest_ms => Err(format!(
                "expires_at: the token would exceed the limit of {LIFETIME_MAX_DAYS} days: choose \
                 an earlier time, or use a token of the token file"
            )),
            Some(expires_ms) => Ok(expires_ms),
        }
    }
}

fn check_id(id: &str) -> Result<(), String> {
    if !(1..=ID_BYTES_MAX).contains(&id.len()) {
        let bytes = id.len();
        return Err(format!("id: it has {bytes} bytes, outside the range 1 to {ID_BYTES_MAX}"));
    }
    if id.contains(char::is_control) {
        return Err("id: it contains a control character".to_owned());
    }
    Ok(())
}

/// A token that a client has issued, without its secret.
///
/// A stored token with an unknown field does not parse, and is thus invalid: a later version may
/// have restricted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct IssuedToken {
    /// The name under which the token is listed and revoked.
    pub id: String,
    /// What the token allows.
    pub scope: Scope,
    /// When the token was issued, in milliseconds since 1970.
    pub issued_ms: u64,
    /// When the token expires, in milliseconds since 1970.
    pub expires_ms: u64,
    /// Whether the scope's prefix of streams is put before each name in the token's requests.
    pub auto_prefix_streams: bool,
    /// The SHA-256 hash of the secret.
    pub(in crate::frontend) sha256: String,
    /// The hash of the secret of the token that issued this one.
    pub(in crate::frontend) issuer_sha256: String,
    /// The digest of the lineage of log 1 in which the token was issued.
    pub(in crate::frontend) lineage: u32,
}

impl IssuedToken {
    /// Whether `secret` has the form of an issued token's, and not that of the token file's.
    #[must_use]
    pub fn is_secret(secret: &str) -> bool {
        secret.starts_with(SECRET_PREFIX)
    }

    /// Whether the token's scope has no operation that changes anything.
    #[must_use]
    pub fn only_reads(&self) -> bool {
        !self.scope.writes()
    }

    /// The time for which the token was issued.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        Duration::from_millis(self.expires_ms.saturating_sub(self.issued_ms))
    }

    /// The text that precedes each stream name in the token's requests.
    #[must_use]
    pub fn stream_prefix(&self) -> &str {
        match &self.scope.streams {
            Some(NameSet::Prefix(prefix)) if self.auto_prefix_streams => prefix,
            _ => "",
        }
    }

    /// The basin of the token's requests that name none, such as those of an `EventSource`. Without
    /// `auto_prefix_streams`, these use full names instead.
    #[must_use]
    pub fn default_basin(&self) -> Option<&str> {
        self.scope.only_basin().filter(|_| self.auto_prefix_streams)
    }

    pub(in crate::frontend) fn has_expired(&self) -> bool {
        self.expires_ms <= now_ms()
    }

    pub(in crate::frontend) fn has_secret(&self, secret: &str) -> bool {
        hashes_are_equal(&self.sha256, &hash_of(secret))
    }
}

/// A new secret: the id, with which a node finds the token, and 32 random bytes. It needs no
/// escaping in a header or a URL.
pub(in crate::frontend) fn generate_secret(id: &str) -> Result<String, RandomUnavailable> {
    Ok(format!("{SECRET_PREFIX}{}.{}", BASE64_URL_SAFE_NO_PAD.encode(id), random_text()?))
}

/// The id in a secret. `None` if no token can have this secret.
pub(in crate::frontend) fn id_in_secret(secret: &str) -> Option<String> {
    let (encoded_id, _) = secret.strip_prefix(SECRET_PREFIX)?.split_once('.')?;
    let id = String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(encoded_id).ok()?).ok()?;
    check_id(&id).is_ok().then_some(id)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_secret_contains_its_id() {
        let secret = generate_secret("user/1.ü").unwrap();
        assert!(IssuedToken::is_secret(&secret));
        assert_eq!(id_in_secret(&secret).as_deref(), Some("user/1.ü"));
        assert_ne!(secret, generate_secret("user/1.ü").unwrap());
        for wrong in ["cairnlog_issued.", "cairnlog_issued..a", "cairnlog_issued.AA.a", "YQ.a"] {
            assert_eq!(id_in_secret(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_longer_life_is_refused_and_not_shortened() {
        let scope = json!({"ops": ["read"], "streams": {"exact": "a"}});
        let mut request = TokenRequest::new("a", from_value(scope).unwrap());
        let latest_ms = 1000 + LIFETIME_MAX_MS;
        assert_eq!(request.check(1000), Ok(latest_ms));
        request.expires_ms = Some(latest_ms);
        assert_eq!(request.check(1000), Ok(latest_ms));
        assert!(request.check(999).unwrap_err().contains("the limit of 7 days"));
        assert!(request.check(latest_ms).unwrap_err().contains("in the past"));
    }
}
