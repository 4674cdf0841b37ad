//! The streams of a cluster for a program in the process of a node, such as its HTTP server.
//! `by_name` finds the log that has one.
//!
//! Every node answers. It uses its own log where it can: appends and questions if it leads, reads
//! if it has the records. All else goes to the other nodes.
//!
//! Invariants
//!  H1. A read has every record that was acknowledged at `quorum` before it began, on any node.
//!                                                        test
//!                                                        `every_node_has_what_was_acknowledged` in
//!                                                        tests/node_streams.rs
//!  H2. A reader that waits is woken by records of its own stream only. see `node::watch`
//!  H3. A node that stops finishes what it has begun, and begins nothing new.
//!      test `a_stopping_node_finishes_appends`
//!  H4. Whatever takes a `StreamInfo` is about that stream, never about a later one of its name,
//!      and is refused only because of committed records.
//!          test `a_description_stays_with_its_stream` in tests/node_streams/responses.rs
//!
//! Bounds: one question to the leader at a time, for all reads that wait, and [`READS_MAX`] reads
//! of the log, which have a batch in memory each. Nothing takes longer than [`LONGEST`].

mod by_name;
mod folder;
mod horizon;
mod times;
mod work;

use std::collections::{BTreeMap, HashMap};
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

pub use self::folder::{FolderPlace, FolderReader, FolderRecord};
pub use cairnlog_engine::streams::StreamUse;
use cairnlog_engine::streams::{ReplicaStreams, StreamAppend, StreamError, StreamInfo};
use cairnlog_engine::{Epoch, Lsn, RecordRef};
use parking_lot::Mutex;
use tokio::runtime::{self, Handle};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::work::QUESTIONS_MAX;
use crate::admission::{Append, Content};
use crate::client::error::ClientError;
use crate::client::handle::Client;
use crate::client::options::Ack;
use crate::client::streams::{AppendedToStreams, StreamReadOptions, appended_of};
use crate::driver::handle::Event;
use crate::node::append::Responder;
use crate::node::leader::DEADLINE;
pub use crate::node::read::Cursor as StreamRecords;
use crate::node::read::look::Stopped;
pub use crate::node::read::watch::StreamWatch;
use crate::node::read::watch::StreamWatches;
use crate::node::read::{Reached, Take, check_id};
use crate::node::work::Turns;
use crate::node::{Log, Node};
use crate::protocol::node_id::NodeId;
use crate::server::Process;
use crate::wire::request::{Outcome, Sequence, Visibility};
use crate::wire::streams::{Committed, StreamRequest};

/// The same if this node leads, and a quorum or the disk does not answer.
const LONGEST: Duration = Duration::from_secs(12);
const READS_MAX: usize = 16;
/// Half of what the HTTP server has for requests.
const APPENDS_BYTES_MAX: usize = 64 << 20;
/// Pause before the log is open, and before a refused append is repeated.
const PAUSE: Duration = Duration::from_millis(200);

/// See the module documentation.
#[derive(Clone, Debug)]
pub struct NodeStreams(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// The node of one log. Weak, so that the log can be closed.
    node: Weak<Node>,
    /// The process, if this is log 1. Weak, so that the logs can be closed.
    process: Weak<Process>,
    /// The streams of the other logs that were used, by number.
    used: Mutex<BTreeMap<u32, NodeStreams>>,
    /// Runs their tasks.
    runtime: Handle,
    /// Reaches the other nodes.
    client: Client,
    uses: Mutex<Uses>,
    /// Locked while the leader is asked.
    answered: tokio::sync::Mutex<Option<Answered>>,
    watches: Arc<StreamWatches>,
    /// One for each runtime with callers, so that one wake-up of its thread answers many appends.
    answers: Mutex<HashMap<runtime::Id, Responder>>,
    lineage: OnceLock<u32>,
    reads: Arc<Semaphore>,
    turns: Turns,
    /// Of workers that wait.
    questions: Semaphore,
    /// Bytes of appends, if there are several logs. A disk that hangs leaves memory for the others.
    room: Semaphore,
    /// Ends with this.
    _telling: JoinSet<()>,
}

/// What the next question to the leader tells it.
#[derive(Debug, Default)]
struct Uses {
    streams: Vec<(String, StreamUse)>,
    /// Number of reads so far that needed an answer.
    reads: u64,
}

/// An answer of the leader, and the number of reads that had begun before the question.
type Answered = (u64, Result<Committed, ClientError>);

/// What was read of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamPart {
    /// The number of the next record.
    pub next_sequence: u64,
    /// The LSN of the last record that was read.
    pub last_lsn: Option<Lsn>,
    /// Whether there was no further record.
    pub is_at_end: bool,
    /// Whether there will never be one.
    pub is_closed: bool,
}

/// A record: its number, its LSN, its time in milliseconds since 1970, and its content.
pub(crate) type RecordOf<'a> = (u64, Lsn, u64, &'a [u8]);

impl NodeStreams {
    fn new(node: &Arc<Node>, process: Weak<Process>) -> NodeStreams {
        let mut telling = JoinSet::new();
        let watches = StreamWatches::spawn(node);
        if !node.site.config.is_witness() {
            telling.spawn(learn_commits(Arc::downgrade(node), Arc::clone(&watches)));
        }
        NodeStreams(Arc::new(Inner {
            node: Arc::downgrade(node),
            process,
            used: Mutex::default(),
            runtime: Handle::current(),
            client: node.client().clone(),
            uses: Mutex::default(),
            answered: tokio::sync::Mutex::default(),
            watches,
            answers: Mutex::default(),
            lineage: OnceLock::new(),
            reads: Arc::new(Semaphore::new(READS_MAX)),
            turns: Turns::default(),
            questions: Semaphore::new(QUESTIONS_MAX),
            room: Semaphore::new(APPENDS_BYTES_MAX),
            _telling: telling,
        }))
    }

    /// The node, unless it stops.
    fn node(&self) -> Result<Arc<Node>, ClientError> {
        let running = |node: &Arc<Node>| !*node.site.ending.borrow();
        self.0.node.upgrade().filter(running).ok_or_else(stopping)
    }

    /// A mark of a log's lineage, for readers that keep an LSN: after a `rollback` or `restore`,
    /// the log may have another record there. 0 for a node without a log.
    #[must_use]
    pub fn lineage(&self, log: u32) -> u32 {
        let Ok(of_log) = self.of(log) else { return 0 };
        let known = of_log.0.lineage.get().copied();
        let look = || {
            let lineage = of_log.0.node.upgrade()?.log()?.lineage();
            Some(*of_log.0.lineage.get_or_init(|| lineage))
        };
        known.or_else(look).unwrap_or(0)
    }

    /// Whether a log still has the record that had this LSN in a lineage. True if that is unknown.
    #[must_use]
    pub fn has_kept(&self, log: u32, lineage: u32, lsn: Lsn) -> bool {
        let current = self.lineage(log);
        let node = self.of(log).ok().and_then(|of_log| of_log.0.node.upgrade());
        let log = node.as_ref().and_then(|node| node.log());
        log.is_none_or(|log| log.has_kept(current, lineage, lsn))
    }

    /// Appends to this log.
    async fn append_here(
        &self,
        appends: &[StreamAppend<'_>],
        ack: Ack,
    ) -> Result<AppendedToStreams, ClientError> {
        let node = self.node()?;
        let _answering = node.site.lanes.try_acquire().map_err(|_| stopping())?;
        let append = |sequence| self.append_as(&node, appends, ack, sequence);
        // Only another leader could have stored it already.
        let is_alone = node.site.config.peers.len() <= 1;
        let appended = async {
            match is_alone {
                true => append(None).await,
                false => self.0.client.numbered(|sequence| append(Some(sequence))).await,
            }
        };
        timeout(LONGEST, appended).await.unwrap_or_else(|_| {
            let text = format!(
                "no answer from the disks for {} s: the records may be stored or not",
                LONGEST.as_secs()
            );
            Err(ClientError::unknown(text))
        })
    }

    /// Answers the appends of this runtime.
    fn answers(&self, log: &Arc<Log>) -> Responder {
        let runtime = Handle::current().id();
        let mut all = self.0.answers.lock();
        if let Some(answers) = all.get(&runtime).filter(|answers| !answers.has_ended()) {
            return answers.clone();
        }
        all.retain(|_, answers| !answers.has_ended());
        all.entry(runtime).or_insert_with(|| Responder::spawn(log)).clone()
    }

    async fn append_as(
        &self,
        node: &Arc<Node>,
        appends: &[StreamAppend<'_>],
        ack: Ack,
        sequence: Option<Sequence>,
    ) -> Result<AppendedToStreams, ClientError> {
        let deadline = Instant::now() + DEADLINE;
        let mut is_in_doubt = false;
        let content = Content::Streams(appends);
        let records = appends.iter().flat_map(StreamAppend::record_bytes);
        let bytes = records.map(|record| record.len()).sum();
        while let Some(log) = node.log().filter(|log| log.led().is_some() && !is_in_doubt) {
            let answers = self.answers(log);
            let append = Append { ack: ack.into(), sequence, content, bytes };
            match appended_of(log.append(&answers, append).await) {
                Err(error) if error.outcome() == Outcome::Unknown && sequence.is_some() => {
                    is_in_doubt = true;
                }
                Err(error) if error.outcome() == Outcome::Retryable && log.led().is_some() => {
                    if Instant::now() + PAUSE > deadline {
                        return Err(error);
                    }
                    sleep(PAUSE).await;
                }
                Err(error) if error.outcome() == Outcome::Retryable => {}
                done => return done,
            }
        }
        // Another node leads.
        Box::pin(node.client().append_as(appends, ack, sequence, is_in_doubt)).await
    }

    /// Describes a stream of this log.
    async fn look_here(&self, stream: &str, kind: StreamUse) -> Result<StreamInfo, ClientError> {
        // Boxed, because a reader that waits would keep the memory of this future.
        in_time(Box::pin(self.look_at(stream, kind))).await
    }

    /// Describes the same stream again, with everything that was acknowledged before, and notes
    /// that it is used.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if it is gone, also if another stream has its name. Or no leader was
    /// found before the deadline.
    pub async fn look_again(
        &self,
        info: &StreamInfo,
        kind: StreamUse,
    ) -> Result<StreamInfo, ClientError> {
        let looked = self.of(info.log)?.look_here(&info.name, kind).await;
        let mut now = looked.map_err(missing_as_deleted)?;
        if now.id != info.id {
            return Err(ClientError::Stream(StreamError::Deleted(now.name)));
        }
        now.log = info.log;
        Ok(now)
    }

    async fn look_at(&self, stream: &str, kind: StreamUse) -> Result<StreamInfo, ClientError> {
        let node = self.node()?;
        let _answering = node.site.lanes.try_acquire().map_err(|_| stopping())?;
        if let Some(log) = node.log().filter(|log| log.has_streams()) {
            if log.led().is_some() {
                match log.look(stream, kind).await {
                    // It may have stopped leading.
                    Err(Stopped::Failed(_)) if log.led().is_none() => {}
                    found => return Ok(found?),
                }
            }
            let committed = self.committed(&node, Some((stream, kind))).await?;
            tell_committed(log, committed);
            if log.wait_for(committed.lsn, Visibility::Committed).await {
                let name = stream.to_owned();
                let is_sure = log.site.endpoint.log() == 1 && log.site.logs.borrow().1;
                match log.committed_view(move |streams| streams.info(&name).0).await {
                    Ok(Some(info)) => return Ok(info),
                    Ok(None) => {}
                    // Another log may have it: the leader knows.
                    Err(Stopped::Refused(_)) if !is_sure => {}
                    Err(stopped) => return Err(stopped.into()),
                }
            }
        }
        node.client().look_at_stream(stream, kind).await
    }

    /// How far the leader has committed. It also learns how a stream is used. One question serves
    /// all reads that wait.
    async fn committed(
        &self,
        node: &Arc<Node>,
        used: Option<(&str, StreamUse)>,
    ) -> Result<Committed, ClientError> {
        let read = {
            let mut uses = self.0.uses.lock();
            uses.streams.extend(used.map(|(stream, kind)| (stream.to_owned(), kind)));
            uses.reads += 1;
            uses.reads
        };
        let mut answered = self.0.answered.lock().await;
        if let Some((_, answer)) = answered.as_ref().filter(|(reads, _)| *reads >= read) {
            return answer.clone();
        }
        let (reads, uses) = {
            let uses = self.0.uses.lock();
            (uses.reads, uses.streams.clone())
        };
        let told = uses.len();
        let answer = node.client().ask_about_streams(&StreamRequest::CommitLsn { uses }).await;
        self.0.uses.lock().streams.drain(..told);
        *answered = Some((reads, answer.clone()));
        answer
    }

    /// Reads committed records from a sequence number on, and adds them to `all` until `add`
    /// breaks.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if the stream or the record is gone; retryable if the log cannot be
    /// read.
    pub async fn read<T: Send + 'static>(
        &self,
        info: &StreamInfo,
        from: u64,
        all: T,
        add: impl FnMut(&mut T, RecordOf<'_>) -> ControlFlow<()> + Send + 'static,
    ) -> Result<(T, StreamPart), ClientError> {
        let (all, part, _) = self.read_on(info, (from, None), all, add).await?;
        Ok((all, part))
    }

    /// Like [`NodeStreams::read`], for a read in several steps: each one continues with what the
    /// last one returned, and need not find its place again.
    ///
    /// # Errors
    /// The same.
    pub async fn read_on<T: Send + 'static>(
        &self,
        info: &StreamInfo,
        (from, open): (u64, Option<StreamRecords>),
        mut all: T,
        mut add: impl FnMut(&mut T, RecordOf<'_>) -> ControlFlow<()> + Send + 'static,
    ) -> Result<(T, StreamPart, Option<StreamRecords>), ClientError> {
        let of_log = self.of(info.log)?;
        let node = of_log.node()?;
        let _answering = node.site.lanes.try_acquire().map_err(|_| stopping())?;
        let Some(log) = with_all(&node, info) else {
            let read = of_log.read_elsewhere(info, from, |record| add(&mut all, record));
            let part = Box::pin(read).await.map_err(missing_as_deleted)?;
            return Ok((all, part, None));
        };
        let cursor = open.unwrap_or_else(|| StreamRecords::of_stream(&info.name, info.id, from));
        let part = StreamPart { next_sequence: from, ..StreamPart::default() };
        let reading = of_log.0.reads.acquire().await;
        let take = move |(all, part): &mut (T, StreamPart), sequence, record: RecordRef<'_>| {
            part.next_sequence = sequence + 1;
            part.last_lsn = Some(record.lsn);
            match add(all, (sequence, record.lsn, record.time_ms, record.bytes())) {
                ControlFlow::Continue(()) => Take::AndMore,
                ControlFlow::Break(()) => Take::AndStop,
            }
        };
        let read = async {
            let read = log.read(cursor, (all, part), take).await;
            drop(reading);
            read
        };
        let (cursor, (all, mut part), reached) = with_committed_refusal(log, read).await?;
        if let Reached::End(ended) = reached {
            part.is_at_end = true;
            if let Some(lsn) = ended {
                // On a leader, the record that closed the stream may not be committed yet.
                part.is_closed = log.wait_for(lsn, Visibility::Committed).await;
            }
        }
        Ok((all, part, Some(cursor)))
    }

    /// Reads through another node.
    async fn read_elsewhere(
        &self,
        info: &StreamInfo,
        from: u64,
        mut visit: impl FnMut(RecordOf<'_>) -> ControlFlow<()> + Send,
    ) -> Result<StreamPart, ClientError> {
        let client = &self.0.client;
        let now = client.look_at_stream(&info.name, StreamUse::Look).await?;
        if now.id != info.id {
            return Err(ClientError::Stream(StreamError::Deleted(info.name.clone())));
        }
        let mut part = StreamPart { next_sequence: from, ..StreamPart::default() };
        if from < now.sequences.end {
            let options = StreamReadOptions::default().identified(info.id).with_from(from);
            let options = options.with_count(now.sequences.end - from).after(now.last_lsn);
            let mut reader = client.read_stream(&info.name, options).await?;
            while let Some(next) = reader.next_record().await? {
                part.next_sequence = next.sequence + 1;
                part.last_lsn = Some(next.record.lsn);
                let lsn = next.record.lsn;
                let time_ms = next.record.time_ms;
                if visit((next.sequence, lsn, time_ms, &next)).is_break() {
                    return Ok(part);
                }
            }
        }
        part.is_at_end = true;
        part.is_closed = now.is_closed && part.next_sequence == now.sequences.end;
        Ok(part)
    }

    /// The LSN of the record before a sequence number; `None` if it is not known any more.
    ///
    /// # Errors
    /// As for [`NodeStreams::read`].
    pub async fn lsn_before(
        &self,
        info: &StreamInfo,
        sequence: u64,
    ) -> Result<Option<Lsn>, ClientError> {
        if sequence == info.sequences.end {
            return Ok(Some(info.last_lsn));
        }
        if sequence == 0 {
            return Ok(Some(Lsn::NONE));
        }
        let node = self.of(info.log)?.node()?;
        let Some(log) = with_all(&node, info) else { return Ok(None) };
        look_up(log, info, move |streams, name| streams.lsn_before(name, sequence)).await
    }

    /// The number of the first record that was appended at or after this time, in milliseconds
    /// since 1970. The end of the stream in `info` if that has none.
    ///
    /// # Errors
    /// As for [`NodeStreams::read`].
    pub async fn sequence_at_time(
        &self,
        info: &StreamInfo,
        time_ms: u64,
    ) -> Result<u64, ClientError> {
        let of_log = self.of(info.log)?;
        let node = of_log.node()?;
        let sequence = match with_all(&node, info) {
            Some(log) => {
                look_up(log, info, move |streams, name| streams.sequence_at_time(name, time_ms))
                    .await?
            }
            None => {
                let options = StreamReadOptions::default().identified(info.id).after(info.last_lsn);
                let options = options.with_since_ms(time_ms).with_count(1);
                let mut reader = of_log.0.client.read_stream(&info.name, options).await?;
                let found = reader.next_record().await.map_err(missing_as_deleted)?;
                found.map_or(info.sequences.end, |record| record.sequence)
            }
        };
        // The stream may have grown, on a leader by records that are not committed.
        Ok(sequence.min(info.sequences.end))
    }

    /// Watches a stream. Begin to watch before the read whose end is waited for.
    #[must_use]
    pub fn watch(&self, info: &StreamInfo) -> StreamWatch {
        self.of(info.log).as_ref().unwrap_or(self).0.watches.watch(info)
    }

    /// The status of the leader as JSON, from that node. `None` if this node leads, or knows no
    /// leader.
    ///
    /// # Errors
    /// The leader does not answer.
    pub async fn leader_status(&self) -> Result<Option<String>, ClientError> {
        let node = self.node()?;
        let leads = node.log().is_some_and(|log| log.led().is_some());
        match node.status().leader_address.filter(|_| !leads) {
            Some(address) => self.0.client.status_of(&address).await.map(Some),
            None => Ok(None),
        }
    }
}

fn stopping() -> ClientError {
    ClientError::retryable("this node is shutting down")
}

/// Ends a request that changes nothing after [`LONGEST`].
async fn in_time<T>(
    request: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    timeout(LONGEST, request).await.unwrap_or_else(|_| {
        let text = format!("no quorum answers for {} s", LONGEST.as_secs());
        Err(ClientError::retryable(text))
    })
}

/// The error for a stream that a log had. If the log lacks it now, it was deleted: a stream of the
/// same name in another log is another stream.
fn missing_as_deleted(error: ClientError) -> ClientError {
    match error {
        ClientError::Stream(StreamError::Unknown(name) | StreamError::InLog { name, .. }) => {
            ClientError::Stream(StreamError::Deleted(name))
        }
        error => error,
    }
}

/// Reads a stream from the copy of this node. A leader knows deletions and trims that are not
/// committed, so its refusal waits for their commit.
async fn with_committed_refusal<T>(
    log: &Arc<Log>,
    read: impl Future<Output = Result<T, Stopped>>,
) -> Result<T, ClientError> {
    let was_leader = log.led().is_some();
    let stopped = match read.await {
        Ok(found) => return Ok(found),
        Err(Stopped::Refused(error)) if was_leader || log.led().is_some() => {
            Box::pin(log.refuse(error)).await
        }
        Err(stopped) => stopped,
    };
    Err(missing_as_deleted(stopped.into()))
}

/// Looks up something by the name of a stream, and checks that it is still the described one.
async fn look_up<T: Send + 'static>(
    log: &Arc<Log>,
    info: &StreamInfo,
    find: impl FnOnce(&ReplicaStreams, &str) -> Result<T, StreamError> + Send + 'static,
) -> Result<T, ClientError> {
    let name = info.name.clone();
    let id = info.id;
    let found = log.with_streams(move |streams| {
        streams.follow()?;
        let found = find(streams, &name);
        check_id(streams, &name, id)?;
        found
    });
    with_committed_refusal(log, found).await
}

/// The log of this node, if it has the records that another one may have told of.
fn with_all<'a>(node: &'a Node, info: &StreamInfo) -> Option<&'a Arc<Log>> {
    let has_all = |log: &&Arc<Log>| log.committed_lsn() > info.last_lsn.max(info.id);
    node.log().filter(|log| log.has_streams()).filter(has_all)
}

fn tell_committed(log: &Log, Committed { node, epoch, lsn }: Committed) {
    if let Some(leader) = NodeId::new(node) {
        log.handle.tell(Event::Committed(leader, Epoch::new(epoch), lsn));
    }
}

/// Learns of commits from the leader as long as readers wait. Its heartbeats would come up to 40 ms
/// later.
async fn learn_commits(node: Weak<Node>, watches: Arc<StreamWatches>) {
    let mut has_readers = watches.has_readers.subscribe();
    drop(watches);
    while has_readers.wait_for(|has| *has).await.is_ok() {
        let Some(now) = node.upgrade().filter(|now| !*now.site.ending.borrow()) else { return };
        if now.log().is_some_and(|log| log.led().is_none()) {
            let client = now.client().clone();
            drop(now);
            let node = Weak::clone(&node);
            let tell = move |committed| {
                if let Some(log) = node.upgrade().as_ref().and_then(|now| now.log()) {
                    tell_committed(log, committed);
                }
            };
            tokio::select! {
                // Another node may lead by now.
                _ = client.watch_commits(tell) => {}
                _ = has_readers.wait_for(|has| !*has) => {}
            }
        }
        sleep(PAUSE).await;
    }
}
