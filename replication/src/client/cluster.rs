//! The servers of a client and the connections to them.
//!
//! All calls share one connection for each address, and the last known leader. Calls do their own
//! retries. A failed connection is dropped and made again when needed. So is one that takes no more
//! lanes, which stays open for those it has, and one to a node that could not help if its name has
//! several addresses.
//!
//! Bounds: an attempt to connect takes at most [`CONNECT_MAX`]. There is one connection for each
//! known address, and more only if more lanes are open than a server accepts on one.

mod asking;

use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::RandomState;
use std::future::pending;
use std::hash::BuildHasher;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

pub(super) use self::asking::{checked, decode_answer};
use super::error::ClientError;
use super::leader_watch::{LeaderChange, watch_leaders};
use super::lineages::KnownLogs;
use super::net::{Cause, Dial, Lane, Link, NoLink};
use super::options::{ClientConfig, Handler};
use super::producers::Producers;
use super::retry::{Backoff, Route};
use super::slow_connect::{self, Tried};
use super::suspension::Suspensions;
use crate::Epoch;
use crate::transport::LINEAGES_VERSION;
use crate::wire::request::{Request, Response};
use crate::wire::request_codec::encode_request;

/// Time to connect to a server before the next one is tried. With long round trips it is
/// [`CONNECT_ROUND_TRIPS`].
const CONNECT_MAX: Duration = Duration::from_secs(3);
const CONNECT_ROUND_TRIPS: u32 = 9;
/// If a server has not answered after this time, or [`SOON_ROUND_TRIPS`] if that is longer, the
/// others are tried as well.
const SOON: Duration = Duration::from_millis(200);
const SOON_ROUND_TRIPS: u32 = 4;
/// If opening a lane takes longer than this, the connection counts as full, and the client makes
/// another one.
const OPEN_MAX: Duration = Duration::from_secs(1);
/// Shortest time between two switches to another node of the same name. Without a leader, no other
/// node is better.
const LEAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Why and when connecting to an address failed.
type Turn = tokio::sync::Mutex<Option<(NoLink, Instant)>>;

/// State shared by all clones of a client.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) config: ClientConfig,
    /// Producers for appends that the client numbers.
    pub(super) producers: Producers,
    dial: Box<dyn Dial>,
    known: Mutex<Known>,
    /// The latest known epoch and its leader.
    news: watch::Sender<Option<LeaderChange>>,
    pub(super) lookouts: OnceLock<JoinSet<()>>,
    suspensions: Suspensions,
    /// Counts the news about lineages, of which servers should be told.
    pub(super) lineage_news: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Known {
    links: HashMap<String, Arc<dyn Link>>,
    /// Held while a call connects to an address. Other calls wait for it.
    turns: HashMap<String, Arc<Turn>>,
    /// When a node was left for another one of the same name.
    left: HashMap<String, Instant>,
    leader: Option<String>,
    /// The latest epoch with a known leader or an acknowledged append.
    epoch: Epoch,
    /// Index of the server to which the client connected last.
    home: usize,
    logs: KnownLogs,
}

impl Cluster {
    pub(super) fn new(config: ClientConfig, dial: Box<dyn Dial>) -> Cluster {
        Cluster {
            config,
            producers: Producers::default(),
            dial,
            known: Mutex::default(),
            news: watch::channel(None).0,
            lookouts: OnceLock::new(),
            suspensions: Suspensions::watch(),
            lineage_news: watch::channel(0).0,
        }
    }

    /// A pseudo-random number for spreading load. Not for secrets.
    pub(super) fn roll(&self) -> u64 {
        // Each state has keys of its own.
        RandomState::new().hash_one(())
    }

    /// The deadline of a call that starts now.
    pub(super) fn deadline(&self) -> Instant {
        let now = Instant::now();
        // A deadline beyond the range of the clock counts as none.
        now.checked_add(self.config.deadline).unwrap_or(now + Duration::from_secs(1 << 30))
    }

    /// Time limit for an attempt to connect.
    pub(super) fn connect_max(&self) -> Duration {
        CONNECT_MAX.max(CONNECT_ROUND_TRIPS * self.config.round_trip)
    }

    /// The deadline of a call that started earlier. It starts again when the process resumes after
    /// a suspension.
    pub(super) fn renewed(&self, deadline: Instant) -> Instant {
        let resumed_at = self.suspensions.resumed_at();
        let again = resumed_at.and_then(|at| at.checked_add(self.config.deadline));
        again.map_or(deadline, |again| again.max(deadline))
    }

    /// The new deadline of a call that tries again after this pause, if the program waits on after
    /// this failure.
    pub(super) fn prolonged(&self, error: &ClientError, pause: Duration) -> Option<Instant> {
        let Handler(waits_on) = self.config.failed_attempt_handler.as_ref()?;
        waits_on(error).then(|| self.deadline() + pause)
    }

    /// Returns when a deadline has passed while the process ran.
    pub(super) async fn expired(&self, mut deadline: Instant) {
        loop {
            sleep_until(deadline).await;
            let renewed = self.renewed(deadline);
            if renewed == deadline {
                return;
            }
            deadline = renewed;
        }
    }

    /// The result of `work`, or `None` if the deadline comes first.
    pub(super) async fn within<T>(
        &self,
        deadline: Instant,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.expired(deadline) => None,
        }
    }

    fn route(&self, turn: usize, hint: Option<String>) -> Route {
        let backoff = Backoff { min: self.config.backoff_min, max: self.config.backoff_max };
        Route::new(self.config.servers.clone(), turn, hint, backoff)
    }

    /// The route of an append, starting at the known leader. Leader changes up to the returned
    /// epoch are not new to it.
    pub(super) fn route_to_leader(&self) -> (Route, Epoch) {
        let known = self.known.lock();
        // Without a known leader any server is tried, possibly an old leader.
        let epoch = known.leader.as_ref().map_or(Epoch::NONE, |_| known.epoch);
        (self.route(known.home, known.leader.clone()).for_leader(), epoch)
    }

    /// The protocol version of the server that a request for the leader reaches first, if the
    /// client is connected to it.
    pub(super) fn version_of_leader(&self) -> Option<u8> {
        let (route, _) = self.route_to_leader();
        self.known.lock().links.get(route.target()).map(|link| link.version())
    }

    /// The route to any node, starting with the server to which the client connected last.
    pub(super) fn route_home(&self) -> Route {
        let home = self.known.lock().home;
        self.route(home, None)
    }

    /// The route of a reader, starting with a random server.
    pub(super) fn route_anywhere(&self) -> Route {
        self.route(usize::try_from(self.roll() >> 33).unwrap_or(0), None)
    }

    /// Records that this address leads or has led in an epoch.
    pub(super) fn led(&self, address: &str, epoch: Epoch) {
        let mut known = self.known.lock();
        if epoch < known.epoch {
            return;
        }
        known.epoch = epoch;
        if known.leader.as_deref() != Some(address) {
            known.leader = Some(address.to_owned());
        }
    }

    /// Starts to watch the servers for leader changes.
    pub(super) fn watch_leaders(self: &Arc<Self>) {
        if self.config.servers.len() > 1 {
            let watch = |server: &String| watch_leaders(Arc::downgrade(self), server.clone());
            self.lookouts.get_or_init(|| self.config.servers.iter().map(watch).collect());
        }
    }

    /// Handles a leader change. Older ones are ignored.
    pub(super) fn hear(&self, heard: LeaderChange) {
        let mut known = self.known.lock();
        // In the same epoch the known address stays. It may have acknowledged an append, and is
        // then reachable from here.
        if heard.epoch > known.epoch {
            known.leader = Some(heard.address.clone());
            known.epoch = heard.epoch;
        }
        drop(known);
        self.news.send_if_modified(|news| {
            let is_newer = news.as_ref().is_none_or(|news| heard.epoch > news.epoch);
            if is_newer {
                *news = Some(heard);
            }
            is_newer
        });
    }

    /// Returns when a node other than `target` leads in a later epoch.
    pub(super) async fn another_leads(&self, target: &str, epoch: Epoch) -> LeaderChange {
        let mut news = self.news.subscribe();
        let leads_elsewhere = |news: &Option<LeaderChange>| {
            news.as_ref().is_some_and(|news| news.epoch > epoch && news.address != target)
        };
        let heard = news.wait_for(leads_elsewhere).await.map(|news| news.clone());
        match heard {
            Ok(Some(news)) => news,
            // The sender is dropped only with the client.
            _ => pending().await,
        }
    }

    /// Handles a failed append to `target`: the route of that append now has the best guess at the
    /// leader, unless another leader was announced meanwhile.
    pub(super) fn led_no_more(&self, target: &str, route: &Route) {
        let mut known = self.known.lock();
        if known.leader.as_deref().is_none_or(|leader| leader == target) {
            known.leader = route.hint.clone();
        }
    }

    /// Advances the route after a failure, and returns the pause before the next attempt. If the
    /// address has several nodes, the next connection goes to another one, unless that happened
    /// less than `LEAVE_INTERVAL` ago.
    pub(super) fn failed(&self, route: &mut Route, error: &ClientError) -> Duration {
        let target = route.target().to_owned();
        let wait = route.failed(error, self.roll());
        let mut known = self.known.lock();
        let was_left = known.left.get(&target).is_some_and(|at| at.elapsed() < LEAVE_INTERVAL);
        let is_linked = known.links.contains_key(&target);
        // The next server may have the same name.
        if route.hint.is_none() && !was_left && is_linked && self.dial.has_others(&target) {
            known.links.remove(&target);
            known.logs.forget(&target);
            known.left.insert(target, Instant::now());
        }
        wait
    }

    /// Pauses, then continues with the next target of the route. Renews the deadline after a
    /// suspension, and while the program waits on.
    ///
    /// # Errors
    /// The given error, if the deadline comes first.
    pub(super) async fn pause(
        &self,
        route: &mut Route,
        error: ClientError,
        deadline: &mut Instant,
    ) -> Result<(), ClientError> {
        let wait = self.failed(route, &error);
        let prolonged = self.prolonged(&error, wait);
        *deadline = prolonged.unwrap_or_else(|| self.renewed(*deadline));
        if Instant::now() + wait >= *deadline {
            return Err(route.last_error(error));
        }
        sleep(wait).await;
        Ok(())
    }

    /// Connects to one of the servers.
    ///
    /// # Errors
    /// [`ClientError::Unreachable`] if no server was reached before `deadline`, or if no server can
    /// be reached by trying again.
    pub(super) async fn reach(
        &self,
        route: &mut Route,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        let tried = Tried::default();
        slow_connect::watch(&self.config, &tried, self.try_all(route, deadline, &tried)).await
    }

    async fn try_all(
        &self,
        route: &mut Route,
        mut deadline: Instant,
        tried: &Tried,
    ) -> Result<(), ClientError> {
        let servers = &self.config.servers;
        // Consecutive servers that will never be reached.
        let mut hopeless = 0;
        loop {
            let target = route.target().to_owned();
            if tried.lock().0 != target {
                *tried.lock() = (target.clone(), None);
            }
            // An unreachable server must leave time for the others.
            let half = deadline.saturating_duration_since(Instant::now()) / 2;
            let until = if servers.len() > 1 { Instant::now() + half } else { deadline };
            let linked = self.link_first(route, until).await;
            let Err(failure) = linked else { return Ok(()) };
            tried.lock().1 = Some(failure.text.clone());
            let cause = failure.cause;
            hopeless = if cause == Cause::Temporary { 0 } else { hopeless + 1 };
            let error = unreachable(&target, failure);
            let paused = if hopeless >= servers.len() {
                Err(error)
            } else {
                self.pause(route, error, &mut deadline).await
            };
            if let Err(error) = paused {
                let text = match error {
                    ClientError::Unreachable { text, .. } => text,
                    error => error.to_string(),
                };
                let is_refused = cause == Cause::Refused && hopeless >= servers.len();
                let servers = servers.clone();
                return Err(ClientError::Unreachable { servers, text, is_refused });
            }
        }
    }

    /// Connects to the target of the route. If that does not answer soon, the first other server
    /// that does becomes the target.
    async fn link_first(&self, route: &mut Route, until: Instant) -> Result<(), NoLink> {
        let target = route.target().to_owned();
        let mut linked = pin!(self.link(&target, until));
        let soon = SOON.max(SOON_ROUND_TRIPS * self.config.round_trip);
        if let Ok(linked) = timeout(soon, linked.as_mut()).await {
            return linked.map(drop);
        }
        let others = async {
            for server in self.config.servers.iter().filter(|server| **server != target) {
                if self.link(server, until.min(Instant::now() + 2 * soon)).await.is_ok() {
                    return server;
                }
            }
            pending().await
        };
        tokio::select! {
            biased;
            linked = linked => linked.map(drop),
            server = others => {
                route.turn_to(server);
                Ok(())
            }
        }
    }

    /// Returns a connection to this address before `deadline`.
    async fn link(&self, address: &str, deadline: Instant) -> Result<Arc<dyn Link>, NoLink> {
        let known = self.known.lock().links.get(address).cloned();
        match known {
            Some(link) => Ok(link),
            None => self.connect(address, deadline).await,
        }
    }

    /// Connects. If another call is connecting to the same address, waits for it and uses its
    /// result.
    async fn connect(&self, address: &str, deadline: Instant) -> Result<Arc<dyn Link>, NoLink> {
        let text = "it did not answer in time";
        let late = || NoLink { text: text.to_owned(), cause: Cause::Temporary };
        let asked = Instant::now();
        let turn = Arc::clone(self.known.lock().turns.entry(address.to_owned()).or_default());
        let mut last = timeout_at(deadline, turn.lock()).await.map_err(|_| late())?;
        if let Some(link) = self.known.lock().links.get(address) {
            return Ok(Arc::clone(link));
        }
        if let Some((failure, _)) = last.as_ref().filter(|(_, failed)| *failed >= asked) {
            return Err(failure.clone());
        }
        let until = Instant::now() + self.connect_max();
        let connected = timeout_at(deadline.min(until), self.dial.connect(address)).await;
        let link = match connected {
            // Other calls may have more time.
            Err(_) if deadline < until => return Err(late()),
            connected => connected.unwrap_or_else(|_| Err(late())),
        };
        let link = link.inspect_err(|failure| *last = Some((failure.clone(), Instant::now())))?;
        let mut known = self.known.lock();
        if let Some(home) = self.config.servers.iter().position(|server| server == address) {
            known.home = home;
        }
        known.links.insert(address.to_owned(), Arc::clone(&link));
        Ok(link)
    }

    fn forget(&self, address: &str, link: &Arc<dyn Link>) {
        let mut known = self.known.lock();
        if known.links.get(address).is_some_and(|there| Arc::ptr_eq(there, link)) {
            known.links.remove(address);
            known.logs.forget(address);
        }
    }

    /// Exchanges with a server what both know of the lineages of its log, if the client has news
    /// for it.
    ///
    /// # Errors
    /// The server has not taken the news, so it must not be used yet.
    pub(super) async fn tell_lineages(
        &self,
        address: &str,
        link: &Arc<dyn Link>,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        // The first answer names the log. Then there may be news about that.
        for _ in 0..2 {
            let news = self.known.lock().logs.news_for(address);
            let news = news.filter(|_| link.version() >= LINEAGES_VERSION);
            let Some(news) = news else { return Ok(()) };
            let is_needed = news.known.len() > 1;
            let frame = encode_request(&Request::Lineages(news.clone()));
            let until = deadline.min(Instant::now() + self.connect_max());
            let lane = timeout_at(until, link.open()).await;
            let answer = match lane {
                Ok(Ok(lane)) => self.ask_on(lane, address, frame, until).await,
                _ => Err(ClientError::retryable(format!("{address} does not answer"))),
            };
            match answer {
                // It has no log yet, and is asked again later.
                Ok(Response::Lineages(theirs)) if theirs.log_id == 0 => return Ok(()),
                Ok(Response::Lineages(theirs)) => {
                    let mut known = self.known.lock();
                    if known.logs.handle_answer(address, &news, theirs) {
                        // Epochs of different lineages cannot be compared.
                        known.leader = None;
                        known.epoch = Epoch::NONE;
                        self.news.send_replace(None);
                        self.lineage_news.send_modify(|count| *count += 1);
                    }
                }
                Err(error) if is_needed => return Err(error.into_undone()),
                _ => return Ok(()),
            }
        }
        Ok(())
    }

    /// Tells a connected server what is new.
    pub(super) async fn pass_on_lineages(&self, address: &str) {
        let link = self.known.lock().links.get(address).cloned();
        if let Some(link) = link {
            // After an error, the next lane tells it.
            let _ = self.tell_lineages(address, &link, Instant::now() + self.connect_max()).await;
        }
    }

    /// The id of the log that this server has, if it tells that.
    pub(super) fn log_of(&self, address: &str) -> Option<u128> {
        self.known.lock().logs.log_of(address)
    }

    /// Opens a lane to this address.
    ///
    /// # Errors
    /// The address was not reached before `deadline`. Nothing was sent.
    pub(super) async fn lane(&self, address: &str, deadline: Instant) -> Result<Lane, ClientError> {
        let mut has_broken = false;
        let text = loop {
            let link = self.link(address, deadline).await;
            let link = link.map_err(|failure| unreachable(address, failure))?;
            self.tell_lineages(address, &link, deadline).await?;
            let until = deadline.min(Instant::now() + OPEN_MAX);
            let broke = match timeout_at(until, link.open()).await {
                Ok(Ok(lane)) => return Ok(lane),
                Ok(Err(text)) => Some(text),
                Err(_) => None,
            };
            self.forget(address, &link);
            match broke {
                Some(text) if has_broken => break text,
                // An old connection may have broken long ago, which says nothing about the server.
                Some(_) => has_broken = true,
                None if until == deadline => break "no lane could be opened in time".to_owned(),
                None => {}
            }
        };
        Err(unreachable(address, NoLink { text, cause: Cause::Temporary }))
    }

    /// Closes all connections.
    pub(super) async fn close(&self) {
        self.known.lock().links.clear();
        self.dial.close().await;
    }
}

fn unreachable(address: &str, NoLink { text, cause }: NoLink) -> ClientError {
    let servers = vec![address.to_owned()];
    let is_refused = cause == Cause::Refused;
    ClientError::Unreachable { servers, text, is_refused }
}

#[cfg(test)]
mod tests;
