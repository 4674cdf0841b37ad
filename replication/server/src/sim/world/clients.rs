//! The simulated clients.
//!
//! - Anonymous clients append at every node that claims to lead, at all ack levels, and do not wait
//!   for the responses. They make most of the log.
//! - Producers (`producer`) make idempotent appends, and retry them until they are acknowledged.
//! - Readers read committed records from any node.
//!
//! In half of the runs, both kinds of writers also use streams.

mod producer;

use cairnlog_engine::Lsn;
use cairnlog_engine::errors::ReadError;

use self::producer::Workload;
pub(super) use self::producer::{Producer, Response, UncommittedAppend};
use cairnlog_client::wire::request::Ack;
use cairnlog_protocol::node_id::NodeId;

use super::bundles::{BUNDLE_PER_MILLE, BUNDLED_PADDING_BYTES, STREAMS_WITH_BUNDLES, bundle_with};
use super::request::{Acknowledged, Attempt, Change, Request};
use super::{APPENDS_END_MS, Event, LULL_WITHOUT_APPENDS_MS, Process, Work, World};
use crate::sim::Broken;
use crate::sim::check::DiskState;
use crate::sim::random::Random;
use crate::sim::record::{Origin, RecordHeader, SCRATCH_STREAMS};

/// The levels of anonymous appends, each as often as it should be picked.
const ANONYMOUS_LEVELS: [Ack; 10] = {
    use Ack::{All, Buffered, Local, Quorum};
    [Buffered, Local, Local, Local, Quorum, Quorum, Quorum, Quorum, Quorum, All]
};
/// The share of anonymous appends with an expected LSN.
const EXPECTED_LSN_PER_MILLE: u64 = 200;
/// The share of appends with an expected LSN that retry the last one, perhaps at another leader.
const RESEND_PER_MILLE: u64 = 300;
/// The share of the other anonymous appends that go to a stream, if the run has streams.
const STREAM_PER_MILLE: u64 = 660;
/// The share of anonymous stream appends that delete the stream.
const DELETE_PER_MILLE: u64 = 25;
const PADDING_BYTES_MAX: u64 = 3000;

/// If the log is compacted: the share of anonymous requests that delete a stream in addition, and
/// that turn compaction on.
const MORE_DELETES_PER_MILLE: u64 = 30;
const COMPACT_PER_MILLE: u64 = 20;
/// The share that requests an erasure is one of these.
const ERASE_PER_MILLE: [u64; 3] = [0, 2, 6];
/// Records without a stream never die, so they are short in such a run.
const LASTING_PADDING_BYTES_MAX: u64 = 100;

/// Clients avoid a leader with more uncommitted records, or more waiting lanes, than this.
const BACKLOG_MAX: u64 = 70;
/// The limit of uncommitted records in degraded mode, where clients still get responses.
const DEGRADED_BACKLOG_MAX: u64 = 300;

/// A request of a producer usually arrives within this time.
const DELAY_MS_MAX: u64 = 15;
/// This share of the requests may take so long that they arrive after their retries.
const LATE_PER_MILLE: u64 = 30;
const LATE_DELAY_MS_MAX: u64 = 2000;
/// The share of the responses to producers that are lost.
const LOST_RESPONSES_PER_MILLE: u64 = 60;

const READERS: usize = 3;
const READ_INTERVAL_MS_MAX: u64 = 60;

/// The state of all clients.
pub(super) struct Clients {
    records: RecordFactory,
    has_streams: bool,
    /// See [`World::with_bundles`].
    pub(super) sends_bundles: bool,
    /// The share of anonymous requests that erase; `None` if the log is not compacted.
    erase_per_mille: Option<u64>,
    producers: Vec<Producer>,
    /// The last anonymous append with an expected LSN.
    last_conditional: Option<Request>,
    pub(super) acknowledged: Acknowledged,
    /// For each reader, the LSN up to which it has seen committed records.
    read_lsns: [Lsn; READERS],
}

/// Gives each record and each producer a unique number.
#[derive(Default)]
struct RecordFactory {
    last_record_number: u64,
    last_producer_id: u64,
}

impl RecordFactory {
    fn record(&mut self, change: Change, origin: Option<Origin>, padding_bytes: u64) -> Vec<u8> {
        self.last_record_number += 1;
        let header =
            RecordHeader { number: self.last_record_number, origin, condition: change.condition() };
        header.encode(usize::try_from(padding_bytes).expect("records are short"))
    }

    fn producer_id(&mut self) -> u64 {
        self.last_producer_id += 1;
        self.last_producer_id
    }
}

impl Clients {
    /// The clients of the run with this seed.
    pub(super) fn pick(seed: u64, compacts: bool, random: &mut Random) -> Clients {
        if compacts {
            let erase_per_mille = Some(random.pick(&ERASE_PER_MILLE));
            Clients { erase_per_mille, ..Clients::with_streams(random) }
        } else if seed.is_multiple_of(2) {
            Clients::with_streams(random)
        } else {
            Clients::without_streams(random)
        }
    }

    /// Clients that append to the log only.
    fn without_streams(random: &mut Random) -> Clients {
        let mut clients = Clients {
            records: RecordFactory::default(),
            has_streams: false,
            sends_bundles: false,
            erase_per_mille: None,
            producers: Vec::new(),
            last_conditional: None,
            acknowledged: Acknowledged::default(),
            read_lsns: [Lsn::NONE; READERS],
        };
        let any_level = random.pick(&[Ack::Buffered, Ack::Local, Ack::All]);
        for ack in [Ack::Quorum, Ack::Quorum, any_level] {
            clients.add_producer(Workload::Log, ack);
        }
        clients
    }

    /// Clients that also append to streams, with and without conditions, and commit positions.
    fn with_streams(random: &mut Random) -> Clients {
        let mut clients = Clients { has_streams: true, ..Clients::without_streams(random) };
        clients.add_producer(Workload::Streams, random.pick(&[Ack::Local, Ack::Quorum, Ack::All]));
        // Two of each, so that they compete.
        for workload in [Workload::Jobs, Workload::Jobs, Workload::Results, Workload::Results] {
            clients.add_producer(workload, Ack::Quorum);
        }
        clients
    }

    /// Adds producers at `local` and `buffered`. Returns the number of all producers.
    pub(super) fn add_asynchronous_producers(&mut self) -> usize {
        for ack in [Ack::Local, Ack::Buffered] {
            self.add_producer(Workload::Log, ack);
            if self.has_streams {
                self.add_producer(Workload::Streams, ack);
            }
        }
        self.producers.len()
    }

    pub(super) fn producer(&self, index: usize) -> &Producer {
        &self.producers[index]
    }

    pub(super) fn producer_mut(&mut self, index: usize) -> &mut Producer {
        &mut self.producers[index]
    }

    /// From now on, only anonymous clients append, and only to the log.
    pub(super) fn keep_only_plain_appends(&mut self) {
        self.has_streams = false;
        self.producers.clear();
    }

    /// Forgets all responses, because the log may have lost the records that they reported.
    pub(super) fn start_over(&mut self) {
        for producer in &mut self.producers {
            producer.start_over(&mut self.records);
        }
        self.last_conditional = None;
        self.acknowledged = Acknowledged::default();
        self.read_lsns = [Lsn::NONE; READERS];
    }

    /// A new record of an anonymous client, with little padding.
    pub(super) fn short_record(&mut self, change: Change, random: &mut Random) -> Vec<u8> {
        self.records.record(change, None, random.below(LASTING_PADDING_BYTES_MAX))
    }

    fn add_producer(&mut self, workload: Workload, ack: Ack) {
        let producer = Producer::new(self.producers.len(), workload, ack, &mut self.records);
        self.producers.push(producer);
    }

    /// If the log is compacted, sometimes a change that gives compaction work.
    fn change_for_compaction(&self, end_lsn: Lsn, random: &mut Random) -> Option<Change> {
        if random.per_mille(self.erase_per_mille?) {
            Some(Change::Erase(end_lsn))
        } else if random.per_mille(COMPACT_PER_MILLE) {
            Some(Change::Erase(Lsn::NONE))
        } else if random.per_mille(MORE_DELETES_PER_MILLE) {
            Some(Change::DeleteStream(random.pick(&SCRATCH_STREAMS)))
        } else {
            None
        }
    }

    /// An anonymous request with a bundle of two records.
    fn request_with_bundle(&mut self, random: &mut Random) -> Request {
        let change = Change::Stream(random.pick(&STREAMS_WITH_BUNDLES));
        let records = vec![
            self.records.record(change, None, BUNDLED_PADDING_BYTES),
            self.records.record(change, None, BUNDLED_PADDING_BYTES),
        ];
        let bundle = Some(bundle_with(&records, random));
        let ack = random.pick(&ANONYMOUS_LEVELS);
        Request { records, bundle, ..Request::without_records(ack, change) }
    }

    /// The next anonymous request for a leader whose log ends at `end_lsn`.
    fn anonymous_request(&mut self, end_lsn: Lsn, random: &mut Random) -> Request {
        if let Some(change) = self.change_for_compaction(end_lsn, random) {
            return Request::without_records(random.pick(&ANONYMOUS_LEVELS), change);
        }
        if self.sends_bundles && self.has_streams && random.per_mille(BUNDLE_PER_MILLE) {
            return self.request_with_bundle(random);
        }
        let is_conditional = random.per_mille(EXPECTED_LSN_PER_MILLE);
        if is_conditional
            && random.per_mille(RESEND_PER_MILLE)
            && let Some(request) = &self.last_conditional
        {
            return request.clone();
        }

        let change = if is_conditional {
            Change::Log { expected_lsn: Some(end_lsn) }
        } else if !self.has_streams || !random.per_mille(STREAM_PER_MILLE) {
            Change::Log { expected_lsn: None }
        } else if random.per_mille(DELETE_PER_MILLE) {
            Change::DeleteStream(random.pick(&SCRATCH_STREAMS))
        } else {
            Change::Stream(random.pick(&SCRATCH_STREAMS))
        };
        let records = match change {
            Change::DeleteStream(_) => Vec::new(),
            Change::Log { .. } if self.erase_per_mille.is_some() => {
                vec![self.short_record(change, random)]
            }
            _ => vec![self.records.record(change, None, random.below(PADDING_BYTES_MAX))],
        };
        let request = Request {
            ack: random.pick(&ANONYMOUS_LEVELS),
            change,
            sequence: None,
            records,
            bundle: None,
            reply_to: None,
            known: self.acknowledged,
            follows_committed: false,
        };
        if is_conditional {
            self.last_conditional = Some(request.clone());
        }
        request
    }
}

impl Process {
    /// Whether clients send appends here: the node claims to lead, and keeps up with them.
    pub(super) fn is_append_target(&self) -> bool {
        let progress = self.progress();
        let uncommitted = self.storage.replica().log().end_lsn().since(progress.commit_lsn);
        let uncommitted_max = if progress.degraded { DEGRADED_BACKLOG_MAX } else { BACKLOG_MAX };
        progress.led.is_some()
            && uncommitted <= uncommitted_max
            && self.appends.waiting_lanes() as u64 <= BACKLOG_MAX
    }
}

impl World {
    /// Lets the clients send their appends, and schedules the next round.
    pub(super) fn send_appends(&mut self) -> Result<(), Broken> {
        if self.now_ms > APPENDS_END_MS && self.split.is_none() {
            return Ok(());
        }
        let is_in_lull = self.is_in_lull(LULL_WITHOUT_APPENDS_MS);
        let attractive =
            self.processes().filter(|(_, process)| !is_in_lull && process.is_append_target());
        let leaders: Vec<NodeId> = attractive.map(|(id, _)| id).collect();
        for leader in &leaders {
            self.append_anonymously(*leader)?;
        }
        if !leaders.is_empty() {
            self.send_lanes_of_producers(&leaders);
        }
        let next_ms = self.now_ms + 1 + self.random.below(self.append_interval_ms_max);
        self.schedule(next_ms, Event::Append);
        Ok(())
    }

    fn append_anonymously(&mut self, leader: NodeId) -> Result<(), Broken> {
        let Some(process) = self.process(leader) else { return Ok(()) };
        if process.paused_until_ms > self.now_ms {
            return Ok(());
        }
        let end_lsn = process.storage.replica().log().end_lsn();
        let request = self.clients.anonymous_request(end_lsn, &mut self.random);
        self.open_lane(leader, vec![request])
    }

    /// Each producer that is due sends its unacknowledged appends to one of the leaders.
    fn send_lanes_of_producers(&mut self, leaders: &[NodeId]) {
        for index in 0..self.clients.producers.len() {
            let Clients { producers, records, acknowledged, .. } = &mut self.clients;
            let requests = producers[index].poll_requests(
                self.now_ms,
                *acknowledged,
                records,
                &mut self.random,
            );
            if requests.is_empty() {
                continue;
            }
            let is_late = self.random.per_mille(LATE_PER_MILLE);
            let delay_ms =
                self.random.below(if is_late { LATE_DELAY_MS_MAX } else { DELAY_MS_MAX });
            let leader = self.random.pick(leaders);
            self.schedule_work(leader, self.now_ms + delay_ms, Work::OpenLane(requests));
        }
    }

    /// Passes a response to the producer that waits for it, unless the network loses it.
    pub(super) fn send_response(&mut self, attempt: Attempt, response: Response) {
        if !self.is_healed() && self.random.per_mille(LOST_RESPONSES_PER_MILLE) {
            return;
        }
        let Clients { producers, records, .. } = &mut self.clients;
        if let Some(producer) = producers.get_mut(attempt.client) {
            producer.handle_response(self.now_ms, attempt, response, records, &mut self.random);
        }
    }

    /// A random reader reads committed records from a random node, if that node has all that the
    /// reader has seen before.
    pub(super) fn read_as_client(&mut self) -> Result<(), Broken> {
        let next_ms = self.now_ms + 1 + self.random.below(READ_INTERVAL_MS_MAX);
        self.schedule(next_ms, Event::Read);

        let ids = self.node_ids();
        let id = self.random.pick(&ids);
        let disk = self.disk_state(id);
        let Some(process) = &self.machines[&id].process else { return Ok(()) };
        if process.paused_until_ms > self.now_ms {
            return Ok(());
        }
        let replica = process.storage.replica();
        let first_lsn = replica.log().first_lsn();
        let end_lsn = replica.commit_lsn().min(replica.log().durable_lsn());
        let seen_lsn = &mut self.clients.read_lsns[self.random.index(READERS)];
        if end_lsn <= first_lsn || end_lsn < *seen_lsn {
            return Ok(());
        }
        *seen_lsn = end_lsn;

        let count = end_lsn.since(first_lsn);
        let newest_lsn = first_lsn.plus(count - 1);
        let random_lsn = first_lsn.plus(self.random.below(count));
        for lsn in [newest_lsn, random_lsn] {
            match replica.log().read(lsn) {
                Ok(record) => self.checker.handle_committed_record(id, lsn, record.bytes())?,
                Err(ReadError::Removed { .. }) => {
                    self.checker.check_removed(id, replica, lsn..lsn.next())?;
                }
                // Damage may cause an error, but never a wrong record.
                Err(_) if disk == DiskState::Damaged => {}
                Err(error) => return Err(Broken(format!("node {id} cannot read {lsn}: {error}"))),
            }
            self.report.reads += 1;
        }
        Ok(())
    }
}
