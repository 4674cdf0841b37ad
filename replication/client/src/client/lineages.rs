//! Tracks which log each server stores, and which lineages of that log the server knows.
//!
//! A restore or a forced recovery continues a log in a new lineage, a branch of its history. A
//! server of the old lineage must then stop accepting appends, but it may be unable to reach the
//! nodes of the new one. So clients gossip: a client sends the lineages that it knows before it
//! first uses a server, and again whenever it learns of a new one.
//!
//! Invariants
//!  CLIENT-LINEAGES-1. A client that knows a later lineage opens no lane to a server that has not
//!      received it. Test: `a_server_is_told_of_a_later_lineage`.
//!
//! Bounds: [`LOGS_MAX`] logs. There is more than one only if a log was replaced, or if the servers
//! belong to different clusters.

use std::collections::BTreeMap;

use cairnlog_protocol::lineages::Lineages;

/// Maximum number of logs.
const LOGS_MAX: usize = 16;

/// The lineages that servers have reported to a client.
#[derive(Debug, Default)]
pub(super) struct KnownLogs {
    /// For each log id, the reports of all servers, merged.
    logs: BTreeMap<u128, Lineages>,
    /// For each server address, the lineages that the server is assumed to know.
    servers: BTreeMap<String, Lineages>,
}

impl KnownLogs {
    /// The lineages to send to a server; `None` if it knows all that the client knows.
    pub(super) fn update_for(&self, server: &str) -> Option<Lineages> {
        let Some(known_to_server) = self.servers.get(server) else {
            // A server that has not responded yet probably has the same log as the other servers.
            return Some(self.log_with_most_lineages());
        };
        let merged = self.logs.get(&known_to_server.log_id)?;
        (merged != known_to_server).then(|| merged.clone())
    }

    fn log_with_most_lineages(&self) -> Lineages {
        self.logs.values().max_by_key(|log| log.known.len()).cloned().unwrap_or_default()
    }

    /// Handles what a server has `reported` in response to `sent`. Returns whether the client has
    /// learned something that other servers should get.
    pub(super) fn handle_response(
        &mut self,
        server: &str,
        sent: &Lineages,
        reported: Lineages,
    ) -> bool {
        if self.logs.len() >= LOGS_MAX && !self.logs.contains_key(&reported.log_id) {
            self.logs.clear();
        }
        let merged = self.logs.entry(reported.log_id).or_default();
        let before = merged.clone();
        merged.log_id = reported.log_id;

        // Lineages without a common history prove nothing about each other.
        let is_related = before.known.keys().any(|lineage| reported.known.contains_key(lineage));
        if before.known.is_empty() || is_related {
            for (lineage, is_given_up) in &reported.known {
                merged.note(*lineage, *is_given_up);
            }
        }
        // A single lineage is the normal case, and not worth passing on.
        let has_learned = *merged != before && merged.known.len() > 1;

        // A server ignores lineages that have nothing in common with its log. It counts as knowing
        // them, so that they are not sent again.
        let known_to_server = if *sent == *merged { merged.clone() } else { reported };
        self.servers.insert(server.to_owned(), known_to_server);
        has_learned
    }

    /// Forgets what a server has reported. Call this when its connection ends, because the next
    /// process at that address may have another log.
    pub(super) fn forget(&mut self, server: &str) {
        self.servers.remove(server);
    }

    /// The id of the log that `server` last reported.
    pub(super) fn log_of(&self, server: &str) -> Option<u128> {
        self.servers.get(server).map(|lineages| lineages.log_id)
    }
}
