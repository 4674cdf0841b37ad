//! Keeps the roster in a file next to the log, and reports its changes to the other nodes.
//!
//! Invariants
//!  ROSTER-3. A node enters itself as a standby, at most once in each process, and not if the
//!      process has been a member. So `member remove` holds while that process runs on. Test:
//!      `a_standby_is_watched_until_it_is_removed` in cli/tests/cluster/standby.rs.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_backup::has_log;
use cairnlog_client::status::report::Role;
use cairnlog_datadir::checked_file::CheckedFile;
use cairnlog_datadir::lineage::ROSTER_NAME;
use cairnlog_protocol::layout::{Decoder, Layout, Malformed, Sink, UpTo, layout};
use cairnlog_protocol::node_id::NodeId;
use tokio::time::sleep;

use super::standbys::Standbys;
use super::{NODES_MAX, Roster};
use crate::driver::node_status::NodeStatus;
use crate::node::Log;

const FILE: CheckedFile = CheckedFile { name: ROSTER_NAME, magic: *b"CLro" };
/// The wait after a change of leader, before the members are read. The event loop publishes them up
/// to 10 ms after the leader.
const MEMBERS_DELAY: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// A node that does not know yet whether it is a standby checks that at this interval.
const STANDBY_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// How many sets of nodes 0.1.4 and 0.1.5 store after the members. 0.1.3 stores one less.
const UNUSED_SETS: usize = 4;

layout! {
    /// The content of the file.
    struct Stored {
        /// Written as 0.
        unused_counter: u64,
        ever_members: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        unused_sets: UnusedSets,
        standbys: Standbys,
    }
}

/// Fields in which releases up to 0.1.5 note which nodes ran which version. This release skips
/// them, and writes empty sets, so that 0.1.5 assumes nothing about the version of a node that is
/// down.
struct UnusedSets;

impl Layout for UnusedSets {
    const BYTES_MIN: usize = 0;

    fn put(_: &UnusedSets, out: &mut impl Sink) {
        for _ in 0..UNUSED_SETS {
            <UpTo<NODES_MAX> as Layout<BTreeSet<NodeId>>>::put(&BTreeSet::new(), out);
        }
    }

    fn take(from: &mut Decoder<'_>) -> Result<UnusedSets, Malformed> {
        for _ in 0..UNUSED_SETS {
            if from.left() > 0 {
                <UpTo<NODES_MAX> as Layout<BTreeSet<NodeId>>>::take(from)?;
            }
        }
        Ok(UnusedSets)
    }
}

/// Loads the file, and starts the task that updates it. A single server needs neither.
pub(in crate::node) fn spawn(log: &Arc<Log>) {
    let config = &log.context.config;
    if !config.has_other_replicas() {
        return;
    }
    if let Some(roster) = load(&config.directory) {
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

/// Updates the roster from the status of the log. After each change of the roster, sends it to the
/// other nodes and saves it. Retries a failed save.
async fn keep_stored(log: Weak<Log>) {
    let mut stored = None;
    let mut knows_own_role = false;
    while let Some(log) = log.upgrade() {
        // Each change of the members begins an epoch, so a watch of the leaders notices it.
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
            let saved = log.run_blocking(|log| save(&log.context.config.directory, content)).await;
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

/// Enters this node in the roster if it is a standby (ROSTER-3). Returns false while the node
/// cannot tell yet whether it is one.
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

fn load(directory: &Path) -> Option<Roster> {
    let Stored { ever_members, standbys, .. } = FILE.load(directory)?;
    Some(Roster { ever_members, standbys })
}

fn save(directory: &Path, roster: Roster) -> io::Result<()> {
    // If the directory was emptied or its disk unmounted, do not create a file in it.
    if !has_log(directory) {
        return Err(io::ErrorKind::NotFound.into());
    }
    FILE.save(directory, &Stored::of(roster))
}

impl Stored {
    fn of(Roster { ever_members, standbys }: Roster) -> Stored {
        Stored { unused_counter: 0, ever_members, unused_sets: UnusedSets, standbys }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    layout! {
        struct FileOfVersion013 {
            start_counter: u64,
            ever_members: BTreeSet<NodeId> as UpTo<NODES_MAX>,
            watched: BTreeSet<NodeId> as UpTo<NODES_MAX>,
            outdated: BTreeSet<NodeId> as UpTo<NODES_MAX>,
            before_skips: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        }
    }

    layout! {
        struct FileOfVersion015 {
            front: FileOfVersion013,
            before_transactions: BTreeSet<NodeId> as UpTo<NODES_MAX>,
        }
    }

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().filter_map(NodeId::new).collect()
    }

    #[test]
    fn the_files_of_earlier_releases_are_read() {
        let folder = tempfile::tempdir().unwrap();
        let expected = Roster { ever_members: nodes(&[1, 2]), ..Roster::default() };
        let front = FileOfVersion013 {
            start_counter: 3,
            ever_members: nodes(&[1, 2]),
            watched: nodes(&[2]),
            outdated: nodes(&[3]),
            before_skips: nodes(&[3, 4]),
        };
        FILE.save(folder.path(), &front).unwrap();
        assert_eq!(load(folder.path()).as_ref(), Some(&expected));
        let file = FileOfVersion015 { front, before_transactions: nodes(&[5]) };
        FILE.save(folder.path(), &file).unwrap();
        assert_eq!(load(folder.path()), Some(expected));
    }

    #[test]
    fn the_previous_release_reads_the_members() {
        let folder = tempfile::tempdir().unwrap();
        let mut roster = Roster { ever_members: nodes(&[1, 2]), ..Roster::default() };
        roster.standbys.add(NodeId::new(3).unwrap());
        FILE.save(folder.path(), &Stored::of(roster.clone())).unwrap();
        assert_eq!(load(folder.path()), Some(roster));

        let file: FileOfVersion015 = FILE.load(folder.path()).unwrap();
        assert_eq!(file.front.ever_members, nodes(&[1, 2]));
        assert!(file.front.watched.is_empty() && file.before_transactions.is_empty());
    }
}
