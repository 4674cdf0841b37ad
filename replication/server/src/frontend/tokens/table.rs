//! The stored tokens as this node has last listed them, and for how long that list counts.
//!
//! Invariants
//!  TOKENTABLE-1. A list counts for [`LIST_AGE_MAX`] from the time at which it was requested. Then
//!      nothing is known about any secret. Test: `an_old_list_neither_accepts_nor_refuses`.
//!  TOKENTABLE-2. A list never replaces one that was requested later, so a slow one brings no
//!      revoked token back. Test: `a_slow_list_brings_no_token_back`.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use super::Token;

const LIST_AGE_MAX: Duration = Duration::from_secs(5);

/// A token that is stored in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredToken {
    /// Its name, hash and permissions.
    pub token: Token,
    /// Whether the log may have lost its revocation, so that an administrator has to resume it.
    pub is_suspended: bool,
}

/// What a node knows about a secret that is not in its token file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// The token may have expired.
    Found(Arc<Token>),
    Unknown,
    /// The token is suspended, or the node has no recent list.
    Unavailable,
}

#[derive(Default)]
pub(crate) struct StoredTable {
    state: RwLock<State>,
    changes: Notify,
}

#[derive(Default)]
struct State {
    /// By the hashes of the secrets.
    entries: HashMap<String, Entry>,
    phase: Phase,
}

#[derive(PartialEq)]
struct Entry {
    token: Arc<Token>,
    is_suspended: bool,
}

#[derive(Clone, Copy, Default)]
enum Phase {
    /// The program uses only its token file.
    #[default]
    Unused,
    /// The tokens in the log may have to be suspended first, so no list counts.
    Closed,
    /// The first list that is requested from this time on counts.
    Open {
        since: Instant,
    },
    Listed {
        requested: Instant,
    },
}

impl fmt::Debug for StoredTable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("StoredTable").finish_non_exhaustive()
    }
}

impl State {
    fn is_unavailable(&self) -> bool {
        match self.phase {
            Phase::Unused => false,
            Phase::Closed | Phase::Open { .. } => true,
            Phase::Listed { requested } => requested.elapsed() > LIST_AGE_MAX,
        }
    }
}

impl StoredTable {
    /// Makes every secret unavailable, and ignores lists until [`StoredTable::open`].
    pub(crate) fn close(&self) {
        self.state.write().phase = Phase::Closed;
    }

    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.state.read().phase, Phase::Closed)
    }

    /// Whether the node has no recent list.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.state.read().is_unavailable()
    }

    pub(crate) fn open(&self) {
        self.state.write().phase = Phase::Open { since: Instant::now() };
    }

    /// Adopts a list that includes every change that was acknowledged before `requested`.
    pub(crate) fn replace(&self, tokens: Vec<StoredToken>, requested: Instant) {
        let mut entries = HashMap::new();
        for StoredToken { token, is_suspended } in tokens {
            // A token that this version cannot parse has no hash, and is invalid.
            if !token.sha256.is_empty() {
                entries
                    .insert(token.sha256.clone(), Entry { token: Arc::new(token), is_suspended });
            }
        }

        let mut state = self.state.write();
        let is_newest = match state.phase {
            Phase::Unused | Phase::Closed => false,
            Phase::Open { since: earliest } | Phase::Listed { requested: earliest } => {
                requested >= earliest
            }
        };
        if !is_newest {
            return;
        }
        state.phase = Phase::Listed { requested };
        if state.entries != entries {
            state.entries = entries;
            drop(state);
            self.changes.notify_waiters();
        }
    }

    /// Wakes those who wait for a change, if the list no longer counts.
    pub(crate) fn report_age(&self) {
        if self.is_unavailable() {
            self.changes.notify_waiters();
        }
    }

    /// Completes at the first change after this call.
    pub(crate) fn changed(&self) -> Notified<'_> {
        self.changes.notified()
    }

    /// The duration depends only on the hash, which reveals nothing of a secret (TOKENS-1).
    pub(crate) fn look_up(&self, sha256: &str) -> Lookup {
        let state = self.state.read();
        match state.entries.get(sha256) {
            _ if state.is_unavailable() => Lookup::Unavailable,
            Some(entry) if entry.is_suspended => Lookup::Unavailable,
            Some(entry) => Lookup::Found(Arc::clone(&entry.token)),
            None => Lookup::Unknown,
        }
    }

    /// A lookup for each token that `is_wanted` accepts. Without a recent list, one `Unavailable`.
    pub(crate) fn select(&self, is_wanted: impl Fn(&Token) -> bool) -> Vec<Lookup> {
        let state = self.state.read();
        if state.is_unavailable() {
            return vec![Lookup::Unavailable];
        }
        let mut lookups = Vec::new();
        for Entry { token, is_suspended } in state.entries.values() {
            if is_wanted(token) {
                let found = Lookup::Found(Arc::clone(token));
                lookups.push(if *is_suspended { Lookup::Unavailable } else { found });
            }
        }
        lookups
    }

    pub(crate) fn suspended_count(&self) -> usize {
        self.state.read().entries.values().filter(|entry| entry.is_suspended).count()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::advance;

    use super::*;

    fn list_of(sha256: &str) -> Vec<StoredToken> {
        let token = Token { sha256: sha256.to_owned(), ..Token::named("a") };
        vec![StoredToken { token, is_suspended: false }]
    }

    /// TOKENTABLE-1.
    #[tokio::test(start_paused = true)]
    async fn an_old_list_neither_accepts_nor_refuses() {
        let table = StoredTable::default();
        assert_eq!(table.look_up("1"), Lookup::Unknown);
        table.close();
        table.replace(list_of("1"), Instant::now());
        assert_eq!(table.look_up("1"), Lookup::Unavailable);

        table.open();
        let requested = Instant::now();
        advance(LIST_AGE_MAX).await;
        table.replace(list_of("1"), requested);
        assert!(matches!(table.look_up("1"), Lookup::Found(_)));
        assert_eq!(table.look_up("2"), Lookup::Unknown);

        let changed = table.changed();
        advance(Duration::from_millis(1)).await;
        table.report_age();
        assert!(changed.now_or_never().is_some());
        for sha256 in ["1", "2"] {
            assert_eq!(table.look_up(sha256), Lookup::Unavailable);
        }
    }

    /// TOKENTABLE-2.
    #[test]
    fn a_slow_list_brings_no_token_back() {
        let table = StoredTable::default();
        table.open();
        let requested = Instant::now();
        table.replace(Vec::new(), requested + Duration::from_millis(1));
        table.replace(list_of("1"), requested);
        assert_eq!(table.look_up("1"), Lookup::Unknown);
    }
}
