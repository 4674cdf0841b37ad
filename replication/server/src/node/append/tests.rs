//! Appends whose writes the test settles itself, on a simulated disk that is full at times.

use cairnlog_client::wire::messages::Response;
use cairnlog_client::wire::request::{Ack, Sequence};
use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::streams::StreamSettings;

use super::*;
use crate::Server;
use crate::admission::{Acknowledger, ProducerState};
use crate::server::handle::tests::{RECORD_BYTES, leads, log, record, start_on};

/// An append whose write has started. The admitter does not learn the result by itself.
pub(crate) struct StartedWrite(Acknowledger<ResponseSender>);

/// A write that has ended, and is not reported to the admitter yet.
pub(crate) struct UnreportedWrite {
    write: FinishedWrite,
    pub(crate) is_durable: bool,
}

impl StartedWrite {
    pub(crate) async fn end(mut self) -> UnreportedWrite {
        let result = self.0.oldest_write().expect("the record is new").await;
        let is_durable = result.is_ok();
        UnreportedWrite { write: self.0.handle_write_result(result), is_durable }
    }
}

impl UnreportedWrite {
    fn report(self, server: &Server) {
        log(server).appends.handle_finished_write(&self.write);
    }
}

fn caller() -> (ResponseSender, oneshot::Receiver<TimedResponse>) {
    let (sender, response) = oneshot::channel();
    (ResponseSender { arrived: Instant::now(), sender }, response)
}

async fn admit(server: &Server, append: Append<'_>) -> Result<PendingAppend, Failure> {
    let epoch = leads(server).await;
    let log = log(server);
    match log.admit(&log.new_lane(), epoch, append).await? {
        Decision::Pending(pending) => Ok(pending),
        Decision::Rejected(rejection, _) => Err(log.failure_of(&rejection)),
    }
}

/// Appends the first record of a producer.
pub(crate) async fn start_write(server: &Server, producer: u64) -> Result<StartedWrite, Failure> {
    let records = [record(producer, 0)];
    let append = Append {
        ack: Ack::Local,
        sequence: Some(Sequence { producer_id: producer.into(), first: 0 }),
        content: Content::Records { records: &records, expected_lsn: None },
        bytes: 0,
    };
    let pending = admit(server, append).await?;
    let log = log(server);
    log.handle.notify_appended();
    let mut acknowledger = Acknowledger::new(log.context.config.node);
    acknowledger.add(pending, caller().0);
    Ok(StartedWrite(acknowledger))
}

async fn write(server: &Server, producer: u64) -> Result<UnreportedWrite, Failure> {
    Ok(start_write(server, producer).await?.end().await)
}

/// What the admitter of a leader knows about a producer.
pub(crate) fn producer_state(log: &Log, producer: u64) -> Option<ProducerState> {
    log.appends.admitter.lock().producer_state(log.led()?, producer.into())
}

/// ADMITTER-3.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn numbered_appends_wait_for_pending_refusals() {
    const OTHER_PRODUCER: u64 = 1 << 20;
    let disk = SimDisk::new(1);
    let server = start_on(&disk);
    // Before the disk is full: a new epoch needs space.
    leads(&server).await;
    disk.set_free_bytes(Some(0));
    let mut producer = 0;
    // Fills the existing segments.
    let refused = loop {
        producer += 1;
        let write = write(&server, producer).await.expect("the record is submitted");
        if !write.is_durable {
            break write;
        }
        write.report(&server);
    };
    disk.set_free_bytes(None);

    let other = write(&server, OTHER_PRODUCER).await.map(drop);
    let other = other.expect_err("no LSN is assigned before the refusal is known");
    assert_eq!((other.outcome, other.reason), (Outcome::Retryable, Reason::Storage));
    let retry = timeout(Duration::from_millis(100), write(&server, producer));
    assert!(retry.await.is_err(), "the result of the first attempt is not known yet");

    refused.report(&server);
    for producer in [OTHER_PRODUCER, producer] {
        let write = write(&server, producer).await.expect("the log has free space");
        assert!(write.is_durable);
        write.report(&server);
    }
    server.shutdown().await.expect("a clean shutdown");
}

fn to_streams<'a>(parts: &'a [StreamAppend<'a>]) -> Append<'a> {
    let content = Content::Streams(parts);
    Append { ack: Ack::Local, sequence: None, content, bytes: RECORD_BYTES }
}

async fn response_to(log: &Log, pending: PendingAppend) -> Response {
    let (caller, response) = caller();
    log.responder().add(log, pending, caller);
    response.await.expect("the responder runs").response
}

/// ACKNOWLEDGER-2: the log may refuse the first attempt later, and assign its LSNs again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_is_not_acknowledged_for_refused_records() {
    let disk = SimDisk::new(1);
    let server = start_on(&disk);
    leads(&server).await;
    let log = log(&server);
    let creation = [StreamAppend::to("a").creating(StreamSettings::default())];
    let created = log.append(log.responder(), to_streams(&creation)).await.response;
    assert!(matches!(created, Response::AppendedToStreams { .. }), "{created:?}");
    let idempotent = [StreamAppend::to("a").record(b"once").by_producer("shop", 0, 0)];
    let first = log.append(log.responder(), to_streams(&idempotent)).await.response;
    assert!(matches!(first, Response::AppendedToStreams { .. }), "{first:?}");

    let retry = admit(&server, to_streams(&idempotent)).await.expect("the log has free space");
    assert!(!retry.has_write(), "the log has the record");
    let response = response_to(log, retry).await;
    assert!(matches!(response, Response::AppendedToStreams { .. }), "{response:?}");

    let retry = admit(&server, to_streams(&idempotent)).await.expect("the log has free space");
    assert!(!retry.has_write(), "the log has the record");
    disk.set_free_bytes(Some(0));
    // The reserves turn records away before the log accepts them, so the write itself must fail.
    disk.set_copy_on_write(true);
    let refused = write(&server, 1).await.expect("the record is submitted");
    assert!(!refused.is_durable);
    refused.report(&server);
    disk.set_free_bytes(None);
    let response = response_to(log, retry).await;
    assert!(
        matches!(&response, Response::Failed(failure) if failure.outcome == Outcome::Retryable),
        "{response:?}"
    );
    server.shutdown().await.expect("a clean shutdown");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_write_hangs_is_not_ready() {
    let disk = SimDisk::new(1);
    let server = start_on(&disk);
    assert!(start_write(&server, 1).await.expect("the log has capacity").end().await.is_durable);
    // Background work may write too.
    for nth in 1..=8 {
        disk.hang_nth(OperationKind::Write, nth);
    }
    let _write = start_write(&server, 2).await.expect("the log has capacity");
    let mut status = log(&server).status();
    let is_stalled = |reason: &str| reason.starts_with("the disk is not responding");
    // The log fails after 30 s.
    while status.is_live && !status.not_ready_because.as_deref().is_some_and(is_stalled) {
        sleep(Duration::from_millis(50)).await;
        status = log(&server).status();
    }
    disk.restart_losing_all();
    assert!(status.is_live && !status.is_ready, "{status:?}");
}
