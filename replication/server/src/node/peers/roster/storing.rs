//! Keeps the roster in a file next to the log, and reports its changes to the other nodes.
//!
//! Invariants
//!  ROSTER-2. After another program has opened the log, the file vouches for no version: the whole
//!      cluster may have been downgraded meanwhile. Test: `an_outdated_roster_vouches_for_nobody`
//!      in cli/tests/cluster/absent.rs.
//!  ROSTER-3. A node enters itself as a standby, at most once in each process, and not if the
//!      process has been a member. So `member remove` holds while that process runs on. Test:
//!      `a_standby_is_watched_until_it_is_removed` in cli/tests/cluster/standby.rs.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::sleep;

use super::{NODES_MAX, Roster};
use crate::backup::has_log;
use crate::checked_file::CheckedFile;
use crate::driver::node_status::NodeStatus;
use crate::layout::{UpTo, layout};
use crate::node::Log;
use crate::protocol::node_id::NodeId;
use crate::status::report::Role;

const FILE: CheckedFile = CheckedFile { name: "roster", magic: *b"CLro" };
/// The event loop publishes new members up to 10 ms after their leader.
const MEMBERS_DELAY: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// A node that does not know yet whether it is a standby checks that at this interval.
const STANDBY_CHECK_INTERVAL: Duration = Duration::from_millis(200);

layout! {
    struct Stored {
        /// How often the log had been opened when the file was written.
        start_counter: u64,
        roster: Roster,
    }
}

layout! {
    /// The file of release 0.1.3, which ignores the bytes after these fields.
    struct StoredBeforeTransactions {
        start_counter: u64,
        ever_members: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        watched: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        outdated: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        before_skips: BTreeSet<NodeId> as UpTo<NODES_MAX>,
    }
}

/// Loads the file, and starts the task that updates it. A single server needs neither.
pub(in crate::node) fn spawn(log: &Arc<Log>) {
    let config = &log.context.config;
    if !config.has_other_replicas() {
        return;
    }
    if let Some(Stored { start_counter, mut roster }) = load(&config.directory) {
        if start_counter.saturating_add(1) != log.storage.identity().start_counter {
            roster.watched.clear();
        }
        log.context.peers.change_roster(|known| known.merge(roster));
    }

    let mut ending = log.context.ending.subscribe();
    let log = Arc::downgrade(log);
    tokio::spawn(async move {
        tokio::select! {
            biased;
            _ = ending.wait_for(|ending| *ending) => {}
            () = keep_stored(log) => {}
        }
    });
}

async fn keep_stored(log: Weak<Log>) {
    let mut stored = None;
    let mut knows_own_role = false;
    while let Some(log) = log.upgrade() {
        // Each change of the members begins an epoch.
        let mut leaders = log.leaders();
        leaders.mark_unchanged();
        let status = log.protocol_status();
        log.context.peers.change_roster(|roster| {
            roster.note_members(&status.members);
            if status.role == Role::Leader {
                status.joined_members().for_each(|member| roster.forget_standby(member));
            }
        });
        knows_own_role = knows_own_role || enter_if_standby(&log, &status);

        let mut changes = log.context.peers.roster.subscribe();
        let roster = changes.borrow_and_update().clone();
        if stored.as_ref() != Some(&roster) {
            log.context.peers.broadcast_facts();
            let content = roster.clone();
            let saved = log.run_blocking(|log| save(log, content)).await;
            stored = matches!(saved, Ok(Ok(()))).then_some(roster);
        }
        drop(log);

        tokio::select! {
            _ = changes.changed() => {}
            Ok(()) = leaders.changed() => sleep(MEMBERS_DELAY).await,
            () = sleep(RETRY_PAUSE), if stored.is_none() => {}
            () = sleep(STANDBY_CHECK_INTERVAL), if !knows_own_role => {}
        }
    }
}

/// Enters this node in the roster if it is a standby (ROSTER-3). Returns whether that is decided.
fn enter_if_standby(log: &Log, status: &NodeStatus) -> bool {
    let own = log.context.config.node;
    if status.members.contains(&own) {
        return true;
    }
    // A node that hears a leader has the roster of that leader, with any earlier removal.
    let is_standby = status.is_formed && status.leader.is_some();
    if is_standby {
        log.context.peers.change_roster(|roster| roster.standbys.add(own));
    }
    is_standby
}

fn load(directory: &Path) -> Option<Stored> {
    if let Some(stored) = FILE.load(directory) {
        return Some(stored);
    }
    let StoredBeforeTransactions { start_counter, ever_members, watched, outdated, before_skips } =
        FILE.load(directory)?;
    let mut roster = Roster { ever_members, watched, outdated, before_skips, ..Roster::default() };
    roster.note_keeper_before_transactions();
    Some(Stored { start_counter, roster })
}

fn save(log: &Log, roster: Roster) -> io::Result<()> {
    let directory = &log.context.config.directory;
    // If the directory was emptied or its disk unmounted, do not create a file in it.
    if !has_log(directory) {
        return Err(io::ErrorKind::NotFound.into());
    }
    FILE.save(directory, &Stored { start_counter: log.storage.identity().start_counter, roster })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::{SKIPS_VERSION, TRANSACTIONS_VERSION};

    #[test]
    fn a_downgrade_keeps_the_roster_but_ends_the_trust_for_transactions() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path();
        let node = NodeId::FIRST;
        let mut roster = Roster::default();
        roster.note_members(&[node]);
        roster.note_empty_node(node);
        FILE.save(directory, &Stored { start_counter: 3, roster }).unwrap();
        assert!(load(directory).unwrap().roster.vouches_for(node, TRANSACTIONS_VERSION));

        let older: StoredBeforeTransactions = FILE.load(directory).unwrap();
        FILE.save(directory, &older).unwrap();
        let Stored { start_counter, roster } = load(directory).unwrap();
        assert_eq!(start_counter, 3);
        assert!(roster.is_removed(node, &[]) && roster.vouches_for(node, SKIPS_VERSION));
        assert!(!roster.vouches_for(node, TRANSACTIONS_VERSION));
    }
}
