//! The view of the cluster that all calls of a client share: connections and the known leader.
//!
//! All calls share the last known leader, and one connection for each address. Each call does its
//! own retries. This file tracks the leader and builds routes, `connections` connects and opens
//! lanes, `requests` sends requests on them, and `deadlines` computes the time limits of calls.
//!
//! A route is the order in which one call tries the servers (see `retry`). A lineage is a branch of
//! the log's history, which a restore, a rollback or a forced promotion starts (see `lineages`).

mod connections;
mod deadlines;
mod requests;

use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::future::pending;
use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::connections::ConnectLock;
pub(super) use self::requests::{check_response, decode_and_check, explain_old_version};
use cairnlog_engine::answers::Epoch;

use super::error::ClientError;
use super::leader_watch::{LeaderChange, watch_leaders};
use super::lineages::KnownLogs;
use super::net::{Dial, Link};
use super::options::ClientConfig;
use super::producers::Producers;
use super::retry::Route;
use super::suspension::Suspensions;

/// If a DNS name resolves to several nodes, the minimum time between two switches to another of
/// them. It avoids constant reconnecting while the cluster has no leader.
const SWITCH_INTERVAL: Duration = Duration::from_secs(1);

/// State shared by all clones of a client.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) config: ClientConfig,
    /// Producers for appends whose sequence numbers the client assigns.
    pub(super) producers: Producers,
    dial: Box<dyn Dial>,
    state: Mutex<State>,
    /// The latest known epoch and its leader.
    leader_changes: watch::Sender<Option<LeaderChange>>,
    /// One task per server, subscribed to that server's leader announcements.
    leader_watchers: OnceLock<JoinSet<()>>,
    suspensions: Suspensions,
    /// Counts the changes of the known lineages, which the client passes on to the servers.
    lineage_changes: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct State {
    /// The connection to each address.
    links: HashMap<String, Arc<dyn Link>>,
    connect_locks: HashMap<String, Arc<ConnectLock>>,
    /// For each DNS name that resolves to several nodes: when the client last switched nodes.
    switched_at: HashMap<String, Instant>,
    leader: Option<String>,
    /// The latest epoch with a known leader or an acknowledged append.
    epoch: Epoch,
    /// Index of the server to which the client connected last.
    last_server: usize,
    /// Which log each server stores, and which of its lineages the server knows.
    logs: KnownLogs,
}

impl Cluster {
    pub(super) fn new(config: ClientConfig, dial: Box<dyn Dial>) -> Cluster {
        Cluster {
            config,
            producers: Producers::default(),
            dial,
            state: Mutex::default(),
            leader_changes: watch::Sender::new(None),
            leader_watchers: OnceLock::new(),
            suspensions: Suspensions::watch(),
            lineage_changes: watch::Sender::new(0),
        }
    }

    /// A pseudo-random number for spreading load. Not for secrets.
    pub(super) fn random() -> u64 {
        // Each `RandomState` has different keys, so hashing a constant gives a new number.
        RandomState::new().hash_one(())
    }

    fn route(&self, first_server: usize, leader_hint: Option<String>) -> Route {
        Route::new(self.config.servers.clone(), first_server, leader_hint, self.backoff())
    }

    /// A route that starts at the known leader, and the epoch of that leader. Only a leader of a
    /// later epoch is a reason to leave the route.
    pub(super) fn route_to_leader(&self) -> (Route, Epoch) {
        let state = self.state.lock();
        // Without a known leader any server is tried, possibly an old leader.
        let epoch = if state.leader.is_some() { state.epoch } else { Epoch::NONE };
        (self.route(state.last_server, state.leader.clone()).for_leader(), epoch)
    }

    /// A route to any node, starting with the server to which the client connected last.
    pub(super) fn route_from_last_server(&self) -> Route {
        let last_server = self.state.lock().last_server;
        self.route(last_server, None)
    }

    /// The route of a reader, starting with a random server.
    pub(super) fn route_from_random_server(&self) -> Route {
        // 31 bits fit into a `usize` on every platform.
        let first_server = usize::try_from(Cluster::random() >> 33).unwrap_or(0);
        self.route(first_server, None)
    }

    /// Records that this address leads or has led in an epoch.
    pub(super) fn record_leader(&self, address: &str, epoch: Epoch) {
        let mut state = self.state.lock();
        if epoch < state.epoch {
            return;
        }
        state.epoch = epoch;
        if state.leader.as_deref() != Some(address) {
            state.leader = Some(address.to_owned());
        }
    }

    /// Starts to watch the servers for leader changes.
    pub(super) fn watch_leaders(self: &Arc<Self>) {
        if self.config.servers.len() > 1 {
            self.leader_watchers.get_or_init(|| {
                let servers = self.config.servers.iter();
                servers.map(|server| watch_leaders(Arc::downgrade(self), server.clone())).collect()
            });
        }
    }

    /// Makes [`Cluster::watch_leaders`] do nothing, because the node that embeds this client
    /// reports each leader itself.
    pub(super) fn disable_leader_watch(&self) {
        self.leader_watchers.get_or_init(JoinSet::new);
    }

    /// Records a leader change and wakes the calls that wait for one. Older changes are ignored.
    pub(super) fn handle_leader_change(&self, change: LeaderChange) {
        let mut state = self.state.lock();
        // Within the same epoch, keep the known address. It may have acknowledged an append, which
        // proves that this client can reach it; the reported address may not be reachable.
        if change.epoch > state.epoch {
            state.leader = Some(change.address.clone());
            state.epoch = change.epoch;
        }
        drop(state);

        self.leader_changes.send_if_modified(|latest| {
            let is_newer = latest.as_ref().is_none_or(|latest| change.epoch > latest.epoch);
            if is_newer {
                *latest = Some(change);
            }
            is_newer
        });
    }

    /// Returns when a node other than `target` leads in an epoch after `epoch`.
    pub(super) async fn wait_for_other_leader(&self, target: &str, epoch: Epoch) -> LeaderChange {
        let mut changes = self.leader_changes.subscribe();
        let is_other_leader = |change: &Option<LeaderChange>| {
            change.as_ref().is_some_and(|change| change.epoch > epoch && change.address != target)
        };
        let change = changes.wait_for(is_other_leader).await.map(|change| change.clone());
        match change {
            Ok(Some(change)) => change,
            // The sender is dropped only with the client.
            _ => pending().await,
        }
    }

    /// Updates the known leader after a request to `target` has failed. The hint in that request's
    /// route is now the best guess, unless another leader was announced meanwhile.
    pub(super) fn handle_leader_failure(&self, target: &str, route: &Route) {
        let mut state = self.state.lock();
        if state.leader.as_deref().is_none_or(|leader| leader == target) {
            state.leader = route.leader_hint().map(str::to_owned);
        }
    }

    /// Advances the route after a failure, and returns the pause before the next attempt. If the
    /// address resolves to several nodes, the next connection goes to another node, unless the last
    /// such switch was less than [`SWITCH_INTERVAL`] ago.
    pub(super) fn advance_route(&self, route: &mut Route, error: &ClientError) -> Duration {
        let target = route.target().to_owned();
        let pause = route.advance(error, Cluster::random());

        let mut state = self.state.lock();
        let has_just_switched =
            state.switched_at.get(&target).is_some_and(|at| at.elapsed() < SWITCH_INTERVAL);
        // Without a hint, the route may come back to the same DNS name. Drop the connection, so
        // that the next one goes to another node behind that name.
        if route.leader_hint().is_none()
            && !has_just_switched
            && state.links.contains_key(&target)
            && self.dial.has_several_servers(&target)
        {
            state.links.remove(&target);
            state.logs.forget(&target);
            state.switched_at.insert(target, Instant::now());
        }
        pause
    }

    /// Pauses after a failure, then continues with the next target of the route. Extends the
    /// deadline if the process was suspended, or if the failed-attempt handler wants to keep
    /// waiting.
    ///
    /// # Errors
    /// Returns `error` if no time for a retry would be left after the pause.
    pub(super) async fn back_off(
        &self,
        route: &mut Route,
        error: ClientError,
        deadline: &mut Instant,
    ) -> Result<(), ClientError> {
        let pause = self.advance_route(route, &error);
        *deadline = match self.extended_deadline(&error, pause) {
            Some(extended) => extended,
            None => self.deadline_after_suspension(*deadline),
        };
        if !self.has_time_for_retry(Instant::now() + pause, *deadline) {
            return Err(route.last_error(error));
        }
        sleep(pause).await;
        Ok(())
    }

    /// Returns a receiver that fires when the client learns of a lineage that it should forward to
    /// the other servers.
    pub(super) fn subscribe_to_lineages(&self) -> watch::Receiver<u64> {
        self.lineage_changes.subscribe()
    }

    /// The id of the log that the server at `address` stores, if the server has reported the id.
    pub(super) fn log_of(&self, address: &str) -> Option<u128> {
        self.state.lock().logs.log_of(address)
    }
}

#[cfg(test)]
mod tests;
