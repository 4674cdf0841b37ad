//! The nodes of the cluster as Kafka's clients see them: brokers with addresses, and the leader of
//! each log.
//!
//! Each node publishes its zone and the addresses of its listeners in its status, where the others
//! fetch them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairnlog_replication::{Role, Status};
use cairnlog_server::frontend::{IN_SYNC_MS, NodeMonitor};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::time::{Instant, sleep};

/// The key of the listeners in the status field `advertised`.
pub const PROTOCOL: &str = "kafka";
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for a status while clients wait for it.
const QUICK_STATUS_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a request waits for an election. Some clients give up after a few quick errors.
const ELECTION_WAIT: Duration = Duration::from_secs(3);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Where clients reach a broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: i32,
}

impl Address {
    /// Parses `host:port`. An IPv6 address loses its brackets.
    pub(super) fn parse(text: &str) -> Option<Address> {
        let (host, port) = text.rsplit_once(':')?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        Some(Address { host, port: port.parse::<u16>().ok()?.into() })
    }
}

/// What this node knows about the listeners of the others.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) monitor: NodeMonitor,
    /// The zone of this node, which clients know as its rack.
    pub(super) zone: Option<String>,
    peers: Mutex<BTreeMap<u64, Peer>>,
    /// The epoch of each log with a leader, at the last [`Cluster::check_peers`].
    checked_epochs: AsyncMutex<BTreeMap<u32, u64>>,
    /// Counts the views, so that the other brokers take turns as `View::guessed_leader`.
    views: AtomicUsize,
    /// Since when no log has had a leader, as [`Cluster::refresh`] has observed. `None` while one
    /// has.
    leaderless_since: watch::Sender<Option<Instant>>,
}

/// What the last status of another node has said.
#[derive(Debug)]
struct Peer {
    addresses: Vec<Address>,
    /// Whether it has responded to the last request for its status.
    is_up: bool,
    /// Whether it led log 1 in its last status.
    leads: bool,
    zone: Option<String>,
    /// The logs in which it was ready in its last status.
    ready_logs: BTreeSet<u32>,
    /// For each log that it led in its last status: the members in sync, including itself.
    in_sync: BTreeMap<u32, Vec<u64>>,
}

impl Peer {
    fn of(status: &Status) -> Peer {
        let mut peer = Peer {
            addresses: status
                .kafka_addresses()
                .iter()
                .filter_map(|text| Address::parse(text))
                .collect(),
            is_up: true,
            leads: status.is_leader(),
            zone: status.zone.clone(),
            ready_logs: BTreeSet::new(),
            in_sync: BTreeMap::new(),
        };
        for (number, log) in status.all_logs() {
            if log.is_ready {
                peer.ready_logs.insert(number);
            }
            if log.is_leader() {
                let members = followers_in_sync(log).chain([log.node_id]);
                peer.in_sync.insert(number, members.collect());
            }
        }
        peer
    }
}

/// The cluster at one moment, for the clients of one listener.
pub(super) struct View {
    pub(super) own_id: i32,
    /// The nodes that can serve clients, including this one.
    pub(super) brokers: BTreeMap<i32, Address>,
    /// The zones of the brokers that have one.
    zones: BTreeMap<i32, String>,
    pub(super) status: Status,
    /// The other broker to which clients are sent for a log without a leader. This node may be cut
    /// off from a healthy majority, so clients must not stay with it.
    guessed_leader: Option<i32>,
}

impl Cluster {
    pub(super) fn new(monitor: NodeMonitor) -> Cluster {
        Cluster {
            zone: monitor.status().and_then(|status| status.zone),
            monitor,
            peers: Mutex::default(),
            checked_epochs: AsyncMutex::default(),
            views: AtomicUsize::new(0),
            leaderless_since: watch::Sender::new(None),
        }
    }

    /// Fetches the addresses of the other nodes. Returns the replicas that have no listener.
    pub(super) async fn refresh(&self) -> Vec<u64> {
        let is_leaderless = self.is_leaderless();
        self.leaderless_since.send_if_modified(|since| {
            let before = *since;
            *since = is_leaderless.then(|| before.unwrap_or_else(Instant::now));
            *since != before
        });
        self.fetch_peers(STATUS_TIMEOUT).await
    }

    /// Finds out which nodes are up, once after each election. The response that names a new leader
    /// must not list the dead one. librdkafka would keep requests queued for it, and would not
    /// connect to it for up to 10 s after its return.
    async fn check_peers(&self) {
        let mut checked = self.checked_epochs.lock().await;
        let epochs = epochs_with_leader(&self.status());
        if *checked != epochs {
            self.fetch_peers(QUICK_STATUS_TIMEOUT).await;
            *checked = epochs;
        }
    }

    fn has_checked_peers(&self, status: &Status) -> bool {
        self.checked_epochs.try_lock().is_ok_and(|checked| *checked == epochs_with_leader(status))
    }

    async fn fetch_peers(&self, time_limit: Duration) -> Vec<u64> {
        let statuses = self.monitor.peer_statuses(time_limit).await;
        let mut peers = self.peers.lock();
        peers.retain(|id, _| statuses.keys().any(|node| node.get() == *id));
        let mut without_listener = Vec::new();
        for (node, status) in statuses {
            let Ok(status) = status else {
                peers.entry(node.get()).and_modify(|peer| peer.is_up = false);
                continue;
            };
            let peer = Peer::of(&status);
            if peer.addresses.is_empty() && !status.is_witness() {
                without_listener.push(node.get());
            }
            peers.insert(node.get(), peer);
        }
        without_listener
    }

    /// The cluster for a client of the listener with this index, which has reached this node at
    /// `own_address`.
    pub(super) fn view(&self, listener: usize, own_address: &Address) -> View {
        let status = self.monitor.status().unwrap_or_default();
        let own_id = broker_id(status.node_id);
        let leaders: BTreeSet<u64> = status.all_logs().filter_map(|(_, log)| log.leader).collect();
        let lacks_leader = status.all_logs().any(|(_, log)| trusted_leader(log).is_none());
        let mut brokers = BTreeMap::from([(own_id, own_address.clone())]);
        let mut zones = BTreeMap::new();
        zones.extend(self.zone.clone().map(|zone| (own_id, zone)));
        for (id, peer) in self.peers.lock().iter() {
            if let Some(address) = peer.addresses.get(listener)
                && (peer.is_up || leaders.contains(id) || lacks_leader)
            {
                brokers.insert(broker_id(*id), address.clone());
                zones.extend(peer.zone.clone().map(|zone| (broker_id(*id), zone)));
            }
        }
        let others: Vec<i32> = brokers.keys().copied().filter(|id| *id != own_id).collect();
        let turn = self.views.fetch_add(1, Ordering::Relaxed).checked_rem(others.len());
        View { own_id, brokers, zones, status, guessed_leader: turn.map(|turn| others[turn]) }
    }

    /// For each log: the other brokers in `zone` that are ready, and are members in sync. They have
    /// a listener with this index.
    pub(super) fn replicas_in(&self, zone: &str, listener: usize) -> BTreeMap<u32, Vec<i32>> {
        let mut candidates = BTreeSet::new();
        for (id, peer) in self.peers.lock().iter() {
            if peer.is_up && peer.zone.as_deref() == Some(zone) && listener < peer.addresses.len() {
                candidates.extend(peer.ready_logs.iter().map(|log| (*log, *id)));
            }
        }
        let mut replicas = BTreeMap::new();
        // Most Fetch requests return here, which saves the cost of building the status.
        if candidates.is_empty() {
            return replicas;
        }
        for (number, log) in self.status().all_logs() {
            let mut members = self.others_in_sync(number, log);
            members.retain(|id| candidates.contains(&(number, *id)));
            replicas.insert(number, members.into_iter().map(broker_id).collect());
        }
        replicas
    }

    /// The members of a log that its leader takes for in sync. This node may be left out.
    fn others_in_sync(&self, number: u32, log: &Status) -> Vec<u64> {
        if log.role == Role::Leader {
            return followers_in_sync(log).collect();
        }
        let peers = self.peers.lock();
        let leader = trusted_leader(log).and_then(|id| peers.get(&id)).filter(|peer| peer.is_up);
        leader.and_then(|leader| leader.in_sync.get(&number)).cloned().unwrap_or_default()
    }

    /// Like [`Cluster::view`], but waits for a while if log 1 has no leader, or if the address of
    /// that leader was never fetched.
    pub(super) async fn view_with_leader(&self, listener: usize, own_address: &Address) -> View {
        let deadline = self.leaderless_since.borrow().unwrap_or_else(Instant::now) + ELECTION_WAIT;
        loop {
            let view = self.view(listener, own_address);
            let is_known =
                |id: u64| id == view.status.node_id || self.peers.lock().contains_key(&id);
            let has_leader = trusted_leader(&view.status).is_some_and(is_known);
            if has_leader && !self.has_checked_peers(&view.status) {
                self.check_peers().await;
                return self.view(listener, own_address);
            }
            if has_leader {
                return view;
            }
            if Instant::now() >= deadline {
                // Changing guesses would make clients drop their connection to a healthy leader.
                let reached = self.reached_leader().filter(|id| view.brokers.contains_key(id));
                return View { guessed_leader: reached.or(view.guessed_leader), ..view };
            }
            sleep(ELECTION_POLL_INTERVAL).await;
        }
    }

    /// Completes when this node has known no leader for longer than an election takes. Its clients
    /// should then try another node, instead of waiting here.
    pub(super) async fn stranded(&self) {
        let mut since = self.leaderless_since.subscribe();
        loop {
            let found = since.wait_for(Option::is_some).await.ok().and_then(|since| *since);
            let is_overdue = found.is_some_and(|since| since.elapsed() >= ELECTION_WAIT);
            if is_overdue && self.reached_leader().is_none() && self.is_leaderless() {
                return;
            }
            sleep(ELECTION_POLL_INTERVAL).await;
        }
    }

    /// The peer that is up and says that it leads log 1. This node distrusts its own knowledge of
    /// the leader while it is not ready, as with a full disk, but can still forward requests there.
    fn reached_leader(&self) -> Option<i32> {
        let peers = self.peers.lock();
        peers.iter().find(|(_, peer)| peer.is_up && peer.leads).map(|(id, _)| broker_id(*id))
    }

    fn is_leaderless(&self) -> bool {
        self.status().all_logs().all(|(_, log)| trusted_leader(log).is_none())
    }

    pub(super) fn status(&self) -> Status {
        self.monitor.status().unwrap_or_default()
    }
}

impl View {
    /// The broker to which clients should send the requests for a log. If its leader has no
    /// listener, that is this node, which forwards them.
    pub(super) fn broker_for(&self, log: u32) -> i32 {
        self.leader_of(log).unwrap_or(self.own_id)
    }

    /// The leader of a log, if it has a listener, or a guess if this node knows no leader.
    pub(super) fn leader_of(&self, log: u32) -> Option<i32> {
        let Some(leader) = trusted_leader(self.status_of(log)?) else { return self.guessed_leader };
        let id = broker_id(leader);
        self.brokers.contains_key(&id).then_some(id)
    }

    pub(super) fn rack_of(&self, broker: i32) -> Option<String> {
        self.zones.get(&broker).cloned()
    }

    /// Whether another broker is known to coordinate the groups.
    pub(super) fn has_other_coordinator(&self) -> bool {
        let leader = trusted_leader(&self.status).map(broker_id);
        leader.is_some_and(|id| id != self.own_id && self.brokers.contains_key(&id))
    }

    /// The nodes that store a log.
    pub(super) fn replicas_of(&self, log: u32) -> Vec<i32> {
        let members = self.status_of(log).into_iter().flat_map(|status| &status.members);
        let mut replicas: BTreeSet<i32> = members.copied().map(broker_id).collect();
        if replicas.is_empty() || self.status.role == Role::Witness {
            replicas.insert(self.broker_for(log));
        }
        replicas.into_iter().collect()
    }

    /// The id of log 1, which is the same on all brokers and after restarts. Clients check that.
    pub(super) fn cluster_id(&self) -> Option<String> {
        self.status.log_id.map(|id| format!("{id:032x}"))
    }

    fn status_of(&self, log: u32) -> Option<&Status> {
        self.status.all_logs().find(|(number, _)| *number == log.max(1)).map(|(_, status)| status)
    }
}

/// The followers that this leader takes for in sync.
fn followers_in_sync(leader: &Status) -> impl Iterator<Item = u64> {
    let in_sync = leader.followers.iter().filter(|one| one.connected && one.behind_ms < IN_SYNC_MS);
    in_sync.map(|follower| follower.node_id)
}

fn epochs_with_leader(status: &Status) -> BTreeMap<u32, u64> {
    let led = status.all_logs().filter(|(_, log)| trusted_leader(log).is_some());
    led.map(|(number, log)| (number, log.epoch)).collect()
}

/// The leader of a log, unless this node's knowledge may be stale. A follower remembers its last
/// leader after losing it, but is then not ready.
fn trusted_leader(log: &Status) -> Option<u64> {
    log.leader.filter(|_| log.role == Role::Leader || log.is_ready)
}

/// The id of a node in Kafka's protocol, which has only 31 bits. `serve` refuses `--kafka` on a
/// node with a greater id.
fn broker_id(node: u64) -> i32 {
    i32::try_from(node).unwrap_or(i32::MAX)
}
