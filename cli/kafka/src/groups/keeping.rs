//! Stores the members and assignments of the groups in log 1, so that the next coordinator can
//! continue them without a rebalance.
//!
//! Each group is stored as a snapshot, in notes (`slots`). The coordinator numbers its changes, and
//! a response to a member waits until its change is stored.
//!
//! The *stamp* is a note with an epoch and the lineages. It says that the coordinator of that epoch
//! has kept the snapshots up to date. One that cannot write deletes it, which a full disk allows.
//!
//! A note is a named text in the log. The lineage of a log identifies its history, and changes at a
//! restore or a rollback. A term is an epoch in which this node leads log 1.
//!
//! Invariants
//!  KEEPING-1. Snapshots are restored only if no other leader, no restore and no rollback came
//!      after their stamp. Test: `groups_from_before_another_leader_are_not_restored`.
//!  KEEPING-2. A request of a member succeeds only when the log has its change, or no stamp of this
//!      epoch. Test: `a_stable_group_survives_restarts`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairnlog_replication::{ClientError, Epoch};
use cairnlog_server::frontend::{LeaderNotes, NodeStreams};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::slots::Slots;
use super::{Groups, MEMORY_BYTES_MAX, TICK_INTERVAL, Term};
use crate::wire::ErrorCode;

/// The folder of the notes.
const FOLDER: &str = "kafka-groups";
const STAMP: &str = "stamp";
/// The note that says that a group has had the new protocol.
const IN_USE: &str = "in-use";
/// A group waits this long for each slot of its snapshot before it is written again. That batches
/// its changes, and limits it to 400 KiB/s.
const PAUSE_PER_SLOT: Duration = Duration::from_millis(10);
/// The time limit of one access to the log. A load that takes longer restores nothing.
const ACCESS_TIME_MAX: Duration = Duration::from_secs(4);
/// A member must retry if its change is not stored, nor the stamp deleted, within this time.
const RESPONSE_DELAY_MAX: Duration = Duration::from_secs(5);
/// How often a failed write is repeated, and the stamp is checked for a new log.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that is about to stop waits for its writes.
const STOP_DELAY_MAX: Duration = Duration::from_secs(2);
/// Writes fail for a shorter time at each change of the leader.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// Up to which of the coordinator's numbered changes responses may be sent: those changes are
/// stored, or the log has no stamp of this epoch (KEEPING-2).
#[derive(Clone, Debug, Default)]
pub(super) struct Kept {
    /// The number of the last such change, for all groups but the postponed ones.
    changes: u64,
    /// That number for each group whose write is postponed.
    postponed: BTreeMap<String, u64>,
}

impl Kept {
    fn of(&self, group: &str) -> u64 {
        self.postponed.get(group).copied().unwrap_or(self.changes)
    }
}

/// Whether a group has had the new protocol, as far as this node's replica knows.
pub(crate) async fn uses_consumer_protocol(streams: &NodeStreams) -> bool {
    streams.has_leader_note(FOLDER, IN_USE).await
}

impl Groups {
    /// Loads and stores the groups of each term. Never returns.
    pub(super) async fn keep_groups(&self) {
        loop {
            let term = self.with_term(|term, _| (term.id, term.epoch, term.first_connection));
            let Some((term_id, epoch, first_connection)) = term else {
                self.changed.notified().await;
                continue;
            };
            let notes = self.broker.streams.leader_notes(FOLDER, epoch);
            let mut keeper = Keeper {
                groups: self,
                term_id,
                epoch,
                notes,
                stamp: None,
                may_have_stamp: false,
                has_in_use: false,
                taken: Kept::default(),
                pauses: BTreeMap::new(),
            };
            tokio::select! {
                _ = keeper.run() => {}
                never = self.announce_inheritance(epoch, first_connection) => match never {},
            }
        }
    }

    /// Waits until the current term, if there is one, has the groups of its predecessor.
    pub(super) async fn wait_until_loaded(&self) {
        if let Some(mut kept) = self.with_term(|term, _| term.kept.subscribe()) {
            // An error means that the term has ended.
            let _ = kept.wait_for(Option::is_some).await;
        }
    }

    /// Waits until no later coordinator can restore a state of the group from before the change
    /// with this number, or else from before the last one of this term (KEEPING-2).
    pub(super) async fn wait_until_kept(
        &self,
        term_id: u64,
        group: &str,
        change: Option<u64>,
    ) -> Result<(), ErrorCode> {
        let found =
            self.in_term(term_id, |term, _| (term.kept.subscribe(), term.coordinator.changes()));
        let (mut kept, changes) = found.ok_or(ErrorCode::NOT_COORDINATOR)?;
        let change = change.unwrap_or(changes);
        let has_change = |kept: &Option<Kept>| kept.as_ref().is_some_and(|k| k.of(group) >= change);
        if timeout(RESPONSE_DELAY_MAX, kept.wait_for(has_change)).await.is_err() {
            return Err(ErrorCode::COORDINATOR_NOT_AVAILABLE);
        }
        let is_same_term = self.with_lease(|term, _| term.id == term_id).await?;
        if is_same_term { Ok(()) } else { Err(ErrorCode::NOT_COORDINATOR) }
    }

    /// Waits for a short time until the current term has loaded its groups and written its stamp.
    /// If this node stopped before that, the next coordinator would restore no group.
    pub(crate) async fn prepare_stop(&self) {
        if self.serves_clients() {
            // After the time limit, the groups rebalance.
            let _ = timeout(STOP_DELAY_MAX, self.wait_until_loaded()).await;
        }
    }
}

/// The only writer of one term. Its methods return `None` when the term has ended.
struct Keeper<'a> {
    groups: &'a Groups,
    term_id: u64,
    epoch: Epoch,
    notes: LeaderNotes<'a>,
    /// The stamp of this term, if the log is known to have it.
    stamp: Option<String>,
    /// Whether the log may have a stamp of this epoch. A write that failed may have been stored.
    may_have_stamp: bool,
    /// Whether the log has the note [`IN_USE`].
    has_in_use: bool,
    /// The changes that were passed to `Slots`, and that the next write stores.
    taken: Kept,
    /// When each group that was written recently may be written again.
    pauses: BTreeMap<String, Instant>,
}

impl Keeper<'_> {
    /// Loads the groups, and then writes their changes until the term ends.
    async fn run(&mut self) -> Option<()> {
        let mut slots = self.load().await?;
        let mut written_at = Instant::now();
        let mut kept = Kept::default();
        loop {
            self.take_changes(&mut slots)?;
            match self.write(&mut slots).await {
                Ok(()) => {
                    written_at = Instant::now();
                    kept = self.taken.clone();
                }
                Err(reason) => {
                    self.stamp = None;
                    if in_time(self.notes.delete(STAMP)).await.is_ok() {
                        self.may_have_stamp = false;
                    }
                    if !self.may_have_stamp {
                        kept = self.taken.clone();
                    }
                    if written_at.elapsed() >= WARNING_DELAY {
                        self.groups.broker.warn(format!(
                            "cannot store the members of Kafka's groups, so a failover would \
                             rebalance them: {reason}"
                        ));
                    }
                }
            }
            self.publish(kept.clone())?;
            let pause_ends = self.taken.postponed.keys().filter_map(|name| self.pauses.get(name));
            let retry_at = pause_ends.copied().fold(Instant::now() + RETRY_INTERVAL, Instant::min);
            let _ = timeout_at(retry_at, self.groups.changed.notified()).await;
        }
    }

    /// Lets the requests go on that wait for these changes.
    fn publish(&self, kept: Kept) -> Option<()> {
        self.groups.in_term(self.term_id, |term, _| {
            term.kept.send_replace(Some(kept));
        })
    }

    /// Reads the notes, and gives the groups to the coordinator if their stamp is current.
    async fn load(&mut self) -> Option<Slots> {
        let deadline = Instant::now() + ACCESS_TIME_MAX;
        let mut is_late = false;
        let notes = loop {
            if let Ok(notes) = in_time(self.notes.read()).await {
                break notes;
            }
            let changes =
                self.groups.in_term(self.term_id, |term, _| term.coordinator.changes())?;
            is_late = Instant::now() >= deadline;
            if is_late {
                // No change has to wait, because this term has no stamp.
                self.publish(Kept { changes, ..Kept::default() })?;
            }
            sleep(TICK_INTERVAL).await;
        };
        self.has_in_use = notes.contains_key(IN_USE);
        let own_epoch = format!("{} ", self.epoch.get());
        self.may_have_stamp = notes.get(STAMP).is_some_and(|stamp| stamp.starts_with(&own_epoch));
        let is_current = match notes.get(STAMP) {
            Some(stamp) if !is_late => self.is_current(stamp, deadline).await,
            _ => false,
        };
        Some(Slots::load(notes, self.term_id, MEMORY_BYTES_MAX, |snapshot| {
            if !is_current {
                return None;
            }
            self.groups
                .in_term(self.term_id, |term, now| term.coordinator.restore(snapshot, now))?
        }))
    }

    /// Whether the snapshots under this stamp are the latest state of the groups (KEEPING-1).
    async fn is_current(&self, stamp: &str, deadline: Instant) -> bool {
        let Some((epoch, lineages)) = stamp.split_once(' ') else { return false };
        let Ok(epoch) = epoch.parse().map(Epoch::new) else { return false };
        if epoch != self.epoch && Some(epoch) != self.notes.previous_epoch() {
            return false;
        }
        // After a start, the other logs may open later than log 1.
        while !self.groups.id_prefixes().contains(&lineages.to_owned()) {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(TICK_INTERVAL).await;
        }
        true
    }

    /// Moves the changes of the coordinator to `slots`, except those of groups that must pause.
    fn take_changes(&mut self, slots: &mut Slots) -> Option<()> {
        let (changes, mut names): (u64, BTreeSet<String>) =
            self.groups.in_term(self.term_id, |term, _| {
                (term.coordinator.changes(), term.coordinator.take_changed())
            })?;
        names.extend(self.taken.postponed.keys().cloned());
        let now = Instant::now();
        self.pauses.retain(|_, end| *end > now);

        let mut postponed = BTreeMap::new();
        for name in names {
            if self.pauses.contains_key(&name) {
                let kept = self.taken.of(&name);
                postponed.insert(name, kept);
                continue;
            }
            let snapshot =
                self.groups.in_term(self.term_id, |term, _| term.coordinator.snapshot(&name))?;
            let Some(snapshot) = snapshot else {
                slots.remove(&name);
                continue;
            };
            match slots.put(&name, &snapshot) {
                Some(count) => {
                    let pause = PAUSE_PER_SLOT * u32::try_from(count).unwrap_or(u32::MAX);
                    self.pauses.insert(name, now + pause.min(RESPONSE_DELAY_MAX / 2));
                }
                None => self.groups.broker.warn(format!(
                    "no capacity is left to store the members of the Kafka group {name:?}, so a \
                     failover would rebalance it"
                )),
            }
        }
        self.taken = Kept { changes, postponed };
        Some(())
    }

    /// Writes the changed slots, and then the stamp if the log lacks it. The stamp comes last, so
    /// that it never covers an outdated slot.
    async fn write(&mut self, slots: &mut Slots) -> Result<(), String> {
        loop {
            let notes = slots.next_write();
            if notes.is_empty() {
                break;
            }
            in_time(self.notes.write(&notes)).await?;
            slots.handle_written(&notes);
        }
        if !slots.has_groups() {
            return Ok(());
        }
        let has_consumers = |term: &mut Term, _| term.coordinator.has_consumer_groups();
        if !self.has_in_use && self.groups.in_term(self.term_id, has_consumers) == Some(true) {
            let notes = BTreeMap::from([(IN_USE.to_owned(), String::new())]);
            in_time(self.notes.write(&notes)).await?;
            self.has_in_use = true;
        }
        let lineages = self.groups.id_prefixes().pop().unwrap_or_default();
        let stamp = format!("{} {lineages}", self.epoch.get());
        if self.stamp.as_ref() != Some(&stamp) {
            let notes = BTreeMap::from([(STAMP.to_owned(), stamp.clone())]);
            self.may_have_stamp = true;
            in_time(self.notes.write(&notes)).await?;
            self.stamp = Some(stamp);
        }
        Ok(())
    }
}

/// Returns the reason if the access fails or takes too long.
async fn in_time<T>(access: impl Future<Output = Result<T, ClientError>>) -> Result<T, String> {
    match timeout(ACCESS_TIME_MAX, access).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("log 1 did not respond within {} s", ACCESS_TIME_MAX.as_secs())),
    }
}
