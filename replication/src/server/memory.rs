//! Limits the memory of all clients together.
//!
//! Owns the limit and its division. Each connection has a part of its own, so that it can always
//! make progress.
//! The rest is given out in order of requests. The server does not read from a client that waits
//! for memory, or does not answer it, so its stream fills up. Other nodes do not use this memory.
//!
//! Clients hold these shares of the limit for as long as they like. In parts of 32:
//!
//! | parts | for |
//! | --- | --- |
//! | 12 | connections: [`CONNECTION_BYTES`] each |
//! | 5 | larger windows and further lanes |
//! | 4 | requests: frames and unanswered appends, and an eighth of it for the records of frames that have arrived |
//! | 4 | answers that were not sent |
//!
//! The other 7 parts are for reading from the disk, which waits for no client.
//!
//! Invariants
//!  M1. There is no deadlock: a task that waits for a share holds nothing of that share. A request
//!      takes memory for its frame, then for its records, then the room of the log. The share of
//!      its log comes before the common one. Reading and answers are independent of these. (By the
//!      callers; test `a_storm_stays_below_the_bound` of the command line.)
//!  M2. Appends that wait for a quorum do not block reads, and reads do not block appends: they
//!      have separate shares.
//!  M3. A client is disconnected if it holds memory that others need, and sends or reads less than
//!      128 KiB in [`IDLE_CHECKS_MAX`] s (same test).
//!  M4. If there are several logs, the requests to one of them hold at most half of their share, or
//!      one longer frame (test `one_log_leaves_memory_for_the_others`).
//!
//! Bounds: this is one. A frame longer than its share uses all of it.
//! Units: bytes.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch::Receiver;
use tokio::sync::{OwnedSemaphorePermit as Permit, Semaphore};
use tokio::time::timeout;

use crate::events::queue::EventSink;
use crate::events::{Event, EventKind};
use crate::node::KnownLogs;
use crate::node::config::ServerConfig;
use crate::transport::{CLIENT_WINDOW_BYTES_MIN, ClientConnection, LOG_MAX, TransportError};
use crate::wire::request::RECORDS_MAX;

/// Memory of each connection for frames and appends, and the same again for answers.
const OWN_BYTES: usize = 16 << 10;
/// Memory of an idle lane: its tasks, and the bytes of an incomplete frame.
const LANE_BYTES: usize = 16 << 10;
const LANES_OWN: usize = 2;
/// Memory of a connection, in windows: one for sent bytes, and two for received ones, whose packets
/// may be twice as large.
const WINDOW_SHARES: usize = 3;
#[expect(clippy::cast_possible_truncation, reason = "16 KiB")]
const WINDOW_BYTES_MIN: usize = CLIENT_WINDOW_BYTES_MIN as usize;
/// Memory that each connection always has.
const CONNECTION_BYTES: usize =
    WINDOW_SHARES * WINDOW_BYTES_MIN + 2 * OWN_BYTES + LANES_OWN * LANE_BYTES;
/// The window of a new connection is at most the free window memory divided by this, but never
/// below the minimum.
const WINDOWS_DIVISOR: usize = 6;
/// Memory of an append until it is answered.
const PENDING_APPEND_BYTES: usize = 256;
/// Fewest bytes of a record in a frame, and its overhead outside of the frame.
const RECORD_BYTES_MIN: usize = 8;
const RECORD_BYTES: usize = 48;
/// A batch of short records, and the overhead of one long record.
const USUAL_BATCH_BYTES: usize = 1 << 20;
/// Interval between two checks of a client that holds memory which others need, and the number of
/// checks before it is disconnected.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_CHECKS_MAX: u32 = 5;
/// A client that transfers less than this between two checks counts as idle. Frames and answers are
/// transferred in parts of this size.
pub(super) const PART_BYTES: usize = 128 << 10;
/// The same, in packets.
const PART_PIECES: u64 = 100;
/// Usual size of long answers, and the memory for reading one while another one is sent.
const ANSWER_BYTES: usize = 512 << 10;
const AHEAD_BYTES: usize = 4 * ANSWER_BYTES + USUAL_BATCH_BYTES;

/// A share of the memory. Tasks get it in the order of their requests.
#[derive(Debug)]
struct Share {
    free: Arc<Semaphore>,
    bytes: usize,
    /// Has a clone for each task that waits.
    waiting: Arc<()>,
}

impl Share {
    fn new(bytes: usize) -> Share {
        let bytes = bytes.min(Semaphore::MAX_PERMITS);
        Share { free: Arc::new(Semaphore::new(bytes)), bytes, waiting: Arc::default() }
    }

    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.min(self.bytes)).unwrap_or(u32::MAX)
    }

    fn try_take(&self, bytes: usize) -> Option<Permit> {
        Arc::clone(&self.free).try_acquire_many_owned(self.permits(bytes)).ok()
    }

    async fn take(&self, bytes: usize) -> Permit {
        let _waiting = Arc::clone(&self.waiting);
        let taken = Arc::clone(&self.free).acquire_many_owned(self.permits(bytes)).await;
        taken.expect("the semaphore is never closed")
    }

    fn is_wanted(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
    }
}

/// Memory to read an answer: the batch and the answer, each of which may be one long record.
fn read_bytes(record_bytes_max: usize) -> usize {
    2 * (record_bytes_max + USUAL_BATCH_BYTES)
}

/// The share for requests.
struct Requests {
    frames: Share,
    /// Records outside of their frames. A frame gets this memory when it has arrived, so slow
    /// clients hold none.
    records: Share,
}

impl Requests {
    fn new(bytes: usize) -> Requests {
        Requests { frames: Share::new(bytes - bytes / 8), records: Share::new(bytes / 8) }
    }
}

/// Releases what is over this size.
fn keep(permits: &mut [Permit], bytes: usize) {
    for permit in permits {
        drop(permit.split(permit.num_permits().saturating_sub(bytes)));
    }
}

/// See the module.
pub(super) struct ClientMemory {
    bytes_max: u64,
    connections: Share,
    /// Larger windows, and the third and later lanes of connections.
    further: Share,
    requests: Requests,
    /// Half of the requests for each log, if there are several.
    requests_of: BTreeMap<u32, Requests>,
    answers: Share,
    reads: Share,
    read_bytes: usize,
    /// Maximum window of a connection.
    window_bytes: usize,
    logs: Receiver<KnownLogs>,
}

impl ClientMemory {
    pub(super) fn new(config: &ServerConfig, logs: Receiver<KnownLogs>) -> ClientMemory {
        let bytes_max = config.client_memory_bytes;
        let part = usize::try_from(bytes_max / 32).unwrap_or(usize::MAX / 32);
        let read_bytes = read_bytes(config.engine.record_bytes_max);
        ClientMemory {
            bytes_max,
            connections: Share::new(12 * part),
            further: Share::new(5 * part),
            requests: Requests::new(4 * part),
            requests_of: (1..=LOG_MAX).map(|log| (log, Requests::new(2 * part))).collect(),
            answers: Share::new(4 * part),
            reads: Share::new(7 * part),
            read_bytes,
            window_bytes: usize::try_from(config.limits().window_bytes()).unwrap_or(usize::MAX),
            logs,
        }
    }

    /// The smallest limit that allows to append and read records of this length.
    pub(super) fn bytes_min(record_bytes_max: usize) -> u64 {
        // The other shares have room for such a record then. Rounded up to a multiple of 32.
        (32 * read_bytes(record_bytes_max) as u64 / 7).next_multiple_of(32)
    }

    /// For the status. The reserved memory is at least the used memory.
    pub(super) fn counters(&self) -> [(&'static str, &'static str, f64); 2] {
        let ClientMemory { connections, further, answers, reads, .. } = self;
        let Requests { frames, records } = &self.requests;
        let shares = [connections, further, frames, records, answers, reads];
        let used: usize =
            shares.iter().map(|share| share.bytes - share.free.available_permits()).sum();
        #[expect(clippy::cast_precision_loss, reason = "it does not matter for metrics")]
        let number = |bytes| bytes as f64;
        [
            ("client_memory_bytes", "Memory reserved for clients.", number(used as u64)),
            ("client_memory_max_bytes", "Limit of the memory for clients.", number(self.bytes_max)),
        ]
    }

    /// The common shares for requests to a log, in the order in which they are taken. `is_alone`:
    /// there is no other log.
    fn for_requests(&self, log: u32, is_alone: bool) -> impl Iterator<Item = &Requests> {
        let of_log = self.requests_of.get(&log).filter(|_| !is_alone);
        of_log.into_iter().chain([&self.requests])
    }

    /// Admits a client; `None` if there are too many.
    pub(super) fn admit(
        self: &Arc<ClientMemory>,
        connection: ClientConnection,
        event_sink: &Arc<EventSink>,
    ) -> Option<Arc<Client>> {
        let (window, held) = self.connect()?;
        connection.set_windows(window as u64);
        Some(Arc::new(Client {
            memory: Arc::clone(self),
            log: connection.log(),
            connection,
            event_sink: Arc::clone(event_sink),
            requests: Share::new(OWN_BYTES),
            answers: Share::new(OWN_BYTES),
            lanes: Share::new(LANES_OWN * LANE_BYTES),
            receiving: Arc::default(),
            _held: held,
        }))
    }

    /// The window of a new connection, and its memory.
    fn connect(&self) -> Option<(usize, (Permit, Option<Permit>))> {
        let own = self.connections.try_take(CONNECTION_BYTES)?;
        // One part is for lanes.
        let free = self.further.free.available_permits().saturating_sub(self.further.bytes / 5);
        let window = self.window_bytes.min(free / WINDOWS_DIVISOR).max(WINDOW_BYTES_MIN);
        let more = self.further.try_take(WINDOW_SHARES * (window - WINDOW_BYTES_MIN));
        Some((if more.is_some() { window } else { WINDOW_BYTES_MIN }, (own, more)))
    }
}

/// An admitted client.
pub(super) struct Client {
    memory: Arc<ClientMemory>,
    /// The log that it uses.
    log: u32,
    pub(super) connection: ClientConnection,
    event_sink: Arc<EventSink>,
    requests: Share,
    answers: Share,
    lanes: Share,
    /// Has a clone for each incomplete frame that has memory.
    pub(super) receiving: Arc<()>,
    _held: (Permit, Option<Permit>),
}

/// Memory of received appends until they are answered.
#[derive(Debug, Default)]
pub(super) struct RequestBudget {
    frames: Vec<Permit>,
    records: Vec<Permit>,
}

impl RequestBudget {
    /// Adds the memory of another append.
    pub(super) fn join(&mut self, other: RequestBudget) {
        self.frames.extend(other.frames);
    }

    /// Releases what so many records do not need.
    pub(super) fn keep_records(&mut self, count: usize) {
        keep(&mut self.records, count * RECORD_BYTES);
    }

    /// Releases the frames of appends whose records are in the log. Little memory remains until
    /// they are answered.
    pub(super) fn keep_for_answers(&mut self) {
        self.records.clear();
        keep(&mut self.frames, PENDING_APPEND_BYTES);
    }
}

/// Memory and limits for an answer.
#[derive(Debug)]
pub(super) struct ResponseBudget {
    _held: Permit,
    /// Records are added until the answer has this size. It has at most twice as many bytes: a
    /// longer record needs [`Client::long_response_budget`].
    pub(super) answer_bytes: usize,
    pub(super) holds: Holds,
}

/// What a client holds while the server waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holds {
    /// Only memory of its connection.
    Nothing,
    /// The memory of an incomplete frame. The client is not idle if it sends on other lanes.
    Frame,
    /// The memory of appends whose answers it has not read.
    Appends,
    /// The memory of an answer.
    Answer,
    /// The memory of two answers: the next one may be read while the first one is sent.
    Answers,
}

impl Client {
    /// Memory for a lane; waits until there is some.
    pub(super) async fn lane(&self) -> Permit {
        tokio::select! {
            biased;
            own = self.lanes.take(LANE_BYTES) => own,
            further = self.memory.further.take(LANE_BYTES) => further,
        }
    }

    fn shared(&self) -> impl Iterator<Item = &Requests> {
        let is_alone = self.memory.logs.borrow().0.logs.is_empty();
        self.memory.for_requests(self.log, is_alone)
    }

    /// Memory for a frame of this length; waits until there is some.
    pub(super) async fn request_budget(&self, length: usize) -> RequestBudget {
        if let Some(held) = self.try_request_budget(length) {
            return held;
        }
        let bytes = length + PENDING_APPEND_BYTES;
        let mut frames = Vec::new();
        let own = Some(&self.requests).filter(|_| bytes <= OWN_BYTES);
        let shared = self.shared().filter(|_| own.is_none()).map(|shared| &shared.frames);
        for share in own.into_iter().chain(shared) {
            frames.push(share.take(bytes).await);
        }
        RequestBudget { frames, records: Vec::new() }
    }

    /// Adds memory for the records of a long frame that has arrived; waits until there is some.
    pub(super) async fn add_records(&self, held: &mut RequestBudget, length: usize) {
        let records = (length / RECORD_BYTES_MIN).min(RECORDS_MAX);
        for shared in self.shared().filter(|_| length + PENDING_APPEND_BYTES > OWN_BYTES) {
            held.records.push(shared.records.take(records * RECORD_BYTES).await);
        }
    }

    /// Memory for a short frame, if it is available at once.
    pub(super) fn try_request_budget(&self, length: usize) -> Option<RequestBudget> {
        let bytes = Some(length + PENDING_APPEND_BYTES).filter(|bytes| *bytes <= OWN_BYTES)?;
        let own = self.requests.try_take(bytes).map(|held| vec![held]);
        let shared = || self.shared().map(|shared| shared.frames.try_take(bytes)).collect();
        let frames = own.or_else(shared)?;
        Some(RequestBudget { frames, records: Vec::new() })
    }

    /// Memory to read records; waits until there is some.
    pub(super) async fn read_budget(&self) -> Permit {
        self.memory.reads.take(self.memory.read_bytes).await
    }

    /// Memory for usual answers: long ones with reading ahead, or short ones if many clients read.
    pub(super) async fn response_budget(&self) -> ResponseBudget {
        let (held, answer_bytes, holds) = match self.memory.answers.try_take(AHEAD_BYTES) {
            Some(held) => (held, ANSWER_BYTES, Holds::Answers),
            None => (self.answers.take(OWN_BYTES).await, OWN_BYTES / 2, Holds::Nothing),
        };
        ResponseBudget { _held: held, answer_bytes, holds }
    }

    /// Memory for a long answer; waits until there is some.
    pub(super) async fn long_response_budget(&self, answer_bytes: usize) -> ResponseBudget {
        let held = self.memory.answers.take(answer_bytes).await;
        ResponseBudget { _held: held, answer_bytes, holds: Holds::Answer }
    }

    /// Waits for a client that sends or reads, and disconnects it if it is idle while others wait
    /// for what it holds.
    pub(super) async fn unless_idle<T>(
        &self,
        holds: Holds,
        doing: impl Future<Output = Result<T, TransportError>>,
    ) -> Result<T, TransportError> {
        let came = || if holds == Holds::Frame { self.connection.received_pieces() } else { 0 };
        let mut doing = pin!(doing);
        let mut checks = 0;
        let mut before = came();
        while checks < IDLE_CHECKS_MAX {
            if let Ok(done) = timeout(IDLE_CHECK_INTERVAL, &mut doing).await {
                return done;
            }
            let is_wanted = match holds {
                Holds::Nothing => false,
                Holds::Frame | Holds::Appends => self.shared().any(|of| of.frames.is_wanted()),
                Holds::Answer | Holds::Answers => self.memory.answers.is_wanted(),
            };
            let is_busy = came() >= before + PART_PIECES;
            before = if is_busy { came() } else { before };
            checks = if is_wanted && !is_busy { checks + 1 } else { 0 };
        }
        let why = "idle while it held memory that other clients needed: try again";
        let address = self.connection.remote_addr().to_string();
        self.event_sink.emit(Event::new(EventKind::ClientCutOff).text("address", address));
        self.connection.close(why);
        Err(TransportError::Closed(why.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: usize = 16 << 20;

    fn memory(bytes_max: u64) -> ClientMemory {
        let mut config = ServerConfig::new("").with_client_memory_bytes(bytes_max);
        config.engine.record_bytes_max = RECORD;
        ClientMemory::new(&config, tokio::sync::watch::channel(KnownLogs::default()).1)
    }

    fn used(share: &Share) -> usize {
        share.bytes - share.free.available_permits()
    }

    #[test]
    fn the_shares_add_up_to_the_limit() {
        for bytes_max in [ClientMemory::bytes_min(RECORD), 320 << 20, 1 << 30] {
            let memory = memory(bytes_max);
            let ClientMemory { connections, further, answers, reads, .. } = &memory;
            let Requests { frames, records } = &memory.requests;
            let shares = [connections, further, frames, records, answers, reads];
            let all: usize = shares.iter().map(|share| share.bytes).sum();
            assert!(all as u64 <= bytes_max, "{all} of {bytes_max}");
            assert!(reads.bytes >= memory.read_bytes);
            assert!(frames.bytes > RECORD + (1 << 19) && answers.bytes > RECORD);
            assert!(answers.bytes >= AHEAD_BYTES, "one client can read ahead");
            let shown = memory.counters().map(|(.., value)| value.to_string());
            assert_eq!(shown, ["0".to_owned(), bytes_max.to_string()]);
        }
        let clients = memory(320 << 20).connections.bytes / CONNECTION_BYTES;
        assert!(clients >= 1024, "as many as the transport takes");
        assert!(ClientMemory::bytes_min(RECORD) < 156 << 20, "as the reference says");
    }

    #[test]
    fn many_clients_get_further_lanes() {
        let memory = memory(320 << 20);
        let clients: Vec<_> = (0..200).map_while(|_| memory.connect()).collect();
        let lane = |_| memory.further.try_take(LANE_BYTES);
        let lanes: Vec<_> = clients.iter().map_while(lane).collect();
        assert_eq!((clients.len(), lanes.len()), (200, 200));
    }

    #[test]
    fn many_long_frames_fit() {
        let memory = memory(320 << 20);
        let take = |_| memory.requests.frames.try_take((512 << 10) + PENDING_APPEND_BYTES);
        assert_eq!((0..50).map_while(take).count(), 50);
    }

    /// M4.
    #[test]
    fn one_log_leaves_memory_for_the_others() {
        let memory = memory(320 << 20);
        let take_of = |log, is_alone, bytes| -> Option<Vec<Permit>> {
            memory.for_requests(log, is_alone).map(|of| of.frames.try_take(bytes)).collect()
        };
        let all = memory.requests.frames.bytes;
        let half = all / 2;
        drop(take_of(1, true, all).expect("the only log gets everything"));
        let take = |log, bytes| take_of(log, false, bytes);
        let held = take(2, half - 100).expect("half of the memory");
        assert!(take(2, 200).is_none());
        let other = take(1, half).expect("the other half");
        assert!(take(2, 200).is_none() && take(1, 200).is_none());
        drop((held, other));
        assert_eq!(used(&memory.requests.frames), 0);
    }

    #[tokio::test]
    async fn pending_appends_keep_little_memory() {
        let share = Share::new(100_000);
        let mut held = RequestBudget::default();
        for bytes in [10_000, 700, 20_000] {
            held.join(RequestBudget { frames: vec![share.take(bytes).await], records: Vec::new() });
        }
        held.records.push(share.take(4000).await);
        held.keep_records(10);
        assert_eq!(used(&share), 30_700 + 10 * RECORD_BYTES);
        held.keep_for_answers();
        assert_eq!(used(&share), 3 * PENDING_APPEND_BYTES);
        drop(held);
        assert_eq!(used(&share), 0);
    }

    #[tokio::test]
    async fn waiting_tasks_are_noticed() {
        let share = Share::new(1000);
        let held = share.take(80).await;
        assert!(share.try_take(1000).is_none() && !share.is_wanted());
        {
            // A request for more than the share gets all of it.
            let mut waiting = pin!(share.take(5000));
            tokio::select! {
                biased;
                _ = &mut waiting => panic!("there is not so much"),
                () = tokio::task::yield_now() => {}
            }
            assert!(share.is_wanted());
            drop(held);
            assert_eq!(waiting.await.num_permits(), 1000);
        }
        assert!(!share.is_wanted());
    }
}
