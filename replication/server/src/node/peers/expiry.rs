//! Tells the other nodes whether the log's age limit is paused, and learns that from them.
//!
//! Nodes exchange their facts before any record. So a new node knows of the pause before it has the
//! restored records, and a node that was down learns that an operator has resumed expiry.

use cairnlog_datadir::expiry_pause::Expiry;

use super::Peers;
use super::facts::{Facts, value_of};

/// The keys of the fact. The value is the ID of the lineage, hexadecimal.
const PAUSED: &str = "expiry_paused";
const RESUMED: &str = "expiry_resumed";

/// The newest state that this node has stored or heard.
#[derive(Debug, Default)]
pub(super) struct KnownExpiry {
    /// The lineage of this node's log. `None` before the log is open.
    lineage_id: Option<u128>,
    expiry: Option<Expiry>,
}

impl KnownExpiry {
    pub(super) fn fact(&self) -> Option<(String, String)> {
        Some((key_of(self.expiry?).to_owned(), format!("{:x}", self.lineage_id?)))
    }

    /// Merges the fact of a peer, unless that has another lineage.
    pub(super) fn remember(&mut self, facts: &Facts) {
        let Some(lineage_id) = self.lineage_id else { return };
        let own_lineage = format!("{lineage_id:x}");
        for expiry in [Expiry::Paused, Expiry::Resumed] {
            if value_of(facts, key_of(expiry)) == Some(&own_lineage) {
                self.expiry = self.expiry.max(Some(expiry));
            }
        }
    }
}

fn key_of(expiry: Expiry) -> &'static str {
    match expiry {
        Expiry::Paused => PAUSED,
        Expiry::Resumed => RESUMED,
    }
}

impl Peers {
    /// Sets the state of a log that was just opened. Call it before [`Peers::set_handler`].
    pub(in crate::node) fn set_stored_expiry(&self, lineage_id: u128, expiry: Option<Expiry>) {
        self.state.lock().expiry = KnownExpiry { lineage_id: Some(lineage_id), expiry };
    }

    /// `None` if no node has reported that expiry was ever paused in this lineage.
    pub(in crate::node) fn expiry(&self) -> Option<Expiry> {
        self.state.lock().expiry.expiry
    }

    /// Raises the state to `expiry`, and reports it to all nodes.
    pub(in crate::node) fn announce_expiry(&self, expiry: Expiry) {
        let mut state = self.state.lock();
        state.expiry.expiry = state.expiry.expiry.max(Some(expiry));
        drop(state);
        self.broadcast_facts();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(lineage_id: u128, expiry: Expiry) -> Facts {
        let known = KnownExpiry { lineage_id: Some(lineage_id), expiry: Some(expiry) };
        known.fact().into_iter().collect()
    }

    #[test]
    fn the_state_rises_only_within_one_lineage() {
        let mut known = KnownExpiry { lineage_id: Some(7), expiry: None };
        known.remember(&facts(7, Expiry::Paused));
        known.remember(&facts(6, Expiry::Resumed));
        known.remember(&Facts::new());
        assert_eq!(known.expiry, Some(Expiry::Paused));
        known.remember(&facts(7, Expiry::Resumed));
        known.remember(&facts(7, Expiry::Paused));
        assert_eq!(known.expiry, Some(Expiry::Resumed));
    }
}
