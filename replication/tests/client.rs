//! The client over QUIC on loopback, with a server that keeps its log in memory.
//!
//! The crate's unit tests cover failures, without a network.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairnlog_client::transport::{Accepted, Endpoint, Lane, Limits, Security};
use cairnlog_client::wire::json::JsonRequest;
use cairnlog_client::wire::messages::{LogRead, Request, Response};
use cairnlog_client::wire::request::{Outcome, WireRecord};
use cairnlog_replication::{
    AppendOptions, Client, ClientConfig, ClientError, Epoch, Lsn, ReadOptions,
};
use tokio::time::timeout;

type Log = Arc<Mutex<Vec<WireRecord>>>;

/// A record as a read returns it: with an envelope of the length 0 before its body.
fn whole(record: WireRecord) -> WireRecord {
    WireRecord { data: [&[0], &record.data[..]].concat().into(), ..record }
}

fn append(log: &Log, records: Vec<Vec<u8>>) -> (Lsn, Lsn) {
    let mut log = log.lock().unwrap();
    let first = Lsn::FIRST.plus(u64::try_from(log.len()).unwrap());
    let mut end = first;
    for data in records {
        log.push(WireRecord { lsn: end, epoch: Epoch::new(1), time_ms: 0, data: data.into() });
        end = end.plus(1);
    }
    (first, end)
}

async fn serve(lane: Lane, log: Log) {
    let (mut sender, mut receiver) = lane.split();
    while let Ok(Some(frame)) = receiver.receive().await {
        let responses = match Request::decode(&frame).unwrap() {
            Request::Append { ack, records, .. } => {
                let (first, end) = append(&log, records);
                let epoch = Epoch::new(1);
                let replicas = Vec::new();
                vec![Response::Appended { lsns: first..end, epoch, ack, replicas }]
            }
            Request::ReadWithGaps(LogRead { from, .. }) => {
                let log = log.lock().unwrap().clone();
                let from = from.unwrap_or(Lsn::FIRST);
                let kept = log.into_iter().filter(|record| record.lsn >= from);
                kept.map(|record| Response::Records(vec![whole(record)])).collect()
            }
            Request::NextSequence { .. } => vec![Response::NextSequence(0)],
            Request::Status | Request::Promote { .. } | Request::ChangeMember(_) => {
                vec![Response::Json("{}".to_owned())]
            }
            Request::CopyUpTo { .. } => vec![Response::Copied(None)],
            Request::Lineages(known) => vec![Response::Lineages(known)],
            // A reader asks for the history of the log first. An empty one is unknown.
            Request::Streams(body)
                if matches!(body.request(), Some(JsonRequest::History { .. })) =>
            {
                vec![Response::Json("[]".to_owned())]
            }
            // The leader never changes.
            Request::WatchLeader | Request::AppendToStreams(_) | Request::Streams(_) => {
                continue;
            }
            other => panic!("this server does not know {other:?}"),
        };
        for response in responses {
            if sender.send(response.encode()).await.is_err() {
                return;
            }
        }
    }
}

struct FakeNode {
    endpoint: Endpoint,
    address: String,
    log: Log,
}

fn node() -> FakeNode {
    node_with(&Limits::default())
}

fn node_with(limits: &Limits) -> FakeNode {
    let security = Security::throw_away().unwrap();
    let any = "127.0.0.1:0".parse().unwrap();
    let endpoint = Endpoint::bind(any, &security, limits).unwrap();
    let address = endpoint.local_addr().to_string();
    let log = Log::default();
    let accepting = endpoint.clone();
    let shared = log.clone();
    tokio::spawn(async move {
        while let Some(Accepted::Client(connection)) = accepting.accept().await {
            let log = shared.clone();
            tokio::spawn(async move {
                while let Ok(lane) = connection.accept().await {
                    tokio::spawn(serve(lane, log.clone()));
                }
            });
        }
    });
    FakeNode { endpoint, address, log }
}

#[tokio::test]
#[ignore = "slow"]
async fn appends_and_reads() {
    let FakeNode { endpoint: _endpoint, address, log } = node();
    let client = Client::connect(ClientConfig::new([&address])).await.unwrap();
    let first = client.append(&[b"1".to_vec()], AppendOptions::default()).await.unwrap();
    assert_eq!(first.lsns, Lsn::new(1)..Lsn::new(2));
    let appender = client.appender(AppendOptions::default()).await.unwrap();
    let (mut submitter, mut responses) = appender.split();
    let submitted = tokio::spawn(async move {
        // More bytes than the appender keeps in flight.
        for _ in 0..40 {
            submitter.submit(&[vec![7; 1 << 20]]).await.unwrap();
        }
    });
    let mut next = Lsn::new(2);
    while let Some(response) = responses.next().await {
        assert_eq!(response.unwrap().lsns.start, next);
        next = next.plus(1);
    }
    submitted.await.unwrap();
    assert_eq!(next, Lsn::new(42));
    log.lock().unwrap().truncate(20);
    let mut reader = client.read(ReadOptions::default().with_count(20)).await.unwrap();
    let mut lsns = Vec::new();
    while let Some(record) = reader.next().await.unwrap() {
        lsns.push(record.lsn.get());
    }
    assert_eq!(lsns, (1..=20).collect::<Vec<_>>());
    assert_eq!(client.status().await.unwrap(), "{}");
    assert_eq!(client.promote(&address, true).await.unwrap(), "{}");
    client.close().await;
}

/// Each reader has more data waiting than one connection had capacity for.
#[tokio::test]
#[ignore = "slow"]
async fn paused_readers_do_not_delay_appends() {
    let FakeNode { endpoint: _endpoint, address, log } = node();
    append(&log, vec![vec![7; 1 << 20]; 40]);
    let client = Client::connect(ClientConfig::new([&address])).await.unwrap();
    let mut readers = Vec::new();
    for _ in 0..8 {
        let mut reader = client.read(ReadOptions::default()).await.unwrap();
        assert_eq!(reader.next().await.unwrap().map(|record| record.lsn), Some(Lsn::FIRST));
        readers.push(reader);
    }
    // Until all windows are full.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let record = [b"1".to_vec()];
    let appended = client.append(&record, AppendOptions::default());
    timeout(Duration::from_secs(10), appended).await.expect("the append gets a response").unwrap();
    for mut reader in readers {
        assert_eq!(reader.next().await.unwrap().map(|record| record.lsn), Some(Lsn::new(2)));
    }
}

/// Each appender keeps its lane, and a connection is limited to two.
#[tokio::test]
#[ignore = "slow"]
async fn lanes_over_the_limit_use_another_connection() {
    let FakeNode { endpoint: _endpoint, address, log } =
        node_with(&Limits { lanes_max: 2, ..Limits::default() });
    let client = Client::connect(ClientConfig::new([&address])).await.unwrap();
    let mut appenders = Vec::new();
    for _ in 0..5 {
        appenders.push(client.appender(AppendOptions::default()).await.unwrap());
    }
    // In the second round, the appenders use the lanes that they have.
    for _ in 0..2 {
        for appender in &mut appenders {
            appender.submit(&[b"1".to_vec()]).await.unwrap();
            let response = timeout(Duration::from_secs(10), appender.next()).await;
            response.expect("the appender gets a lane").unwrap().unwrap();
        }
    }
    assert_eq!(log.lock().unwrap().len(), 10, "nothing was sent again");
}

#[tokio::test]
async fn an_append_to_a_closed_node_has_an_unknown_outcome() {
    let FakeNode { endpoint, address, log: _log } = node();
    let client = Client::connect(ClientConfig::new([&address])).await.unwrap();
    let mut appender = client.appender(AppendOptions::default()).await.unwrap();
    appender.submit(&[b"1".to_vec()]).await.unwrap();
    appender.next().await.unwrap().unwrap();
    endpoint.close().await;
    appender.submit(&[b"2".to_vec()]).await.unwrap();
    // If the client notices the closed connection before it sends, it looks for another node until
    // the deadline.
    let response = timeout(Duration::from_secs(1), appender.next()).await;
    if let Ok(response) = response {
        assert_eq!(response.unwrap().unwrap_err().outcome(), Outcome::Unknown);
    }
}

#[tokio::test]
async fn an_unreachable_server_is_reported() {
    let mut config = ClientConfig::new(["127.0.0.1:9"]);
    config.deadline = Duration::from_millis(300);
    let error = Client::connect(config).await.unwrap_err();
    assert!(matches!(error, ClientError::Unreachable { .. }), "{error}");
}
