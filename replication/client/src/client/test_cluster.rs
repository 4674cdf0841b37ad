//! A cluster in memory for the client's tests: nodes that share one log, respond to every request,
//! and fail as the test says.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::node_id::NodeId;
use tokio::sync::{Notify, mpsc};

use super::leader_watch::LeaderChange;
use super::net::{Cause, ConnectError, Dial, Lane, Link, ResponseSender};
use crate::boxed::BoxFuture;
use crate::status::report::Status;
use crate::wire::envelopes::RecordForm;
use crate::wire::frame::LENGTH_BYTES;
use crate::wire::json::JsonRequest;
use crate::wire::messages::{LogRead, Request, Response};
use crate::wire::request::{Failure, Outcome, Reason, Sequence, WireRecord};

/// A name with several nodes.
pub(super) const NAME: &str = "any";

/// The fate of one append.
#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// It succeeds.
    None,
    /// The lane breaks before the append.
    BreakBefore,
    /// The lane breaks after the append.
    BreakAfter,
    /// It is refused.
    Refuse(Outcome, Reason),
    /// It succeeds without a response.
    Silence,
}

/// The state that the nodes share.
#[derive(Debug, Default)]
pub(super) struct World {
    pub(super) up: BTreeSet<String>,
    /// The nodes behind [`NAME`]. The next connection goes to the second one.
    pub(super) named: Vec<String>,
    /// Why these addresses cannot be reached, if they are not up.
    pub(super) causes: BTreeMap<String, Cause>,
    /// Connections to this node get no response.
    pub(super) silent: Option<String>,
    pub(super) leader: Option<String>,
    /// An old leader, cut off from the others. It accepts appends and never responds.
    pub(super) cut_off: Option<String>,
    /// Whether refusals name the leader.
    pub(super) hints: bool,
    /// The leader change that watching clients get.
    pub(super) told: Option<LeaderChange>,
    /// A node that reports no leader.
    pub(super) witness: Option<String>,
    /// How often it was asked.
    pub(super) witness_asked: usize,
    pub(super) log: Vec<WireRecord>,
    producers: BTreeMap<u128, Producer>,
    /// Producers that the table has forgotten.
    forgotten: BTreeSet<u128>,
    /// The leader's response to `epochs`, in JSON. `None`: the log has only its first epoch.
    pub(super) epochs: Option<String>,
    /// Faults of the next appends at the leader.
    pub(super) faults: VecDeque<Fault>,
    /// Delay of each append, as over a slow network.
    pub(super) takes: Duration,
    /// A reading lane breaks after this many records.
    pub(super) read_breaks_after: Option<usize>,
    /// All requests so far.
    pub(super) asked: Vec<String>,
    /// All connections so far.
    pub(super) connected: Vec<String>,
    /// What each node knows of the lineages of its log.
    pub(super) lineages: BTreeMap<String, Lineages>,
    /// The first record that each node has.
    pub(super) first: BTreeMap<String, Lsn>,
    /// Records that no node can read.
    pub(super) lost: Vec<Lsn>,
}

/// The records of a producer.
#[derive(Debug, Default)]
struct Producer {
    /// The first LSN of each append, by its first sequence number.
    appends: BTreeMap<u64, Lsn>,
    next: u64,
}

/// A handle to the cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Fake {
    world: Arc<Mutex<World>>,
    changed: Arc<Notify>,
}

impl Fake {
    /// Nodes `a`, `b` and `c`; `b` leads.
    pub(super) fn new() -> Fake {
        let fake = Fake::default();
        fake.with(|world| {
            world.up = ["a", "b", "c"].map(str::to_owned).into();
            world.leader = Some("b".to_owned());
            world.hints = true;
        });
        fake
    }

    pub(super) fn with<T>(&self, change: impl FnOnce(&mut World) -> T) -> T {
        let done = self.read(change);
        self.changed.notify_waiters();
        done
    }

    /// Reads the state, without waking followers.
    fn read<T>(&self, at: impl FnOnce(&mut World) -> T) -> T {
        at(&mut self.world.lock().expect("no test panics with it"))
    }

    pub(super) fn texts(&self) -> Vec<String> {
        let text = |record: &WireRecord| String::from_utf8_lossy(&record.data).into_owned();
        self.with(|world| world.log.iter().map(text).collect())
    }
}

impl Dial for Fake {
    fn connect<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, Result<Arc<dyn Link>, ConnectError>> {
        Box::pin(async move {
            let address = self.read(|world| world.behind(address));
            if self.read(|world| world.silent.as_ref() == Some(&address)) {
                std::future::pending::<()>().await;
            }
            if !self.read(|world| world.up.contains(&address)) {
                let cause = self.read(|world| world.causes.get(&address).copied());
                let cause = cause.unwrap_or(Cause::Temporary);
                return Err(ConnectError { text: "no server is there".to_owned(), cause });
            }
            tokio::task::yield_now().await;
            self.read(|world| world.connected.push(address.clone()));
            let node = Node { address, fake: self.clone() };
            Ok(Arc::new(node) as Arc<dyn Link>)
        })
    }

    fn has_several_servers(&self, address: &str) -> bool {
        address == NAME
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}

#[derive(Clone, Debug)]
struct Node {
    address: String,
    fake: Fake,
}

/// The lane breaks.
struct Broken;

/// What a node does with an append.
enum AppendFate {
    Stored(LsnRange),
    Refused(Response),
    NoResponse,
}

impl Link for Node {
    fn open(&self) -> BoxFuture<'_, Result<Lane, String>> {
        Box::pin(async move {
            if !self.fake.read(|world| world.up.contains(&self.address)) {
                return Err("it went away".to_owned());
            }
            let (lane, network_end) = Lane::pair();
            tokio::spawn(self.clone().serve(network_end.requests, network_end.responses));
            Ok(lane)
        })
    }
}

impl Node {
    async fn serve(self, mut sent: mpsc::UnboundedReceiver<Bytes>, responses: ResponseSender) {
        while let Some(frame) = sent.recv().await {
            let request = Request::decode(&frame[LENGTH_BYTES..]).expect("a client sends requests");
            if self.respond(request, &responses).await.is_err() {
                let _ = responses.send(Err("the cable was cut".to_owned())).await;
                return;
            }
        }
    }

    async fn respond(&self, request: Request, responses: &ResponseSender) -> Result<(), Broken> {
        let response = match request {
            Request::Append { expected_lsn, sequence, records, ack } => {
                self.note("append");
                let takes = self.fake.read(|world| world.takes);
                if !takes.is_zero() {
                    tokio::time::sleep(takes).await;
                }
                match self.append(expected_lsn, sequence, records)? {
                    AppendFate::Stored(lsns) => Response::Appended {
                        lsns,
                        epoch: Epoch::new(1),
                        ack,
                        replicas: NodeId::new(1).into_iter().collect(),
                    },
                    AppendFate::Refused(response) => response,
                    AppendFate::NoResponse => return Ok(()),
                }
            }
            Request::Read(read) => return self.read(read, RecordForm::Body, responses).await,
            Request::ReadWithGaps(read) => {
                return self.read(read, RecordForm::Whole, responses).await;
            }
            Request::NextSequence { producer_id, .. } => {
                self.note("next");
                self.next_sequence(producer_id)
            }
            Request::WatchLeader => return self.tell_leaders(responses).await,
            Request::Status => {
                let first = self.fake.read(|world| world.first.get(&self.address).copied());
                let status = Status {
                    zone: Some(self.address.clone()),
                    first_lsn: first.unwrap_or(Lsn::FIRST).get(),
                    commit_lsn: self.fake.read(|world| world.log.len() as u64 + 1),
                    ..Status::default()
                };
                Response::Json(status.to_json().to_string())
            }
            Request::Lineages(theirs) => self.fake.read(|world| {
                let mine = world.lineages.entry(self.address.clone()).or_default();
                let own = mine.known.iter().find(|(_, is_given_up)| !**is_given_up);
                mine.merge(own.map_or(0, |(own, _)| *own), &theirs);
                Response::Lineages(mine.clone())
            }),
            Request::CopyUpTo { .. }
            | Request::ChangeMember(_)
            | Request::AppendToStreams(_)
            | Request::TimedAppend(_) => failed(Outcome::Final, Reason::Invalid),
            Request::Streams(body) => {
                self.respond_to_json(body.into_request().expect("a client sends requests")).await?
            }
            Request::Promote { .. } => {
                self.fake.read(|world| world.leader = Some(self.address.clone()));
                Response::Json("{}".to_owned())
            }
        };
        self.say(&response, responses).await
    }

    async fn respond_to_json(&self, request: JsonRequest) -> Result<Response, Broken> {
        match request {
            // An empty list is unknown, so readers compare only their last record.
            JsonRequest::History { .. } | JsonRequest::Epochs { needs_leader: false } => {
                return Ok(Response::Json("[]".to_owned()));
            }
            JsonRequest::Epochs { needs_leader: true } => {
                let epochs = self.fake.read(|world| world.epochs.clone());
                let first_epoch = r#"[{"epoch":1,"first_lsn":1,"leader":1}]"#;
                return Ok(Response::Json(epochs.unwrap_or_else(|| first_epoch.to_owned())));
            }
            _ => {}
        }
        let takes = self.fake.read(|world| world.takes);
        match self.fake.read(|world| world.faults.pop_front()) {
            None => Ok(failed(Outcome::Final, Reason::Invalid)),
            Some(Fault::None) => {
                tokio::time::sleep(takes).await;
                Ok(Response::Json("null".to_owned()))
            }
            Some(_) => Err(Broken),
        }
    }

    async fn tell_leaders(&self, responses: &ResponseSender) -> Result<(), Broken> {
        if self.fake.read(|world| world.witness.as_ref() == Some(&self.address)) {
            self.fake.read(|world| world.witness_asked += 1);
            return Err(Broken);
        }
        let mut told = Epoch::NONE;
        loop {
            let changed = self.fake.changed.notified();
            let led = self.fake.read(|world| world.told.clone());
            if let Some(LeaderChange { epoch, node, address }) = led
                && epoch > told
            {
                told = epoch;
                self.say(&Response::Leader { epoch, node, address }, responses).await?;
            }
            changed.await;
        }
    }

    fn note(&self, what: &str) {
        self.fake.read(|world| world.asked.push(format!("{what} {}", self.address)));
    }

    async fn say(&self, response: &Response, responses: &ResponseSender) -> Result<(), Broken> {
        if !self.fake.read(|world| world.up.contains(&self.address)) {
            return Err(Broken);
        }
        let frame = response.encode().split_off(LENGTH_BYTES);
        responses.send(Ok(VecDeque::from([frame]))).await.map_err(|_| Broken)
    }

    fn append(
        &self,
        expected: Option<Lsn>,
        sequence: Option<Sequence>,
        records: Vec<Vec<u8>>,
    ) -> Result<AppendFate, Broken> {
        self.fake.with(|world| {
            if world.cut_off.as_deref() == Some(&self.address) {
                return Ok(AppendFate::NoResponse);
            }
            if world.leader.as_deref() != Some(&self.address) {
                let leader = world.leader.clone().filter(|_| world.hints);
                let leader = NodeId::new(7).zip(leader);
                return Ok(AppendFate::Refused(failed(
                    Outcome::Retryable,
                    Reason::NotLeading(leader),
                )));
            }
            let fault = world.faults.pop_front().unwrap_or(Fault::None);
            match fault {
                Fault::BreakBefore => return Err(Broken),
                Fault::Refuse(outcome, reason) => {
                    return Ok(AppendFate::Refused(failed(outcome, reason)));
                }
                Fault::None | Fault::BreakAfter | Fault::Silence => {}
            }
            let done = world.append(expected, sequence, records);
            match fault {
                Fault::BreakAfter => Err(Broken),
                Fault::Silence => Ok(AppendFate::NoResponse),
                _ => Ok(done),
            }
        })
    }

    fn next_sequence(&self, producer_id: u128) -> Response {
        self.fake.read(|world| {
            if world.leader.as_deref() != Some(&self.address) {
                return failed(Outcome::Retryable, Reason::NotLeading(None));
            }
            if world.forgotten.contains(&producer_id) {
                return failed(Outcome::Final, Reason::UnknownProducer);
            }
            let known = world.producers.get(&producer_id);
            Response::NextSequence(known.map_or(0, |known| known.next))
        })
    }

    async fn read(
        &self,
        LogRead { from, follows, .. }: LogRead,
        form: RecordForm,
        responses: &ResponseSender,
    ) -> Result<(), Broken> {
        self.note("read");
        let first = self.fake.read(|world| world.first.get(&self.address).copied());
        let mut next = from.or(first).unwrap_or(Lsn::FIRST);
        if let Some(first) = first.filter(|first| next < *first) {
            let trimmed = failed(Outcome::Final, Reason::OutOfRange(first..first.plus(9)));
            return self.say(&trimmed, responses).await;
        }
        let mut given = 0;
        loop {
            let changed = self.fake.changed.notified();
            let (record, breaks) = self.fake.read(|world| {
                let at = usize::try_from(next.get() - 1).expect("it is small");
                (world.log.get(at).cloned(), world.read_breaks_after == Some(given))
            });
            if breaks {
                return Err(Broken);
            }
            if self.fake.read(|world| world.lost.contains(&next)) {
                return self.say(&failed(Outcome::Retryable, Reason::Storage), responses).await;
            }
            match record {
                Some(mut record) => {
                    record.data = [form.prefix(&[]), &record.data[..]].concat().into();
                    // Sends a record again, as a careless server might.
                    let repeated = WireRecord { lsn: Lsn::new(next.get() - 1), ..record.clone() };
                    next = next.plus(1);
                    given += 1;
                    let records = if given > 1 { vec![repeated, record] } else { vec![record] };
                    self.say(&Response::Records(records), responses).await?;
                }
                None if follows => {
                    changed.await;
                    if !self.fake.read(|world| world.up.contains(&self.address)) {
                        return Err(Broken);
                    }
                }
                None => return self.say(&Response::End(next), responses).await,
            }
        }
    }
}

impl World {
    /// The node at an address.
    fn behind(&mut self, address: &str) -> String {
        if address != NAME {
            return address.to_owned();
        }
        self.named.rotate_left(1);
        self.named[0].clone()
    }

    /// Forgets all producers.
    pub(super) fn forget(&mut self) {
        self.forgotten.extend(std::mem::take(&mut self.producers).into_keys());
    }

    /// Loses the newest record of every producer.
    pub(super) fn lose(&mut self) {
        self.producers.values_mut().for_each(|producer| producer.next -= 1);
    }

    /// The next number of each producer.
    pub(super) fn producers_next(&self) -> Vec<u64> {
        self.producers.values().map(|producer| producer.next).collect()
    }

    fn append(
        &mut self,
        expected: Option<Lsn>,
        sequence: Option<Sequence>,
        records: Vec<Vec<u8>>,
    ) -> AppendFate {
        let count = u64::try_from(records.len()).expect("it is small");
        let next = Lsn::FIRST.plus(u64::try_from(self.log.len()).expect("it is small"));
        if let Some(sequence) = sequence {
            let known = self.producers.get(&sequence.producer_id);
            if let Some(first) = known.and_then(|known| known.appends.get(&sequence.first)) {
                return AppendFate::Stored(*first..first.plus(count));
            }
            if known.map_or(0, |known| known.next) != sequence.first {
                let gap = known.map(|known| Reason::Gap(known.next));
                return AppendFate::Refused(failed(
                    Outcome::Final,
                    gap.unwrap_or(Reason::UnknownProducer),
                ));
            }
        }
        if expected.is_some_and(|expected| expected != next) {
            return AppendFate::Refused(failed(Outcome::Final, Reason::Unexpected(next)));
        }
        if let Some(sequence) = sequence {
            let known = self.producers.entry(sequence.producer_id).or_default();
            known.appends.insert(sequence.first, next);
            known.next = sequence.first + count;
        }
        for (lsn, data) in (next.get()..).zip(records) {
            self.log.push(WireRecord {
                lsn: Lsn::new(lsn),
                epoch: Epoch::new(1),
                time_ms: 0,
                data: data.into(),
            });
        }
        AppendFate::Stored(next..next.plus(count))
    }
}

fn failed(outcome: Outcome, reason: Reason) -> Response {
    Response::Failed(Failure { outcome, reason, text: "the fake says no".to_owned() })
}
