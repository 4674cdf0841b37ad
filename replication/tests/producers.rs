//! Numbered appends that are sent again, after lost responses, changes of the leader, restarts and
//! truncations.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use cairnlog_client::transport::ClientConnection;
use cairnlog_client::wire::messages::{Request, Response};
use cairnlog_client::wire::request::{Ack, Outcome, Reason, Sequence};
use cairnlog_datadir::lineage::{go_on_alone, roll_back};
use cairnlog_datadir::producers::{Limits, ProducerTable, Run, encode};
use cairnlog_engine::answers::EpochEntry;
use cairnlog_engine::replica::{LogPosition, LogStart, Replica};
use cairnlog_engine::{Config, Lsn, LsnRange};
use cairnlog_format::checkpoint::{Kind, parse_file_name};
use cairnlog_replication::{Server, ServerConfig};

use crate::common::clocked::clocked_tests;
use crate::common::{
    append, ask, ask_over, cluster, connect, leader, promote, read_all, start_again, start_all,
    start_cluster, until,
};

clocked_tests!(
    a_retry_gets_the_original_lsn,
    #[ignore = "slow"]
    records_below_quorum_do_not_count_as_done,
    grouped_appends_get_responses_one_by_one,
    every_leader_knows_the_producers,
    truncated_records_can_be_appended_again,
    #[ignore = "slow"]
    a_forgotten_producer_is_refused,
    a_producer_table_ahead_of_the_log_admits_nothing,
    a_trimmed_log_goes_back_with_its_producers,
);

/// An append of two records.
fn pair(producer_id: u128, first: u64, ack: Ack) -> Request {
    let sequence = Some(Sequence { producer_id, first });
    let record = |number: u64| format!("{producer_id}-{number}").into_bytes();
    let records = vec![record(first), record(first.wrapping_add(1))];
    Request::Append { ack, expected_lsn: None, sequence, records }
}

fn appended(responses: &[Response]) -> LsnRange {
    match responses {
        [Response::Appended { lsns, .. }] => lsns.clone(),
        other => panic!("{other:?}"),
    }
}

fn refused(responses: &[Response]) -> (Outcome, Reason) {
    match responses {
        [Response::Failed(failure)] => (failure.outcome, failure.reason.clone()),
        other => panic!("{other:?}"),
    }
}

fn lsns(start: u64, end: u64) -> LsnRange {
    Lsn::new(start)..Lsn::new(end)
}

/// Asks for the producer's next number.
async fn next_sequence(folder: &Path, server: &Server, producer_id: u128) -> Response {
    let request = Request::NextSequence { producer_id, ack: Ack::Quorum };
    ask(folder, server, request).await.pop().unwrap()
}

/// Sends an append and does not wait for the response.
async fn send_and_forget(connection: &ClientConnection, request: Request) {
    let (mut sender, _receiver) = connection.open().await.unwrap().split();
    sender.send(request.encode()).await.unwrap();
    sender.finish().await.unwrap();
}

async fn a_retry_gets_the_original_lsn() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&cluster(folder.path(), 3)).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    let gap = |next| (Outcome::Final, Reason::Gap(next));
    // The connection closes before the response arrives.
    let connection = connect(folder.path(), &servers[0]).await;
    send_and_forget(&connection, pair(7, 0, Ack::Quorum)).await;
    until("the append is committed", || servers[0].status().commit_lsn == 3).await;
    connection.close("the answer is lost");
    let connection = connect(folder.path(), &servers[0]).await;
    for ack in [Ack::Buffered, Ack::Local, Ack::Quorum, Ack::All] {
        let responses = ask_over(&connection, pair(7, 0, ack)).await;
        assert_eq!(appended(&responses), lsns(1, 3));
        let Response::Appended { ack: reached, .. } = &responses[0] else { unreachable!() };
        assert_eq!(*reached, ack);
    }
    assert_eq!(refused(&ask_over(&connection, pair(7, 4, Ack::Quorum)).await), gap(2));
    assert_eq!(refused(&ask_over(&connection, pair(8, 2, Ack::Quorum)).await), gap(0));
    let invalid = (Outcome::Final, Reason::Invalid);
    assert_eq!(refused(&ask_over(&connection, pair(7, 1, Ack::Quorum)).await), invalid);
    assert_eq!(refused(&ask_over(&connection, pair(7, u64::MAX, Ack::Quorum)).await), invalid);
    // Eight lanes send the same append at once. One of them stores it.
    for first in (2..60).step_by(2) {
        let lanes = (0..8).map(|_| {
            let connection = connection.clone();
            tokio::spawn(async move { ask_over(&connection, pair(7, first, Ack::Local)).await })
        });
        let lanes: Vec<_> = lanes.collect();
        for lane in lanes {
            assert_eq!(appended(&lane.await.unwrap()), lsns(first + 1, first + 3));
        }
    }
    assert_eq!(next_sequence(folder.path(), &servers[0], 7).await, Response::NextSequence(60));
    assert_eq!(next_sequence(folder.path(), &servers[0], 8).await, Response::NextSequence(0));
    until("the follower knows the leader", || servers[1].status().leader == Some(1)).await;
    let elsewhere = next_sequence(folder.path(), &servers[1], 7).await;
    assert!(matches!(refused(&[elsewhere]), (Outcome::Retryable, Reason::NotLeading(Some(_)))));
    let expected: Vec<_> = (0..60).map(|number| format!("7-{number}")).collect();
    assert_eq!(read_all(folder.path(), &servers[0]).await, expected);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// Only the leader has these records. A client that continued behind them would not send them
/// again, and they could be lost.
async fn records_below_quorum_do_not_count_as_done() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 3);
    configs.iter_mut().for_each(|c| c.degrade_after = Some(Duration::from_secs(8)));
    let mut servers = start_cluster(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    ask(folder.path(), &servers[0], pair(7, 0, Ack::Quorum)).await;
    assert_eq!(next_sequence(folder.path(), &servers[0], 7).await, Response::NextSequence(2));
    for _ in 0..2 {
        servers.pop().unwrap().shutdown().await.unwrap();
    }
    let responses = ask(folder.path(), &servers[0], pair(7, 2, Ack::Quorum)).await;
    assert!(matches!(responses[..], [Response::Appended { ack: Ack::Local, .. }]), "{responses:?}");
    let next = next_sequence(folder.path(), &servers[0], 7).await;
    assert_eq!(refused(&[next]), (Outcome::Retryable, Reason::Busy));
    // Other nodes may have the missing records, so the response must not be `Gap`.
    let behind = ask(folder.path(), &servers[0], pair(7, 6, Ack::Quorum)).await;
    assert_eq!(refused(&behind), (Outcome::Final, Reason::UnknownProducer));
    servers.pop().unwrap().shutdown().await.unwrap();
}

/// Sends several appends at once on one lane, and collects the responses.
async fn ask_at_once(connection: &ClientConnection, requests: &[Request]) -> Vec<Response> {
    let (mut sender, mut receiver) = connection.open().await.unwrap().split();
    sender.send_all(requests.iter().map(Request::encode).collect()).await.unwrap();
    sender.finish().await.unwrap();
    let mut responses = Vec::new();
    while let Some(frame) = receiver.receive().await.unwrap() {
        responses.push(Response::decode(&frame.into()).unwrap());
    }
    responses
}

/// U1, U2 of `server/group.rs`.
async fn grouped_appends_get_responses_one_by_one() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_all(&cluster(folder.path(), 1)).await;
    until("the node leads", || leader(&servers) == Some(0)).await;
    let connection = connect(folder.path(), &servers[0]).await;
    let pairs = |firsts: &[u64]| -> Vec<Request> {
        firsts.iter().map(|first| pair(7, *first, Ack::Local)).collect()
    };
    let check = |responses: &[Response], firsts: &[u64]| {
        assert_eq!(responses.len(), firsts.len(), "{responses:?}");
        for (response, first) in responses.iter().zip(firsts) {
            assert_eq!(appended(std::slice::from_ref(response)), lsns(first + 1, first + 3));
        }
    };
    check(&ask_at_once(&connection, &pairs(&[0, 2, 4])).await, &[0, 2, 4]);
    // All are duplicates.
    check(&ask_at_once(&connection, &pairs(&[0, 2, 4])).await, &[0, 2, 4]);
    // The first two are duplicates, the others are new.
    check(&ask_at_once(&connection, &pairs(&[2, 4, 6, 8])).await, &[2, 4, 6, 8]);
    // The second one leaves a gap, so the server refuses the third one too.
    let responses = ask_at_once(&connection, &pairs(&[10, 14, 12])).await;
    check(&responses[..1], &[10]);
    assert_eq!(refused(&responses[1..2]), (Outcome::Final, Reason::Gap(12)));
    assert_eq!(refused(&responses[2..]), (Outcome::Retryable, Reason::Gap(12)));
    // Appends without numbers; the third one has no records.
    let empty = Request::Append {
        ack: Ack::Local,
        expected_lsn: None,
        sequence: None,
        records: Vec::new(),
    };
    let requests =
        [append(Ack::Local, "a"), append(Ack::Local, "b"), empty, append(Ack::Local, "c")];
    let responses = ask_at_once(&connection, &requests).await;
    assert_eq!(appended(&responses[..1]), lsns(13, 14));
    assert_eq!(appended(&responses[1..2]), lsns(14, 15));
    assert_eq!(refused(&responses[2..3]), (Outcome::Final, Reason::Invalid));
    assert_eq!(refused(&responses[3..]), (Outcome::Retryable, Reason::Invalid));
    let mut expected: Vec<_> = (0..12).map(|number| format!("7-{number}")).collect();
    expected.extend(["a".to_owned(), "b".to_owned()]);
    assert_eq!(read_all(folder.path(), &servers[0]).await, expected);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

async fn every_leader_knows_the_producers() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    let mut first = 0;
    for index in [0, 1, 2, 0] {
        if index > 0 || first > 0 {
            promote(folder.path(), &servers, index).await;
        }
        for producer_id in [1, 2] {
            // The previous leader stored this one.
            if first > 0 {
                let again =
                    ask(folder.path(), &servers[index], pair(producer_id, first - 2, Ack::All));
                let place = 2 * first - 3 + 2 * u64::try_from(producer_id - 1).unwrap();
                assert_eq!(appended(&again.await), lsns(place, place + 2));
            }
        }
        for producer_id in [1, 2] {
            let new = ask(folder.path(), &servers[index], pair(producer_id, first, Ack::Quorum));
            let place = 2 * first + 1 + 2 * u64::try_from(producer_id - 1).unwrap();
            assert_eq!(appended(&new.await), lsns(place, place + 2));
        }
        first += 2;
    }
    // All nodes restart.
    until("all nodes know that the records are committed", || {
        servers.iter().all(|s| s.status().commit_lsn == 17)
    })
    .await;
    for server in servers.drain(..) {
        server.shutdown().await.unwrap();
    }
    for config in &configs {
        let names = std::fs::read_dir(&config.directory).unwrap();
        let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let states: Vec<_> = names.filter_map(|name| parse_file_name(&name)).collect();
        assert!(
            states.contains(&(Kind::State, Lsn::new(17))),
            "a checkpoint of the table is kept: {states:?}"
        );
    }
    servers = start_all(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    promote(folder.path(), &servers, 2).await;
    for first in (0..8).step_by(2) {
        let again = ask(folder.path(), &servers[2], pair(1, first, Ack::Quorum)).await;
        assert_eq!(appended(&again), lsns(2 * first + 1, 2 * first + 3));
    }
    assert_eq!(next_sequence(folder.path(), &servers[2], 2).await, Response::NextSequence(8));
    assert_eq!(read_all(folder.path(), &servers[2]).await.len(), 16);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// A leader loses records that only it had, and their numbers. The new leader's records replace
/// them.
async fn truncated_records_can_be_appended_again() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    let kept = ask(folder.path(), &servers[0], pair(1, 0, Ack::All)).await;
    assert_eq!(appended(&kept), lsns(1, 3));
    for server in servers.drain(1..) {
        server.shutdown().await.unwrap();
    }
    for (producer_id, first) in [(1, 2), (9, 0), (1, 4)] {
        let alone = ask(folder.path(), &servers[0], pair(producer_id, first, Ack::Local)).await;
        assert!(appended(&alone).start > Lsn::new(2));
    }
    servers.remove(0).shutdown().await.unwrap();
    servers = start_all(&configs[1..]).await;
    promote(folder.path(), &servers, 0).await;
    let gap = (Outcome::Final, Reason::Gap(2));
    assert_eq!(refused(&ask(folder.path(), &servers[0], pair(1, 4, Ack::Quorum)).await), gap);
    let other = ask(folder.path(), &servers[0], pair(3, 0, Ack::Quorum)).await;
    assert_eq!(appended(&other), lsns(3, 5));
    let again = ask(folder.path(), &servers[0], pair(1, 2, Ack::Quorum)).await;
    assert_eq!(appended(&again), lsns(5, 7), "this leader does not have the records");
    // The first leader returns, truncates its own records, and leads again.
    servers.insert(0, start_again(&configs[0]).await);
    until("the node has all records", || servers[0].status().commit_lsn == 7).await;
    promote(folder.path(), &servers, 0).await;
    for (producer_id, first, place) in [(1, 0, 1), (3, 0, 3), (1, 2, 5)] {
        let again = ask(folder.path(), &servers[0], pair(producer_id, first, Ack::All)).await;
        assert_eq!(appended(&again), lsns(place, place + 2));
    }
    let begins = ask(folder.path(), &servers[0], pair(9, 0, Ack::Quorum)).await;
    assert_eq!(appended(&begins), lsns(7, 9), "no node has the records any more");
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

async fn a_forgotten_producer_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 1);
    configs[0].peers.clear();
    let servers = start_all(&configs).await;
    until("the node leads", || leader(&servers).is_some()).await;
    let connection = connect(folder.path(), &servers[0]).await;
    ask_over(&connection, pair(1, 0, Ack::Quorum)).await;
    // As many other producers as a server remembers.
    let (mut sender, mut receiver) = connection.open().await.unwrap().split();
    let responses = tokio::spawn(async move {
        let mut responses = 0;
        while let Some(frame) = receiver.receive().await.unwrap() {
            appended(&[Response::decode(&frame.into()).unwrap()]);
            responses += 1;
        }
        responses
    });
    for producer_id in 2..2 + (1 << 14) {
        sender.send(pair(producer_id, 0, Ack::Local).encode()).await.unwrap();
    }
    sender.finish().await.unwrap();
    assert_eq!(responses.await.unwrap(), 1 << 14);
    let unknown = (Outcome::Final, Reason::UnknownProducer);
    assert_eq!(refused(&ask_over(&connection, pair(1, 2, Ack::Quorum)).await), unknown);
    assert_eq!(appended(&ask_over(&connection, pair(2, 0, Ack::Quorum)).await), lsns(3, 5));
    assert_eq!(appended(&ask_over(&connection, pair(2, 2, Ack::Quorum)).await).start.get() % 2, 1);
    // Its id must not start again at 0.
    let forgotten = next_sequence(folder.path(), &servers[0], 1).await;
    assert_eq!(refused(&[forgotten]), unknown);
    assert_eq!(next_sequence(folder.path(), &servers[0], 1 << 99).await, Response::NextSequence(0));
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// A snapshot was installed whose producer table is ahead of the log. No honest leader offers one
/// to a node that can lead. The node refuses numbered appends, and accepts others. After
/// `go_on_alone` it accepts all.
async fn a_producer_table_ahead_of_the_log_admits_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 1);
    let server = start_all(&configs).await.pop().unwrap();
    until("the node leads", || server.status().is_ready).await;
    let responses = ask(folder.path(), &server, pair(7, 0, Ack::Quorum)).await;
    assert_eq!(appended(&responses), lsns(1, 3));
    server.shutdown().await.unwrap();
    let (at, table_lsn) = begin_anew(&configs[0]);
    let server = start_all(&configs).await.pop().unwrap();
    until("the node leads", || server.status().is_ready).await;
    let responses = ask(folder.path(), &server, append(Ack::Quorum, "not numbered")).await;
    assert_eq!(appended(&responses), at..at.next());
    assert!(at.next() < table_lsn);
    let ask_for =
        |producer_id, first| ask(folder.path(), &server, pair(producer_id, first, Ack::Quorum));
    let (known, next, new) = tokio::join!(ask_for(7, 0), ask_for(7, 2), ask_for(8, 0));
    for responses in [known, next, new] {
        assert_eq!(refused(&responses).0, Outcome::Retryable, "{responses:?}");
    }
    assert_eq!(server.status().end_lsn, at.next().get());
    server.shutdown().await.unwrap();
    let left = go_on_alone(&configs[0].directory, None, false).unwrap();
    assert_eq!((left.end_lsn, left.missing_lsn), (at.next(), Some(table_lsn)));
    let server = start_all(&configs).await.pop().unwrap();
    until("the node leads", || server.status().is_ready).await;
    // The table knows trimmed records. Those behind the end of the log are lost.
    let ask_for =
        |producer_id, first| ask(folder.path(), &server, pair(producer_id, first, Ack::Quorum));
    assert_eq!(appended(&ask_for(7, 0).await), lsns(1, 3));
    assert_eq!(refused(&ask_for(7, 4).await), (Outcome::Final, Reason::Gap(2)));
    for (producer_id, first) in [(7, 2), (8, 0)] {
        assert!(appended(&ask_for(producer_id, first).await).start > at);
    }
    server.shutdown().await.unwrap();
}

/// B2 of `lineage::rollback`. The checkpoints have later records, and the first records were
/// trimmed.
async fn a_trimmed_log_goes_back_with_its_producers() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 1);
    // A trim drops only whole segments.
    configs[0].engine = Config::with_segment_bytes(64 << 10);
    let server = start_all(&configs).await.pop().unwrap();
    until("the node leads", || server.status().is_ready).await;
    let connection = connect(folder.path(), &server).await;
    let fill = async || {
        for _ in 0..8 {
            appended(&ask_over(&connection, append(Ack::Quorum, &"x".repeat(30_000))).await);
        }
    };
    let old = appended(&ask_over(&connection, pair(7, 0, Ack::Quorum)).await);
    appended(&ask_over(&connection, pair(8, 0, Ack::Quorum)).await);
    fill().await;
    let kept = appended(&ask_over(&connection, pair(7, 2, Ack::Quorum)).await);
    let removed = appended(&ask_over(&connection, pair(7, 4, Ack::Quorum)).await);
    appended(&ask_over(&connection, pair(9, 0, Ack::Quorum)).await);
    fill().await;
    server.shutdown().await.unwrap();
    let (replica, _) = Replica::open(&configs[0].directory, configs[0].engine.clone()).unwrap();
    let first = replica.log().trim(kept.start).unwrap();
    assert!(old.end < first && first <= kept.start, "{first}");
    let checkpoints = replica.log().checkpoints();
    assert!(checkpoints.iter().all(|lsn| *lsn > removed.end), "{checkpoints:?}");
    replica.close().unwrap();
    let rolled_back = roll_back(&configs[0].directory, removed.start).unwrap();
    assert_eq!(rolled_back.removed.start, removed.start);
    let server = start_all(&configs).await.pop().unwrap();
    until("the node leads", || server.status().is_ready).await;
    let connection = connect(folder.path(), &server).await;
    assert_eq!(server.status().end_lsn, removed.start.get());
    for (first, lsns) in [(0, old), (2, kept)] {
        assert_eq!(appended(&ask_over(&connection, pair(7, first, Ack::Quorum)).await), lsns);
    }
    for (producer_id, next) in [(7, 4), (8, 2), (9, 0)] {
        let response = next_sequence(folder.path(), &server, producer_id).await;
        assert_eq!(response, Response::NextSequence(next), "{producer_id}");
    }
    assert_eq!(appended(&ask_over(&connection, pair(9, 0, Ack::Quorum)).await), removed);
    server.shutdown().await.unwrap();
}

/// Installs a snapshot in the log of a stopped node, some segments behind its end, with a producer
/// table of later records. Returns the start of the log, and the end of the table.
fn begin_anew(config: &ServerConfig) -> (Lsn, Lsn) {
    let (replica, _) = Replica::open(&config.directory, config.engine.clone()).unwrap();
    let end = replica.durable_place();
    let table_lsn = Lsn::new(1000);
    let segment = end.segment + 3;
    let at = LogPosition { segment, offset: 8 << 10, lsn: Lsn::new(40), link: 9, ..end };
    let begun = replica.epochs(1)[0];
    let started = EpochEntry::new(begun.epoch, Lsn::FIRST, (1, 4 << 10), begun.start);
    let mut table = ProducerTable::new(Limits::default(), Lsn::FIRST);
    table.apply(Run { producer_id: 7, first_sequence: 0, lsns: lsns(1, 3) });
    // Records that the log does not have.
    table.apply(Run { producer_id: 7, first_sequence: 2, lsns: lsns(900, 902) });
    table.advance(table_lsn);
    let mut transfer = replica.take_transfer(table_lsn).unwrap();
    transfer.write_all(&encode(&table)).unwrap();
    transfer.finish().unwrap();
    let beginning = LogStart { at, time_ms: 5, started };
    replica.install_snapshot(&beginning, Lsn::FIRST, table_lsn).unwrap();
    replica.close().unwrap();
    (at.lsn, table_lsn)
}
