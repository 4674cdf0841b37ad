//! Caches the issued tokens (see `issued`) that this node has read from log 1 a moment ago, so that
//! most requests need no round trip to the leader.
//!
//! Bounds: at most [`TOKENS_MAX`] tokens, each of at most 4 KiB. Secrets that are not in the cache,
//! which anybody can send, cause at most [`NEW_LOOKUPS_MAX`] concurrent reads.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_client::client::error::ClientError;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use super::issued::IssuedToken;

/// How long a token is used before it is read again.
const FRESH_TIME: Duration = Duration::from_secs(1);
const TOKENS_MAX: usize = 4096;
const NEW_LOOKUPS_MAX: usize = 16;
/// How long the lookup of a new secret waits for a permit.
const PERMIT_WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(in crate::frontend) struct TokenCache {
    entries: Mutex<HashMap<String, Entry>>,
    new_lookups: Semaphore,
}

#[derive(Debug)]
struct Entry {
    /// `None` after this node has revoked the token.
    token: Option<Arc<IssuedToken>>,
    /// The entry includes every change that was acknowledged before this time.
    as_of: Instant,
}

impl Entry {
    fn is_fresh(&self) -> bool {
        self.as_of.elapsed() < FRESH_TIME
    }
}

impl TokenCache {
    pub(in crate::frontend) fn new() -> TokenCache {
        TokenCache { entries: Mutex::default(), new_lookups: Semaphore::new(NEW_LOOKUPS_MAX) }
    }

    /// Waits until `secret` may be looked up. One that was valid before needs no permit, so guessed
    /// secrets do not delay it.
    pub(in crate::frontend) async fn wait_for_permit(
        &self,
        id: &str,
        secret: &str,
    ) -> Result<Option<SemaphorePermit<'_>>, ClientError> {
        let known = self.entries.lock().get(id).and_then(|entry| entry.token.clone());
        if known.is_some_and(|token| token.has_secret(secret)) {
            return Ok(None);
        }
        match timeout(PERMIT_WAIT_MAX, self.new_lookups.acquire()).await {
            Ok(permit) => Ok(permit.ok()),
            Err(_) => Err(ClientError::retryable(format!(
                "the access token could not be looked up within {} s, because log 1 has no leader \
                 or too many new tokens wait: try again",
                PERMIT_WAIT_MAX.as_secs()
            ))),
        }
    }

    pub(in crate::frontend) fn get(&self, id: &str) -> Option<Arc<IssuedToken>> {
        self.entries.lock().get(id).filter(|entry| entry.is_fresh())?.token.clone()
    }

    /// Stores what is known about `id`, unless something newer is. So a slow read does not bring
    /// back a token that this node has revoked meanwhile.
    pub(in crate::frontend) fn put(
        &self,
        id: &str,
        token: Option<Arc<IssuedToken>>,
        as_of: Instant,
    ) {
        let mut entries = self.entries.lock();
        if entries.get(id).is_some_and(|entry| entry.as_of > as_of) {
            return;
        }
        if entries.len() >= TOKENS_MAX && !entries.contains_key(id) {
            entries.clear();
        }
        entries.insert(id.to_owned(), Entry { token, as_of });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::frontend::Scope;
    use crate::frontend::tokens::hash_of;

    fn token_with(secret: &str) -> Arc<IssuedToken> {
        Arc::new(IssuedToken {
            id: "a".to_owned(),
            scope: Scope::default(),
            issued_ms: 0,
            expires_ms: 0,
            auto_prefix_streams: false,
            sha256: hash_of(secret),
            issuer_sha256: String::new(),
            lineage: 1,
        })
    }

    #[tokio::test]
    async fn guesses_wait_for_each_other_and_delay_no_known_token() {
        let cache = TokenCache::new();
        cache.put("a", Some(token_with("right")), Instant::now());
        let permit = |secret| cache.wait_for_permit("a", secret).now_or_never();
        let guesses: Vec<_> = (0..NEW_LOOKUPS_MAX).map(|_| permit("wrong").unwrap()).collect();
        assert!(permit("wrong").is_none() && permit("right").is_some());
        drop(guesses);
        assert!(permit("wrong").is_some());
    }

    #[test]
    fn a_slow_read_brings_no_revoked_token_back() {
        let cache = TokenCache::new();
        let asked = Instant::now();
        cache.put("a", None, asked + Duration::from_millis(1));
        cache.put("a", Some(token_with("right")), asked);
        assert_eq!(cache.get("a"), None);
    }
}
