//! A transactional producer, and a leader whose test decides when it commits and scans.

use cairnlog_engine::Config;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::{
    ClientConnection, DueOperation, InTransaction, ProducerEpoch, ReplicaStreams, StreamSubmission,
    TransactionFault, TransactionInfo, TransactionOutcome, TransactionQuery, TransactionRequest,
};
use cairnlog_engine::streams::{
    Command, NewRecord, StreamAppend, StreamError, StreamInfo, StreamLog, StreamRecords,
    StreamSettings,
};

use crate::common::replicas::{LOG, Node, replica_config};

pub(crate) const TIMEOUT_MS: u32 = 600_000;
/// The producer id that an unused transactional id gets.
pub(crate) const PRODUCER: u64 = 7;

/// Builds the requests of one instance of a producer.
#[derive(Clone, Debug)]
pub(crate) struct Producer {
    pub(crate) transaction: InTransaction,
    pub(crate) connection: ClientConnection,
}

impl Producer {
    pub(crate) fn new(id: &str, epoch: u16) -> Producer {
        Producer::with(id, ProducerEpoch { producer: PRODUCER, epoch })
    }

    pub(crate) fn with(id: &str, producer: ProducerEpoch) -> Producer {
        let transaction = InTransaction { id: id.to_owned(), producer };
        Producer { transaction, connection: ClientConnection::default() }
    }

    fn request(&self, request: TransactionRequest) -> StreamAppend<'static> {
        StreamAppend::to_transactional_id(&self.transaction.id, request)
    }

    /// Requests the next epoch for the same instance.
    pub(crate) fn bump(&self) -> StreamAppend<'static> {
        self.request(TransactionRequest::Init {
            timeout_ms: TIMEOUT_MS,
            new_producer: PRODUCER + 1,
            known: Some(self.transaction.producer),
        })
    }

    pub(crate) fn begin(&self) -> StreamAppend<'static> {
        self.request(TransactionRequest::Add(self.transaction.producer, self.connection))
    }

    pub(crate) fn send<'a>(&self, stream: &'a str, letters: &'a str) -> StreamAppend<'a> {
        records(stream, letters).in_transaction(&self.transaction)
    }

    pub(crate) fn offset<'a>(
        &self,
        stream: &'a str,
        consumer: &'a str,
        next: u64,
    ) -> StreamAppend<'a> {
        StreamAppend::to(stream).committing(consumer, next).in_transaction(&self.transaction)
    }

    pub(crate) fn end(&self, outcome: TransactionOutcome) -> StreamAppend<'static> {
        self.request(TransactionRequest::End(self.transaction.producer, self.connection, outcome))
    }

    pub(crate) fn commit(&self) -> StreamAppend<'static> {
        self.end(TransactionOutcome::Commit)
    }

    pub(crate) fn abort(&self) -> StreamAppend<'static> {
        self.end(TransactionOutcome::Abort)
    }
}

/// The first request of a new instance.
pub(crate) fn init(id: &str, new_producer: u64) -> StreamAppend<'static> {
    let request = TransactionRequest::Init { timeout_ms: TIMEOUT_MS, new_producer, known: None };
    StreamAppend::to_transactional_id(id, request)
}

pub(crate) fn new_stream(name: &str) -> StreamAppend<'_> {
    StreamAppend::to(name).creating_new(StreamSettings::default())
}

pub(crate) fn records<'a>(stream: &'a str, letters: &'a str) -> StreamAppend<'a> {
    let mut part = StreamAppend::to(stream);
    for letter in letters.as_bytes().chunks(1) {
        part = part.whole(NewRecord::new(letter).key(letter));
    }
    part
}

/// The sequence number and the first letter of each record.
pub(crate) fn numbered(records: StreamRecords) -> Vec<(u64, char)> {
    let mut found = Vec::new();
    for next in records.map(Result::unwrap) {
        let is_marker = matches!(next.record.envelope().command(), Some(Command::Trim(0)));
        found.push((next.sequence, if is_marker { '|' } else { next.record.bytes()[0].into() }));
    }
    found
}

pub(crate) fn letters(records: StreamRecords) -> String {
    numbered(records).into_iter().map(|(_, letter)| letter).collect()
}

/// What the tests do both with a leader and with a standalone log.
pub(crate) trait Writer {
    /// Appends, and waits for the commit.
    fn attempt(&self, part: StreamAppend<'_>) -> Result<(), StreamError>;

    /// All records of a stream, including open ones.
    fn text(&self, stream: &str) -> String;

    #[track_caller]
    fn run<'a>(&self, parts: impl IntoIterator<Item = StreamAppend<'a>>) {
        for part in parts {
            self.attempt(part).unwrap();
        }
    }

    #[track_caller]
    fn fault(&self, part: StreamAppend<'_>) -> TransactionFault {
        match self.attempt(part) {
            Err(StreamError::Transaction { fault, .. }) => fault,
            other => panic!("{other:?} is not the refusal of a transactional id"),
        }
    }

    #[track_caller]
    fn assert_refused(&self, part: StreamAppend<'_>, text: &str) {
        let error = self.attempt(part).unwrap_err();
        assert!(error.to_string().contains(text), "{error}");
    }

    /// Begins the first transaction of an unused id.
    fn start(&self, id: &str) -> Producer {
        let producer = Producer::new(id, 0);
        self.run([init(id, PRODUCER), producer.begin()]);
        producer
    }
}

impl Writer for StreamLog {
    fn attempt(&self, part: StreamAppend<'_>) -> Result<(), StreamError> {
        self.append_all(&[part]).map(drop)
    }

    fn text(&self, stream: &str) -> String {
        letters(self.read(stream, self.info(stream).unwrap().sequences.start).unwrap())
    }
}

/// Begins with the empty streams `s` and `t`. Its clocks stand still.
pub(crate) struct Leader {
    pub(crate) node: Node,
    pub(crate) streams: ReplicaStreams,
}

impl Leader {
    pub(crate) fn new() -> Leader {
        Leader::with(replica_config())
    }

    pub(super) fn with(mut config: Config) -> Leader {
        config.log_id = Some(LOG);
        config.lineage_id = Some(LOG + 1);
        let node = Node::open_with(1, SimDisk::new(1), config);
        node.disk.stop_clocks();
        node.lead(1);
        ReplicaStreams::switch_on(&node.replica).unwrap();
        let streams = ReplicaStreams::open(&node.replica).unwrap();
        streams.lead(Epoch::new(1)).unwrap();
        let leader = Leader { node, streams };
        leader.run([StreamAppend::to_log().resuming_expiry(), new_stream("s"), new_stream("t")]);
        leader
    }

    pub(super) fn lead_again(&self) {
        let epoch = self.streams.led().get() + 1;
        self.node.replica.follow();
        self.node.lead(epoch);
        self.streams.lead(Epoch::new(epoch)).unwrap();
        self.settle().unwrap();
    }

    /// Appends without a commit.
    pub(super) fn submit(&self, part: StreamAppend<'_>) -> Result<(), StreamError> {
        let mut parts = [part];
        self.streams.prepare(&mut parts)?;
        loop {
            match self.streams.submit(self.streams.led(), &parts, None) {
                Ok(StreamSubmission::New(..) | StreamSubmission::Repeated(..)) => return Ok(()),
                Ok(StreamSubmission::NoRoom) => self.node.log().wait_for_room()?,
                Err(StreamError::Unprepared(needed)) => self.streams.fulfill(needed)?,
                Ok(StreamSubmission::Refused(error, _)) | Err(error) => return Err(error),
            }
        }
    }

    /// Like [`Writer::run`], with one commit for many appends.
    pub(super) fn run_many<'a>(&self, parts: impl IntoIterator<Item = StreamAppend<'a>>) {
        for (index, part) in parts.into_iter().enumerate() {
            self.submit(part).unwrap();
            if index % 100 == 99 {
                self.settle().unwrap();
            }
        }
        self.settle().unwrap();
    }

    /// Commits all records of the log.
    pub(super) fn settle(&self) -> Result<(), StreamError> {
        self.node.replica.set_commit_lsn(self.node.log().sync()?);
        self.streams.follow()
    }

    pub(super) fn scan_after(&self, ms: u32) -> Vec<DueOperation> {
        self.node.disk.pass_ms(ms.into());
        self.streams.due().unwrap()
    }

    pub(super) fn apply(&self, operations: &[DueOperation]) {
        for operation in operations {
            self.streams.submit_due(self.streams.led(), operation).unwrap();
        }
        self.settle().unwrap();
    }

    /// Advances the clocks, and appends what is due then.
    pub(super) fn pass_ms(&self, ms: u32) {
        self.apply(&self.scan_after(ms));
    }

    /// Lets the leader see the open transactions, and then exceeds their timeout.
    pub(super) fn time_out(&self) {
        self.pass_ms(1000);
        self.pass_ms(TIMEOUT_MS);
    }

    pub(super) fn info(&self, stream: &str) -> StreamInfo {
        self.streams.info(stream).0.unwrap()
    }

    pub(super) fn id(&self, id: &str) -> TransactionInfo {
        self.streams.transactions(&TransactionQuery::Id(id.to_owned()), 1).0.remove(0)
    }

    /// The records of a stream before its stable end.
    pub(super) fn stable_text(&self, stream: &str) -> String {
        letters(self.streams.read_stable(stream, self.info(stream).sequences.start).unwrap())
    }
}

impl Writer for Leader {
    fn attempt(&self, part: StreamAppend<'_>) -> Result<(), StreamError> {
        self.submit(part)?;
        self.settle()
    }

    fn text(&self, stream: &str) -> String {
        letters(self.streams.read(stream, self.info(stream).sequences.start).unwrap())
    }
}
