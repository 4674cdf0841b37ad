//! The issued tokens that this node has read a moment ago, so that most requests need no round trip
//! to the leader.
//!
//! Bounds: at most [`TOKENS_MAX`] tokens, each of at most 4 KiB.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::token::IssuedToken;

/// How long a token is used before it is read again.
const FRESH_TIME: Duration = Duration::from_secs(1);
const TOKENS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(in crate::frontend) struct TokenCache(Mutex<HashMap<String, Entry>>);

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
    pub(super) fn get(&self, id: &str) -> Option<Arc<IssuedToken>> {
        self.0.lock().get(id).filter(|entry| entry.is_fresh())?.token.clone()
    }

    /// Stores what is known about `id`, unless something newer is. So a slow read does not bring
    /// back a token that this node has revoked meanwhile.
    pub(super) fn put(&self, id: &str, token: Option<Arc<IssuedToken>>, as_of: Instant) {
        let mut entries = self.0.lock();
        if entries.get(id).is_some_and(|entry| entry.as_of > as_of) {
            return;
        }
        if entries.len() >= TOKENS_MAX && !entries.contains_key(id) {
            entries.clear();
        }
        entries.insert(id.to_owned(), Entry { token, as_of });
    }
}
