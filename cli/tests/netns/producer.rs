//! A client that appends numbered records at `quorum` until a test stops it, and keeps a journal.
//!
//! The check compares a log with the journal. An acknowledged record is stored once, at its LSN. It
//! may be stored once more for each attempt with an unknown outcome. Refused records are not
//! stored.
//!
//! Bounds: [`IN_FLIGHT`] appends; each ends by [`DEADLINE`]. Short records are a [`PAUSE`] apart.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cairnlog_replication::{
    Ack, AppendOptions, Appended, Client, ClientConfig, ClientError, Outcome,
};

use crate::common::replicas::{Cluster, NODES, by_lsn};
use crate::common::serving::{TIMEOUT, within};
use crate::netns::network::{HEALED, Host, Network};
use crate::netns::streams::MARK;

const IN_FLIGHT: usize = 32;
/// Slow enough to leave the machine to the nodes.
const PAUSE: Duration = Duration::from_millis(1);
/// For every call.
pub(crate) const DEADLINE: Duration = Duration::from_secs(2);
/// A call may exceed its deadline by this time on a busy machine.
const LATE: Duration = Duration::from_secs(10);

/// The known result of one record.
#[derive(Clone, Debug, Default)]
struct RecordState {
    acknowledged: Option<u64>,
    /// The number of attempts with an unknown outcome.
    unknown: usize,
}

/// The known results of all records.
#[derive(Default)]
struct Journal {
    fates: Vec<RecordState>,
    /// Records to send again.
    again: VecDeque<usize>,
    acknowledged: u64,
    unknown: u64,
    /// The longest call.
    longest: Duration,
}

impl Journal {
    /// Returns the number of the next record to send.
    fn next(&mut self) -> usize {
        self.again.pop_front().unwrap_or_else(|| {
            self.fates.push(RecordState::default());
            self.fates.len() - 1
        })
    }

    fn note(
        &mut self,
        number: usize,
        response: Result<Appended, ClientError>,
        replicas_min: usize,
    ) {
        match response {
            Ok(appended) => {
                assert_eq!(appended.ack, Ack::Quorum, "the requested level");
                assert!(appended.replicas.len() >= replicas_min, "{appended:?}");
                self.fates[number].acknowledged = Some(appended.lsns.start.get());
                self.acknowledged += 1;
            }
            Err(error) => {
                if error.outcome() == Outcome::Unknown {
                    self.fates[number].unknown += 1;
                    self.unknown += 1;
                }
                self.again.push_back(number);
            }
        }
    }
}

struct Shared {
    name: &'static str,
    record_bytes: usize,
    pause: Duration,
    /// The least number of nodes that must have an acknowledged record, while no disk is lost.
    replicas_min: usize,
    journal: Mutex<Journal>,
    stop: AtomicBool,
}

/// A running producer.
pub(crate) struct Producer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Producer {
    /// Starts a producer with short records on this host.
    pub(crate) fn start(cluster: &Cluster<Network>, name: &'static str, host: Host) -> Producer {
        Producer::begin(cluster, name, host, 100, PAUSE, 2)
    }

    /// Starts a producer with short records for a test that wipes disks, so one replica is enough.
    pub(crate) fn start_amid_losses(
        cluster: &Cluster<Network>,
        name: &'static str,
        host: Host,
    ) -> Producer {
        Producer::begin(cluster, name, host, 100, PAUSE, 1)
    }

    /// Starts a producer with records of this length, without pauses.
    pub(crate) fn with(
        cluster: &Cluster<Network>,
        name: &'static str,
        host: Host,
        record_bytes: usize,
    ) -> Producer {
        Producer::begin(cluster, name, host, record_bytes, Duration::ZERO, 2)
    }

    fn begin(
        cluster: &Cluster<Network>,
        name: &'static str,
        host: Host,
        record_bytes: usize,
        pause: Duration,
        replicas_min: usize,
    ) -> Producer {
        let journal = Mutex::default();
        let stop = AtomicBool::new(false);
        let shared = Arc::new(Shared { name, record_bytes, pause, replicas_min, journal, stop });
        let mut config = ClientConfig::new(&cluster.addresses);
        config.tls_folder = Some(cluster.certificates("client"));
        config.deadline = DEADLINE;
        let appending = Arc::clone(&shared);
        // The thread inherits the namespace of the host.
        let thread = cluster.placement.at(host, || {
            std::thread::spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
                runtime.unwrap().block_on(appending.run(&config));
            })
        });
        Producer { shared, thread: Some(thread) }
    }

    /// The number of acknowledged records.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.shared.journal.lock().unwrap().acknowledged
    }

    fn unknown(&self) -> u64 {
        self.shared.journal.lock().unwrap().unknown
    }

    /// Waits for this many more acknowledgements.
    pub(crate) fn wait_for(&self, records: u64, most: Duration) {
        let start = self.acknowledged();
        within(most, "acknowledgements", || match self.acknowledged() - start {
            more if more >= records => Ok(()),
            more => Err(format!("{}: {more} of {records}", self.shared.name)),
        });
    }

    /// Waits for an append with an unknown outcome.
    pub(crate) fn wait_for_doubt(&self) {
        let start = self.unknown();
        within(DEADLINE + LATE, "an outcome that is not known", || {
            if self.unknown() > start { Ok(()) } else { Err(format!("{start} so far")) }
        });
    }

    /// Retries until every record is acknowledged, then ends. Returns the journal.
    pub(crate) fn end(mut self) -> Known {
        self.shared.stop.store(true, Ordering::SeqCst);
        let thread = self.thread.take().unwrap();
        within(TIMEOUT, "the last acknowledgements", || {
            if thread.is_finished() { Ok(()) } else { Err(self.shared.name.to_owned()) }
        });
        thread.join().unwrap();
        let journal = std::mem::take(&mut *self.shared.journal.lock().unwrap());
        let Journal { acknowledged, unknown, longest, .. } = journal;
        let name = self.shared.name;
        println!("{name}: {acknowledged} acknowledged, {unknown} in doubt, longest {longest:?}");
        assert!(longest < DEADLINE + LATE, "{name}: a call took {longest:?}");
        assert!(acknowledged > 0, "{name} acknowledged nothing");
        let record_bytes = self.shared.record_bytes;
        Known { name, record_bytes, fates: journal.fates }
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        // The thread ends by itself soon.
        self.shared.stop.store(true, Ordering::SeqCst);
    }
}

impl Shared {
    fn is_done(&self) -> bool {
        self.stop.load(Ordering::SeqCst) && self.journal.lock().unwrap().again.is_empty()
    }

    async fn run(&self, config: &ClientConfig) {
        let started = Instant::now();
        while !self.is_done() {
            // The test has failed, and waits no longer.
            if self.stop.load(Ordering::SeqCst) && started.elapsed() > 4 * TIMEOUT {
                return;
            }
            // A new client each time, which has to find the leader again.
            let began = Instant::now();
            let client = Client::connect(config.clone()).await;
            self.took(began);
            let Ok(client) = client else { continue };
            self.append(&client).await;
            client.close().await;
        }
    }

    fn took(&self, since: Instant) {
        let mut journal = self.journal.lock().unwrap();
        journal.longest = journal.longest.max(since.elapsed());
    }

    /// Appends until an append fails or everything is acknowledged.
    async fn append(&self, client: &Client) {
        let options = AppendOptions::default();
        let Ok(mut appender) = client.appender(options).await else { return };
        let mut on_the_way: VecDeque<(usize, Instant)> = VecDeque::new();
        let mut failed = false;
        loop {
            while !failed && appender.in_flight() < IN_FLIGHT {
                if self.stop.load(Ordering::SeqCst) && self.is_done() {
                    break;
                }
                let number = self.journal.lock().unwrap().next();
                let record = line(self.name, number, self.record_bytes).into_bytes();
                if appender.submit(&[record]).await.is_err() {
                    self.journal.lock().unwrap().again.push_back(number);
                    failed = true;
                } else {
                    on_the_way.push_back((number, Instant::now()));
                }
                if self.pause > Duration::ZERO {
                    tokio::time::sleep(self.pause).await;
                }
            }
            let Some(response) = appender.next().await else { break };
            let (number, since) = on_the_way.pop_front().unwrap();
            self.took(since);
            failed |= response.is_err();
            self.journal.lock().unwrap().note(number, response, self.replicas_min);
        }
        assert!(on_the_way.is_empty(), "every append has ended");
    }
}

/// Records of this length are meant to fill a slow link, so nodes must fail to compress them.
pub(crate) const SLOW_RECORD_BYTES: usize = 16 << 10;

/// Letters without a repetition in reach of a compressor.
static NOISE: LazyLock<String> = LazyLock::new(|| {
    let mut state = 1_u64;
    let letters = (0..2 << 20).map(|_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        char::from(b'a' + state.to_le_bytes()[7] % 26)
    });
    letters.collect()
});

/// The record with this number.
fn line(name: &str, number: usize, bytes: usize) -> String {
    let head = format!("{name} {number} ");
    let rest = bytes.saturating_sub(head.len());
    if bytes != SLOW_RECORD_BYTES {
        return head + &"x".repeat(rest);
    }
    let start = number * bytes % (NOISE.len() - bytes);
    head + &NOISE[start..start + rest]
}

/// The journal of a client that has ended.
pub(crate) struct Known {
    name: &'static str,
    record_bytes: usize,
    fates: Vec<RecordState>,
}

impl Known {
    /// The number of attempts with an unknown outcome.
    pub(crate) fn in_doubt(&self) -> usize {
        self.fates.iter().map(|fate| fate.unknown).sum()
    }
}

/// Compares the records of a node with the journals. The log must also have each of the `others`
/// once.
fn check(records: &str, clients: &[&Known], others: &[&str]) {
    let log = by_lsn(records);
    let lsns: Vec<u64> = log.keys().copied().collect();
    assert_eq!(lsns, (1..=log.len() as u64).collect::<Vec<_>>(), "no gap");
    let mut places: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (lsn, record) in &log {
        places.entry(record).or_default().push(*lsn);
    }
    for client in clients {
        for (number, fate) in client.fates.iter().enumerate() {
            let record = line(client.name, number, client.record_bytes);
            let found = places.remove(&record[..]).unwrap_or_default();
            let is_there = fate.acknowledged.is_none_or(|lsn| found.contains(&lsn));
            let most = fate.unknown + usize::from(fate.acknowledged.is_some());
            let name = client.name;
            assert!(is_there && found.len() <= most, "{name} {number}: {fate:?}, found {found:?}");
        }
    }
    for other in others {
        assert_eq!(places.remove(other).map(|lsns| lsns.len()), Some(1), "{other}");
    }
    // Those are checked by `streams`.
    places.retain(|record, _| !record.starts_with(MARK) && !record.starts_with("{\"operation\":"));
    assert!(places.is_empty(), "a foreign record {:?}", places.keys().next());
}

/// The leader, if all nodes agree on it and on its epoch.
pub(crate) fn agreed_leader(cluster: &Cluster<Network>) -> Result<usize, String> {
    let statuses: Vec<_> = (1..=NODES).map(|number| cluster.status(number)).collect();
    let first = &statuses[0];
    let agrees = |key| statuses.iter().all(|status| status[key] == first[key]);
    let leader = statuses.iter().position(|status| status["role"] == "leader");
    match leader {
        Some(index) if agrees("epoch") && agrees("leader") => Ok(index + 1),
        _ => Err(format!("{statuses:?}")),
    }
}

/// Waits until all logs are equal, checks them against the journals, and compares the files.
pub(crate) fn compare(
    cluster: Cluster<Network>,
    leader: usize,
    clients: &[&Known],
    others: &[&str],
) {
    cluster.wait_until_equal_within(leader, HEALED);
    let log = cluster.read(leader);
    check(&log, clients, others);
    for number in 1..=NODES {
        assert!(cluster.read(number) == log, "node {number} has the same records as the leader");
    }
    cluster.stop_and_compare(leader);
}
