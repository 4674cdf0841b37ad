//! Keeps the roster in a file next to the log, and reports its changes to the other nodes.
//!
//! Invariants
//!  ROSTER-2. After another program has opened the log, the file vouches for no version: the whole
//!      cluster may have been downgraded meanwhile. Test: `an_outdated_roster_vouches_for_nobody`
//!      in cli/tests/cluster/absent.rs.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::sleep;

use super::Roster;
use crate::backup::has_log;
use crate::driver::checked_file::CheckedFile;
use crate::layout::layout;
use crate::node::Log;

const FILE: CheckedFile = CheckedFile { name: "roster", magic: *b"CLro" };
/// The event loop publishes new members up to 10 ms after their leader.
const MEMBERS_DELAY: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_secs(5);

layout! {
    struct Stored {
        /// How often the log had been opened when the file was written.
        start_counter: u64,
        roster: Roster,
    }
}

/// Loads the file, and starts the task that updates it. A single server needs neither.
pub(in crate::node) fn spawn(log: &Arc<Log>) {
    let config = &log.site.config;
    if !config.has_other_replicas() {
        return;
    }
    if let Some(Stored { start_counter, mut roster }) = FILE.load(&config.directory) {
        if start_counter.saturating_add(1) != log.storage.identity().start_counter {
            roster.watched.clear();
        }
        log.site.peers.change_roster(|known| known.merge(roster));
    }

    let mut ending = log.site.ending.subscribe();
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
    while let Some(log) = log.upgrade() {
        // Each change of the members begins an epoch.
        let mut leaders = log.leaders();
        leaders.mark_unchanged();
        let members = log.protocol_status().members;
        log.site.peers.change_roster(|roster| roster.note_members(&members));

        let mut changes = log.site.peers.roster.subscribe();
        let roster = changes.borrow_and_update().clone();
        if stored.as_ref() != Some(&roster) {
            log.site.peers.broadcast_facts();
            let content = roster.clone();
            let saved = log.run_blocking(|log| save(log, content)).await;
            stored = matches!(saved, Ok(Ok(()))).then_some(roster);
        }
        drop(log);

        tokio::select! {
            _ = changes.changed() => {}
            Ok(()) = leaders.changed() => sleep(MEMBERS_DELAY).await,
            () = sleep(RETRY_PAUSE), if stored.is_none() => {}
        }
    }
}

fn save(log: &Log, roster: Roster) -> io::Result<()> {
    let directory = &log.site.config.directory;
    // If the directory was emptied or its disk unmounted, do not create a file in it.
    if !has_log(directory) {
        return Err(io::ErrorKind::NotFound.into());
    }
    FILE.save(directory, &Stored { start_counter: log.storage.identity().start_counter, roster })
}
