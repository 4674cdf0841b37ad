//! What a client knows of the log of each server, and of its lineages.
//!
//! The client passes on what it learns: before it uses a server, and when another server tells
//! something new. So a server stops if its log was continued in another lineage, also when it
//! cannot reach the nodes of that one.
//!
//! Invariants
//!  L2. A client that knows a later lineage opens no lane to a server that was not told of it.
//!                                                     test `a_server_is_told_of_a_later_lineage`
//!                                                     in `client_tests`
//!
//! Bounds: [`LOGS_MAX`] logs. There is more than one only if a log was replaced, or if the servers
//! belong to several.

use std::collections::BTreeMap;

use crate::protocol::lineages::Lineages;

/// Maximum number of logs.
const LOGS_MAX: usize = 16;

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct KnownLogs {
    logs: BTreeMap<u128, Lineages>,
    /// For each server, what it knows.
    servers: BTreeMap<String, Lineages>,
}

impl KnownLogs {
    /// What to tell a server; `None` if it knows everything.
    pub(super) fn news_for(&self, server: &str) -> Option<Lineages> {
        let Some(theirs) = self.servers.get(server) else { return Some(self.newest()) };
        self.logs.get(&theirs.log_id).filter(|known| *known != theirs).cloned()
    }

    /// Without an answer yet, a server probably has the same log as another one.
    fn newest(&self) -> Lineages {
        self.logs.values().max_by_key(|log| log.known.len()).cloned().unwrap_or_default()
    }

    /// A server has answered to `told`. Returns whether other servers should be told.
    pub(super) fn handle_answer(
        &mut self,
        server: &str,
        told: &Lineages,
        theirs: Lineages,
    ) -> bool {
        if self.logs.len() >= LOGS_MAX && !self.logs.contains_key(&theirs.log_id) {
            self.logs.clear();
        }
        let known = self.logs.entry(theirs.log_id).or_default();
        let before = known.clone();
        known.log_id = theirs.log_id;
        // Lineages without a common history prove nothing about each other.
        let is_related = |lineage: &u128| theirs.known.contains_key(lineage);
        if before.known.is_empty() || before.known.keys().any(is_related) {
            theirs.known.iter().for_each(|(lineage, given_up)| known.note(*lineage, *given_up));
        }
        let is_news = *known != before && known.known.len() > 1;
        // A server ignores what has nothing in common with its log, and is not told again.
        let knows = if *told == *known { known.clone() } else { theirs };
        self.servers.insert(server.to_owned(), knows);
        is_news
    }

    /// A connection has ended. The next process at that address may have another log.
    pub(super) fn forget(&mut self, server: &str) {
        self.servers.remove(server);
    }

    /// The id of the log that a server has.
    pub(super) fn log_of(&self, server: &str) -> Option<u128> {
        self.servers.get(server).map(|theirs| theirs.log_id)
    }
}
