//! Keeps a clone of a server from taking over its backup.
//!
//! A clone is a server that runs on a copy of another one's disk. It has the same log as its
//! original, so whichever of them copied a new record first would own the backup. A server
//! therefore puts a [`Lease`] into each manifest that it saves. It continues a backup at once if
//! the lease is its own, that of a node of its cluster, or given up. Any other lease is foreign:
//! its writer has crashed or still runs, and only time tells which.
//!
//! Invariants, with their tests below
//!  LEASE-1. A server changes nothing in a backup until a foreign lease has expired.
//!  LEASE-2. A server that has seen a foreign lease change stays out until it restarts. Otherwise a
//!           clone would take over at the next restart of its original.
//!  LEASE-3. That holds only if all nodes were connected. Otherwise the writer may be a deposed
//!           leader that this process has never met, and its lease can expire.

use std::time::{Duration, Instant};

use cairnlog_datadir::wall_clock::now_ms;

use super::Copier;
use super::head::{HEARTBEAT_INTERVAL, PAUSE_EXTENSION_MAX};
use crate::BackupError;
use crate::manifest::Lease;
use crate::source::Source;

/// The time that a lease includes for the requests of one copy, besides the pause between saves.
const COPY_TIME: Duration = Duration::from_secs(10);
/// A lease includes at most this much of the interval between copies, because a recovery must watch
/// it in full. A server with a longer interval renews its lease between the copies.
const LEASED_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// The time from a copy or a renewal to the next renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);
/// A lease that has expired this long ago by the wall clock needs no watching.
const CLOCK_SKEW_MS_MAX: u64 = 300_000;
/// A deposed leader usually changes its lease at most this often: with the copy that it has begun,
/// and when it stops.
const LATE_CHANGES_MAX: u32 = 2;

/// What a server knows of the other nodes of its cluster. A writer id names a server in a lease.
#[derive(Debug)]
pub struct PeerWriters {
    /// The writer ids of the nodes that have connected to this process.
    pub ids: Vec<String>,
    /// Whether all nodes are connected, so that no node has another id.
    pub is_complete: bool,
}

/// A server that holds the lease of a backup, or wants it.
#[derive(Debug)]
pub(super) struct Leaseholder {
    writer: String,
    peers: PeerWriters,
    duration: Duration,
    is_stopping: bool,
    /// The foreign lease in the manifest.
    watched: Option<Watched>,
}

/// A foreign lease whose expiry this server waits for.
#[derive(Debug)]
struct Watched {
    lease: Lease,
    since: Instant,
    /// How often one foreign lease has replaced another, so that its writer ran beside this server.
    changes: u32,
    /// Whether that writer cannot be a node of this cluster (LEASE-2).
    is_clone: bool,
}

impl Leaseholder {
    fn new(writer: String, interval: Duration) -> Leaseholder {
        let margin = HEARTBEAT_INTERVAL + PAUSE_EXTENSION_MAX + COPY_TIME;
        let duration = interval.min(LEASED_INTERVAL_MAX).saturating_add(margin);
        let peers = PeerWriters { ids: Vec::new(), is_complete: true };
        Leaseholder { writer, peers, duration, is_stopping: false, watched: None }
    }

    fn is_foreign(&self, lease: &Lease) -> bool {
        lease.writer != self.writer && !self.peers.ids.contains(&lease.writer)
    }

    /// Whether this server may replace a manifest that has the lease `stored`.
    fn may_write(&mut self, stored: Option<&Lease>, now: Instant, now_ms: u64) -> bool {
        let previous = self.watched.take().filter(|watched| self.is_foreign(&watched.lease));
        let watched = match (stored, previous) {
            (Some(lease), _) if !self.is_foreign(lease) => return true,
            (Some(lease), Some(previous)) if previous.lease == *lease => previous,
            (Some(lease), Some(previous)) => Watched {
                lease: lease.clone(),
                since: now,
                changes: previous.changes.saturating_add(1),
                is_clone: previous.is_clone || self.peers.is_complete,
            },
            (Some(lease), None) => {
                Watched { lease: lease.clone(), since: now, changes: 0, is_clone: false }
            }
            // The prune of an older version drops the lease, whether or not its writer runs.
            (None, Some(previous)) => previous,
            (None, None) => return true,
        };

        let Lease { renewed_ms, duration_ms, .. } = watched.lease;
        let has_run_out = now.duration_since(watched.since) >= Duration::from_millis(duration_ms);
        let expiry_ms = renewed_ms.saturating_add(duration_ms);
        let is_long_expired = now_ms.saturating_sub(expiry_ms) > CLOCK_SKEW_MS_MAX;
        let may_write = !watched.is_clone && (has_run_out || is_long_expired);
        self.watched = Some(watched);
        may_write
    }

    fn awaits_expiry(&self) -> bool {
        let watched = self.watched.as_ref();
        watched.is_some_and(|watched| !watched.is_clone && watched.changes <= LATE_CHANGES_MAX)
    }

    /// Forgets the watched lease when this node no longer leads, unless it is a clone's. Other
    /// leaders replace the lease meanwhile, so a later change would not prove that its writer runs.
    pub(super) fn stop_waiting(&mut self) {
        self.watched.take_if(|watched| !watched.is_clone);
    }

    /// Updates the lease of a manifest that is about to be saved.
    pub(super) fn renew(&self, lease: &mut Option<Lease>, now_ms: u64) {
        if self.is_stopping && self.is_of_peer(lease.as_ref()) {
            // The next leader has taken over.
            return;
        }
        let duration_ms = self.duration_ms();
        *lease = Some(Lease { writer: self.writer.clone(), renewed_ms: now_ms, duration_ms });
    }

    /// Whether another node of this cluster holds the lease.
    fn is_of_peer(&self, lease: Option<&Lease>) -> bool {
        lease.is_some_and(|lease| self.peers.ids.contains(&lease.writer))
    }

    fn duration_ms(&self) -> u64 {
        if self.is_stopping {
            return 0;
        }
        u64::try_from(self.duration.as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether a renewal would change more than the time.
    fn is_outdated(&self, stored: Option<&Lease>) -> bool {
        let is_current = stored.is_some_and(|lease| {
            lease.writer == self.writer && lease.duration_ms == self.duration_ms()
        });
        let is_passed_on = self.is_stopping && self.is_of_peer(stored);
        !is_current && !is_passed_on
    }
}

impl Copier {
    /// Makes this the copier of a server, which copies at this interval under the id `writer`.
    pub fn with_lease(self, writer: String, interval: Duration) -> Copier {
        Copier { leaseholder: Some(Leaseholder::new(writer, interval)), ..self }
    }

    /// How often a server that copies at this interval must call [`Copier::renew_lease`] between
    /// two copies. `None` if the copies are frequent enough.
    #[must_use]
    pub fn renewal_interval(interval: Duration) -> Option<Duration> {
        (interval > LEASED_INTERVAL_MAX).then_some(RENEWAL_INTERVAL)
    }

    /// Renews the lease, and copies nothing.
    ///
    /// # Errors
    /// The last copy has not left the lease with this server, the manifest has changed since, or
    /// the store fails. A copy then finds out what to do.
    pub fn renew_lease(&mut self) -> Result<(), BackupError> {
        if !self.has_stored_manifest() || self.is_lease_outdated() {
            return Err(BackupError::Busy);
        }
        let saved = self.save();
        if saved.is_err() {
            self.cached = None;
        }
        saved
    }

    /// Sets the other nodes, whose backup this copier continues at once.
    pub fn set_peers(&mut self, writers: PeerWriters) {
        if let Some(leaseholder) = &mut self.leaseholder {
            leaseholder.peers = writers;
        }
    }

    /// Makes the next copies give the lease up, and refresh the spare copy of the manifest.
    pub fn prepare_stop(&mut self) {
        self.manifest_copy_saved_at = None;
        // The next leader may have replaced the manifest.
        self.cached = None;
        if let Some(leaseholder) = &mut self.leaseholder {
            leaseholder.is_stopping = true;
        }
    }

    /// After [`BackupError::AnotherWriter`]: whether that writer may have ended.
    pub fn awaits_expiry(&self) -> bool {
        self.leaseholder.as_ref().is_some_and(Leaseholder::awaits_expiry)
    }

    /// The writer of the lease in the store, if there is a lease.
    pub fn stored_writer(
        &mut self,
        source: &mut dyn Source,
    ) -> Result<Option<String>, BackupError> {
        self.load(&source.state()?)?;
        Ok(self.head().lease.as_ref().map(|lease| lease.writer.clone()))
    }

    /// Fails if another server may be writing the backup (LEASE-1).
    pub(super) fn check_lease(&mut self) -> Result<(), BackupError> {
        let stored = self.head().lease.clone();
        let Some(leaseholder) = &mut self.leaseholder else { return Ok(()) };
        let was_watching = leaseholder.watched.is_some();
        if leaseholder.may_write(stored.as_ref(), Instant::now(), now_ms()) {
            return Ok(());
        }
        if let Some(lease) = stored
            && !was_watching
        {
            self.notes.push(format!(
                "the backup waits for up to {} s: its last writer has not stopped in order, and \
                 may still run on another machine or another copy of this disk",
                lease.duration_ms / 1000
            ));
        }
        Err(BackupError::AnotherWriter)
    }

    /// Whether the manifest must be saved because its lease has the wrong writer or duration.
    pub(super) fn is_lease_outdated(&mut self) -> bool {
        let stored = self.head().lease.clone();
        self.leaseholder.as_ref().is_some_and(|holder| holder.is_outdated(stored.as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1_800_000_000_000;

    /// A server with an interval of 5 s, and a made-up clock.
    struct Server {
        holder: Leaseholder,
        start: Instant,
    }

    impl Server {
        fn new(writer: &str) -> Server {
            let holder = Leaseholder::new(writer.to_owned(), Duration::from_secs(5));
            Server { holder, start: Instant::now() }
        }

        fn lease_at(&self, seconds: u64) -> Option<Lease> {
            let mut lease = None;
            self.holder.renew(&mut lease, START_MS + 1000 * seconds);
            lease
        }

        fn may_write_at(&mut self, seconds: u64, stored: Option<&Lease>) -> bool {
            let now = self.start + Duration::from_secs(seconds);
            self.holder.may_write(stored, now, START_MS + 1000 * seconds)
        }
    }

    #[test]
    fn a_restart_a_failover_and_a_move_wait_for_nothing() {
        let mut first = Server::new("a");
        let running = first.lease_at(0);
        assert!(Server::new("a").may_write_at(0, running.as_ref()));
        assert!(Server::new("b").may_write_at(0, None));

        let mut peer = Server::new("b");
        peer.holder.peers.ids.push("a".to_owned());
        assert!(peer.may_write_at(0, running.as_ref()));

        first.holder.is_stopping = true;
        assert!(first.holder.is_outdated(running.as_ref()));
        assert!(Server::new("c").may_write_at(0, first.lease_at(0).as_ref()));
    }

    #[test]
    fn a_foreign_lease_must_expire() {
        let lease = Server::new("a").lease_at(0);
        let mut rebooted = Server::new("b");
        let responses =
            [100, 134, 135].map(|seconds| rebooted.may_write_at(seconds, lease.as_ref()));
        assert_eq!(responses, [false, false, true]);
        assert!(Server::new("b").may_write_at(336, lease.as_ref()));
    }

    #[test]
    fn a_clone_stays_out_when_its_original_stops() {
        let mut original = Server::new("a");
        let mut clone = Server::new("b");
        assert!(!clone.may_write_at(1, original.lease_at(0).as_ref()));
        assert!(!clone.may_write_at(2, None));
        original.holder.is_stopping = true;
        let given_up = original.lease_at(3);
        for seconds in [4, 100_000] {
            assert!(!clone.may_write_at(seconds, given_up.as_ref()));
            clone.holder.stop_waiting();
            assert!(!clone.may_write_at(seconds, given_up.as_ref()));
            assert!(!clone.may_write_at(seconds, None));
        }
    }

    #[test]
    fn a_deposed_leader_that_was_never_connected_is_no_clone() {
        let mut deposed = Server::new("a");
        let mut successor = Server::new("b");
        successor.holder.peers.is_complete = false;
        for seconds in [1, 2] {
            assert!(!successor.may_write_at(seconds, deposed.lease_at(seconds).as_ref()));
            assert!(successor.holder.awaits_expiry());
        }
        deposed.holder.is_stopping = true;
        assert!(successor.may_write_at(3, deposed.lease_at(3).as_ref()));
    }

    #[test]
    fn a_writer_that_goes_on_is_reported_although_a_node_is_down() {
        let original = Server::new("a");
        let mut clone = Server::new("b");
        clone.holder.peers.is_complete = false;
        for seconds in [0, 20, 40, 60] {
            assert!(!clone.may_write_at(seconds, original.lease_at(seconds).as_ref()));
        }
        assert!(!clone.holder.awaits_expiry());
    }

    #[test]
    fn the_leases_of_two_terms_are_no_sign_of_life() {
        let mut node = Server::new("a");
        assert!(!node.may_write_at(1, Server::new("crashed").lease_at(0).as_ref()));
        node.holder.stop_waiting();
        let lease = Server::new("rebooted").lease_at(1000);
        assert!(!node.may_write_at(1001, lease.as_ref()));
        assert!(node.may_write_at(1036, lease.as_ref()));
    }

    #[test]
    fn a_stopping_leader_leaves_the_lease_of_its_successor() {
        let mut first = Server::new("a");
        first.holder.peers.ids.push("b".to_owned());
        first.holder.is_stopping = true;
        let taken = Server::new("b").lease_at(0);
        let mut saved = taken.clone();
        first.holder.renew(&mut saved, START_MS + 1);
        assert_eq!(saved, taken);
    }
}
