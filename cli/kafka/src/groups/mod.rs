//! Serves the requests about consumer groups, on the leader of log 1.
//!
//! The decisions are in `coordinator`, a state machine without I/O. [`Groups`] drives it: it passes
//! on requests and time, and stores what has to survive. Each epoch that this node leads gets a new
//! coordinator, in a [`Term`].
//!
//! - `members` and `consumers` serve the requests about membership, in the classic and the new
//!   protocol. For the latter, `targets` and `matching` work in the background.
//! - `commits`, `fetching` and `deletion` serve the requests about offsets.
//! - `listing` describes groups.
//! - `keeping` stores the groups in `slots`, for the next coordinator.
//!
//! Invariants
//!  GROUPS-1. The coordinator responds only under the lease of log 1, and forgets everything when
//!      the epoch ends. Test: `the_next_coordinator_adopts_a_member` in tests/kafka.
//!
//! Bounds: [`MEMORY_BYTES_MAX`] for all groups.

mod commits;
mod consumers;
mod deletion;
mod eviction;
mod fetching;
mod inheritance;
mod keeping;
mod label;
mod listing;
mod markers;
mod matching;
mod members;
mod oversight;
mod positions;
mod slots;
mod targets;

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnlog_replication::Epoch;
use cairnlog_server::frontend::ClientConnection;
use parking_lot::Mutex;
use tokio::sync::{
    Notify, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock, Semaphore, oneshot, watch,
};
use tokio::time::{Instant, sleep, timeout};

pub(super) use self::deletion::Subscriptions;
use self::eviction::NEWCOMERS_MAX;
use self::keeping::Kept;
pub(super) use self::keeping::uses_consumer_protocol;
pub(super) use self::label::Committed;
pub(super) use self::positions::{GroupStreams, is_listed, move_consumer, topic_partition};
use super::broker::{Broker, Client, random_number};
use super::coordinator::{Coordinator, GroupError, GroupResponse, PATTERNS_MAX, Settings, Ticket};
use super::wire::ErrorCode;

/// The memory for all groups. It is enough for 20,000 groups whose only member has vanished, and
/// which stay until its session ends.
const MEMORY_BYTES_MAX: usize = 128 << 20;
/// How long a new coordinator adopts unknown members of the previous one: two of their heartbeats.
const ADOPTION_MS: u64 = 6000;
/// How long the first member of a group waits for others that start at the same time.
const INITIAL_DELAY_MS: u64 = 500;
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The groups of a cluster, if this node leads log 1.
pub(super) struct Groups {
    broker: Arc<Broker>,
    started: Instant,
    /// `None` unless this node leads log 1.
    term: Mutex<Option<Term>>,
    /// Tells `keeping` of a new term, or of a change of a snapshot.
    changed: Notify,
    /// Tell `targets` and `matching` that the coordinator has work.
    lookup_due: Notify,
    targets_due: Notify,
    matching_due: Notify,
    /// `Term::first_connection` of the last term that began while a transaction was open. See
    /// `inheritance`.
    inherited_at: watch::Sender<u64>,
    /// One permit for each commit that adds a group to a partition.
    newcomers: Semaphore,
    /// The lock that orders the requests in each queue that is in use.
    locks: Mutex<HashMap<Queue, Weak<RwLock<()>>>>,
}

/// Names a lock with which requests run one after the other, in the order of their arrival.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Queue {
    /// The requests that store or read the offsets of this group.
    Offsets(String),
    /// The requests that need this group to be empty, while they wait for the end of adoption. They
    /// enter `Offsets` afterwards.
    ForEmptyGroup(String),
    /// The commits of any group that evict other groups.
    Eviction,
    /// The requests that begin an epoch of this transactional id.
    TransactionalId(String),
}

/// The coordinator of one epoch, and the requests that wait for it. Dropping it responds to them.
struct Term {
    /// A random number, by which a task notices that its term has ended.
    id: u64,
    /// Which changes of the groups are stored. `None` until the stored groups are loaded.
    kept: watch::Sender<Option<Kept>>,
    epoch: Epoch,
    began: Instant,
    /// Connections with lower numbers are older than the term.
    first_connection: u64,
    coordinator: Coordinator,
    /// The requests that the coordinator responds to later, by the numbers that they were given.
    waiting: HashMap<Ticket, oneshot::Sender<GroupResponse>>,
    next_ticket: Ticket,
}

impl Term {
    fn send_responses(&mut self) {
        while let Some((ticket, response)) = self.coordinator.poll_response() {
            if let Some(sender) = self.waiting.remove(&ticket) {
                // The client may have gone.
                let _ = sender.send(response);
            }
        }
    }
}

impl Groups {
    pub(super) fn new(broker: &Arc<Broker>) -> Groups {
        Groups {
            broker: Arc::clone(broker),
            started: Instant::now(),
            term: Mutex::default(),
            changed: Notify::new(),
            lookup_due: Notify::new(),
            targets_due: Notify::new(),
            matching_due: Notify::new(),
            inherited_at: watch::Sender::new(0),
            newcomers: Semaphore::new(NEWCOMERS_MAX),
            locks: Mutex::default(),
        }
    }

    /// Does the work that no request starts. Never returns.
    pub(super) async fn run(&self) {
        tokio::join!(
            self.keep_time(),
            self.keep_groups(),
            self.keep_topics(),
            self.keep_targets(),
            self.keep_matches()
        );
    }

    /// Passes the time and the changes of the leadership to the coordinator. Never returns.
    async fn keep_time(&self) {
        loop {
            self.with_term(|term, now_ms| {
                term.coordinator.handle_time(now_ms);
                if term.coordinator.wants_lookup(now_ms) {
                    self.lookup_due.notify_one();
                }
                if term.coordinator.wants_matching(now_ms) {
                    self.matching_due.notify_one();
                }
                if !term.coordinator.due_targets().is_empty() {
                    self.targets_due.notify_one();
                }
            });
            self.locks.lock().retain(|_, lock| lock.strong_count() > 0);
            // A term begins at once: if it ended without its stamp, all groups would rebalance.
            let _ = timeout(TICK_INTERVAL, self.broker.streams.leader_changed()).await;
        }
    }

    /// Runs `work` with the current term and the time. First ends or begins a term, if the
    /// leadership has changed. `None` unless this node leads.
    fn with_term<T>(&self, work: impl FnOnce(&mut Term, u64) -> T) -> Option<T> {
        let mut term = self.term.lock();
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let epoch = self.broker.streams.led_epoch();
        if term.as_ref().map(|term| term.epoch) != epoch {
            *term = epoch.and_then(|epoch| self.begin_term(epoch, now_ms));
            self.changed.notify_one();
        }
        let term = term.as_mut()?;
        let changes = term.coordinator.changes();
        let result = work(term, now_ms);
        if term.coordinator.changes() != changes {
            self.changed.notify_one();
        }
        term.send_responses();
        Some(result)
    }

    fn begin_term(&self, epoch: Epoch, now_ms: u64) -> Option<Term> {
        let has_predecessor = epoch.get() > 1;
        let mut id_prefixes = self.id_prefixes();
        let settings = Settings {
            id_prefix: id_prefixes.pop()?,
            earlier_id_prefixes: id_prefixes,
            id_seed: random_number()?,
            adoption_ms: if has_predecessor { ADOPTION_MS } else { 0 },
            initial_delay_ms: INITIAL_DELAY_MS,
            session_ms: u64::try_from(self.broker.config.session_timeout.as_millis()).ok()?,
            memory_bytes_max: MEMORY_BYTES_MAX,
        };
        let coordinator = Coordinator::new(settings, now_ms);
        Some(Term {
            id: random_number()?,
            kept: watch::Sender::new(None),
            epoch,
            began: Instant::now(),
            first_connection: self.broker.next_connection.load(Ordering::SeqCst),
            coordinator,
            waiting: HashMap::new(),
            next_ticket: 0,
        })
    }

    /// The prefixes for member ids, the current one last: hashes of the lineages (the ids of the
    /// histories) of log 1, of logs 1 and 2, and so on. A restore changes them, so that members
    /// from before it, whose offsets have gone back, are not adopted. A new log adds one.
    fn id_prefixes(&self) -> Vec<String> {
        let mut prefixes = Vec::new();
        let mut digest = 0_u32;
        for (number, _) in self.broker.cluster.status().all_logs() {
            digest = digest.rotate_left(5) ^ self.broker.streams.lineage(number);
            prefixes.push(format!("{digest:08x}"));
        }
        prefixes
    }

    /// Like [`Groups::with_term`], but `None` if that term has ended.
    fn in_term<T>(&self, term_id: u64, work: impl FnOnce(&mut Term, u64) -> T) -> Option<T> {
        self.with_term(|term, now_ms| (term.id == term_id).then(|| work(term, now_ms))).flatten()
    }

    /// Like [`Groups::with_term`], but first waits for the stored groups, and confirms that this
    /// node still has the leader's lease on log 1 (GROUPS-1).
    async fn with_lease<T>(&self, work: impl FnOnce(&mut Term, u64) -> T) -> Result<T, ErrorCode> {
        self.wait_until_loaded().await;
        let epoch = self.broker.streams.confirmed_epoch().await;
        let result = self.with_term(|term, now_ms| {
            let is_loaded = term.kept.borrow().is_some();
            (is_loaded && Some(term.epoch) == epoch).then(|| work(term, now_ms))
        });
        result.flatten().ok_or(ErrorCode::NOT_COORDINATOR)
    }

    /// Passes a client's request about `group` to the coordinator.
    async fn handle<T>(
        &self,
        client: &Client,
        group: &str,
        request: impl FnOnce(&mut Coordinator, u64) -> Result<T, GroupError>,
    ) -> Result<T, ErrorCode> {
        client.check_group(group).map_err(|refusal| refusal.code)?;
        let result = self.with_lease(|term, now_ms| request(&mut term.coordinator, now_ms));
        result.await?.map_err(|error| self.code_of(error))
    }

    /// Like [`Groups::handle`], for a request that waits for the other members.
    async fn handle_and_wait(
        &self,
        client: &Client,
        group: &str,
        request: impl FnOnce(&mut Coordinator, Ticket, u64),
    ) -> Result<GroupResponse, ErrorCode> {
        client.check_group(group).map_err(|refusal| refusal.code)?;
        let (sender, response) = oneshot::channel();
        let submitted = self.with_lease(|term, now_ms| {
            term.next_ticket += 1;
            term.waiting.insert(term.next_ticket, sender);
            request(&mut term.coordinator, term.next_ticket, now_ms);
            term.id
        });
        let term_id = submitted.await?;
        let response = response.await.map_err(|_| ErrorCode::NOT_COORDINATOR)?;
        if matches!(response, GroupResponse::Joined { .. } | GroupResponse::Synced { .. }) {
            self.wait_until_kept(term_id, group, None).await?;
        }
        client.check_group(group).map_err(|refusal| refusal.code)?;
        match response {
            GroupResponse::Refused(error) => Err(self.code_of(error)),
            response => Ok(response),
        }
    }

    /// The epoch in which this node coordinates, and the numbers that tell whether the client's
    /// connection is older than that.
    pub(super) fn term_of(&self, client: &Client) -> Result<(Epoch, ClientConnection), ErrorCode> {
        let term = self.with_term(|term, _| (term.epoch, term.first_connection));
        let (epoch, first_number) = term.ok_or(ErrorCode::NOT_COORDINATOR)?;
        Ok((
            epoch,
            ClientConnection { leader_epoch: epoch.get(), first_number, number: client.connection },
        ))
    }

    /// The epoch in which this node coordinates, and how long it has done so.
    pub(super) fn age_of_term(&self) -> Option<(Epoch, Duration)> {
        self.with_term(|term, _| (term.epoch, term.began.elapsed()))
    }

    /// Waits until no other request begins an epoch of this transactional id.
    pub(super) async fn lock_id(&self, id: &str) -> OwnedRwLockWriteGuard<()> {
        self.wait_in(Queue::TransactionalId(id.to_owned())).await
    }

    /// Waits until the earlier requests about the offsets of `group` have ended.
    async fn lock_group(&self, group: &str) -> OwnedRwLockWriteGuard<()> {
        self.wait_in(Queue::Offsets(group.to_owned())).await
    }

    /// Like [`Groups::lock_group`], for offsets that join a transaction. They need no order among
    /// themselves, because they take effect at the commit.
    async fn lock_group_shared(&self, group: &str) -> OwnedRwLockReadGuard<()> {
        self.lock_of(Queue::Offsets(group.to_owned())).read_owned().await
    }

    /// Like [`Groups::lock_group`], but first waits for the end of adoption, when it is known
    /// whether the group is empty. Adopted members can commit meanwhile. The request waits here
    /// because some clients would soon give up if they were told to retry.
    async fn lock_group_after_adoption(&self, group: &str) -> OwnedRwLockWriteGuard<()> {
        let _place = self.wait_in(Queue::ForEmptyGroup(group.to_owned())).await;
        while self.with_term(|term, now_ms| term.coordinator.is_adopting(now_ms)) == Some(true) {
            sleep(TICK_INTERVAL).await;
        }
        self.lock_group(group).await
    }

    async fn wait_in(&self, queue: Queue) -> OwnedRwLockWriteGuard<()> {
        self.lock_of(queue).write_owned().await
    }

    fn lock_of(&self, queue: Queue) -> Arc<RwLock<()>> {
        let mut locks = self.locks.lock();
        let lock = locks.get(&queue).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(queue, Arc::downgrade(&lock));
        lock
    }

    fn code_of(&self, error: GroupError) -> ErrorCode {
        match error {
            GroupError::LoadInProgress => ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
            GroupError::IllegalGeneration => ErrorCode::ILLEGAL_GENERATION,
            GroupError::InconsistentProtocol => ErrorCode::INCONSISTENT_GROUP_PROTOCOL,
            GroupError::InvalidGroupId => ErrorCode::INVALID_GROUP_ID,
            GroupError::UnknownMemberId => ErrorCode::UNKNOWN_MEMBER_ID,
            GroupError::InvalidSessionTimeout => ErrorCode::INVALID_SESSION_TIMEOUT,
            GroupError::RebalanceInProgress => ErrorCode::REBALANCE_IN_PROGRESS,
            GroupError::NonEmptyGroup => ErrorCode::NON_EMPTY_GROUP,
            GroupError::GroupMaxSizeReached => ErrorCode::GROUP_MAX_SIZE_REACHED,
            GroupError::FencedInstanceId => ErrorCode::FENCED_INSTANCE_ID,
            GroupError::FencedMemberEpoch => ErrorCode::FENCED_MEMBER_EPOCH,
            GroupError::StaleMemberEpoch => ErrorCode::STALE_MEMBER_EPOCH,
            GroupError::UnreleasedInstanceId => ErrorCode::UNRELEASED_INSTANCE_ID,
            GroupError::NotConvertible => ErrorCode::GROUP_ID_NOT_FOUND,
            GroupError::TooManyPatterns => {
                self.broker.warn(format!(
                    "Kafka's consumers have subscribed to {PATTERNS_MAX} different patterns, so \
                     those with another one have to wait"
                ));
                ErrorCode::COORDINATOR_NOT_AVAILABLE
            }
            GroupError::NoMemory => {
                self.broker.warn(format!(
                    "Kafka's consumer groups have used up their memory of {} MiB, so new members \
                     have to wait",
                    MEMORY_BYTES_MAX >> 20
                ));
                ErrorCode::COORDINATOR_NOT_AVAILABLE
            }
        }
    }
}

fn code_of_result(result: Result<(), ErrorCode>) -> ErrorCode {
    result.err().unwrap_or(ErrorCode::NONE)
}
