//! An append returns its numbers, its time and the tails on every node, and a claim returns its
//! records.

use std::ops::ControlFlow;
use std::time::Duration;

use cairnlog_replication::frontend::{NodeStreams, ReadCursor, Receipt, StreamUse};
use cairnlog_replication::{
    Ack, ClaimOptions, Lsn, NewRecord, OptionsChange, Role, Server, StreamAppend, StreamSettings,
};
use cairnlog_server::frontend::open_claims;

use crate::common::clocked::clocked_tests;
use crate::common::{electing, some_leader, start_again, start_all, start_cluster, until};

#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../examples/frontend.rs"]
mod example;

clocked_tests!(
    a_receipt_has_the_time_and_the_tails_on_every_node,
    the_leader_reports_the_time_to_a_follower,
    only_an_append_of_one_part_has_a_time_of_creation,
    a_retry_gets_the_time_of_the_first_attempt,
    a_retry_of_a_producer_gets_stream_times,
    a_retry_after_a_failover_gets_stream_times,
    a_cursor_continues_after_its_last_record,
    a_claim_has_its_records_on_every_node,
    many_claims_at_once_have_their_records,
    open_claims_are_equal_on_every_node,
    a_claim_on_the_leader_opens_no_connection,
    the_example_serves_its_protocol,
);

/// Longer than the resolution of times, so that two appends have different ones.
const TICK: Duration = Duration::from_millis(5);

async fn append(streams: &NodeStreams, name: &str, records: &[&str]) -> Receipt {
    let part = StreamAppend::to(name).creating(StreamSettings::default()).records(records);
    streams.append_with_receipt(&[part], Ack::Quorum).await.unwrap()
}

/// The times of all records of a stream.
async fn times(streams: &NodeStreams, name: &str) -> Vec<Option<u64>> {
    let info = streams.look(name, StreamUse::Look).await.unwrap();
    let mut cursor = ReadCursor::at(0);
    let read = streams.read_records(&info, &mut cursor, Vec::new(), |times, record| {
        times.push(Some(record.time_ms));
        ControlFlow::Continue(())
    });
    read.await.unwrap().0
}

fn client_connections(server: &Server) -> u64 {
    let events = server.status().events;
    events.iter().find(|(kind, _)| *kind == "client_connected").unwrap().1
}

async fn a_receipt_has_the_time_and_the_tails_on_every_node() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    for (index, server) in servers.iter().enumerate() {
        let streams = server.streams();
        let [jobs, mails, empty] = ["jobs", "mails", "empty"].map(|name| format!("{name}/{index}"));
        let earlier = append(&streams, &jobs, &["a", "b", "c"]).await;
        let creation = append(&streams, &empty, &[]).await;
        tokio::time::sleep(TICK).await;

        let parts = [
            StreamAppend::to(&mails).creating(StreamSettings::default()).records(&["x", "y"]),
            StreamAppend::to(&jobs).committing("mailer", 1),
            StreamAppend::to(&empty).expecting(0),
        ];
        let receipt = streams.append_with_receipt(&parts, Ack::Quorum).await.unwrap();

        assert_eq!(times(&streams, &jobs).await, [earlier.time_ms; 3]);
        assert_eq!(times(&streams, &mails).await, [receipt.time_ms; 2]);
        assert!(receipt.time_ms > earlier.time_ms);
        let [new_records, commit, condition] = &receipt.parts[..] else { panic!("{receipt:?}") };
        assert_eq!(new_records.sequences, 0..2);
        assert_eq!(new_records.tail.next_sequence, 2);
        assert_eq!(new_records.tail.time_ms, receipt.time_ms);
        assert!(commit.sequences.is_empty());
        assert_eq!(commit.tail, earlier.parts[0].tail);
        assert_eq!(condition.tail.last_lsn, Lsn::NONE);
        assert_eq!(condition.tail.time_ms, None);

        let info = streams.look(&empty, StreamUse::Look).await.unwrap();
        assert_eq!(creation.created_ms, Some(info.created_ms));
    }
}

/// A follower does not look up an append at `local`, which only the leader may have. So the time
/// can only come from the response.
async fn the_leader_reports_the_time_to_a_follower() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let leader = some_leader(&servers).await;
    let streams = servers[(leader + 1) % 3].streams();
    append(&streams, "a", &[]).await;

    let part = StreamAppend::to("a").record("one");
    let receipt = streams.append_with_receipt(&[part], Ack::Local).await.unwrap();
    assert_eq!(receipt.ack, Ack::Local);

    // This commits the record before it.
    append(&streams, "b", &[]).await;
    assert_eq!(times(&streams, "a").await, [receipt.time_ms]);
}

async fn only_an_append_of_one_part_has_a_time_of_creation() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_all(&electing(folder.path(), 1)).await;
    let streams = servers[some_leader(&servers).await].streams();
    assert!(append(&streams, "a", &[]).await.created_ms.is_some());

    let parts = ["b", "c"].map(|name| StreamAppend::to(name).creating(StreamSettings::default()));
    let receipt = streams.append_with_receipt(&parts, Ack::Quorum).await.unwrap();
    assert_eq!(receipt.created_ms, None);
}

async fn a_retry_gets_the_time_of_the_first_attempt() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let leader = servers[some_leader(&servers).await].streams();
    append(&leader, "sales", &[]).await;

    let sale = [StreamAppend::to("sales").by_producer("till", 1, 0).record("sale")];
    let first = leader.append_with_receipt(&sale, Ack::Quorum).await.unwrap();
    assert_eq!(times(&leader, "sales").await, [first.time_ms]);
    tokio::time::sleep(TICK).await;

    for server in &servers {
        let retry = server.streams().append_with_receipt(&sale, Ack::Quorum).await.unwrap();
        assert!(retry.lsns.is_empty());
        assert_eq!(retry.time_ms, first.time_ms);
        assert_eq!(retry.parts, first.parts);
    }
}

/// A stream time that no clock has reached.
const FUTURE_MS: u64 = 1 << 50;

/// Creates an uncapped stream, in which all further records get the stream time [`FUTURE_MS`].
async fn create_in_the_future(streams: &NodeStreams, name: &str) -> Receipt {
    let part = [StreamAppend::to(name)
        .creating(StreamSettings::default())
        .configuring(OptionsChange::default().uncapped(true))
        .whole(NewRecord::new("plan").timestamp(FUTURE_MS))];
    // The first option of a log is refused until all nodes have connected to the leader.
    for _ in 0..200 {
        match streams.append_with_receipt(&part, Ack::All).await {
            Ok(receipt) => return receipt,
            Err(error) => assert!(error.to_string().contains("not connected"), "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the nodes did not connect");
}

/// The stream times of the first and the last record of an append with one part.
fn stream_times(receipt: &Receipt) -> [Option<u64>; 2] {
    [receipt.parts[0].first_stream_time_ms, receipt.parts[0].tail.stream_time_ms]
}

async fn a_retry_of_a_producer_gets_stream_times() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let leader = servers[some_leader(&servers).await].streams();
    create_in_the_future(&leader, "plans").await;

    let plain = [StreamAppend::to("plans").by_producer("desk", 1, 0).records(&["a", "b"])];
    let first = leader.append_with_receipt(&plain, Ack::Quorum).await.unwrap();
    assert_eq!(stream_times(&first), [Some(FUTURE_MS); 2]);
    for server in &servers {
        let retry = server.streams().append_with_receipt(&plain, Ack::Quorum).await.unwrap();
        assert_eq!((retry.time_ms, &retry.parts), (first.time_ms, &first.parts));
    }
}

/// The leader stores the records, and loses its quorum. The node then sends the append again over
/// the network, as a follower does, and gets the response to a duplicate.
async fn a_retry_after_a_failover_gets_stream_times() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    let created = create_in_the_future(&servers[0].streams(), "plans").await;
    let index = some_leader(&servers).await;
    let leader = servers.remove(index);
    for follower in servers {
        follower.shutdown().await.unwrap();
    }

    let streams = leader.streams();
    let plain = [StreamAppend::to("plans").records(&["a", "b"])];
    let (receipt, _follower) =
        tokio::join!(streams.append_with_receipt(&plain, Ack::Quorum), async {
            until("the leader steps down", || leader.status().role != Role::Leader).await;
            start_again(&configs[(index + 1) % 3]).await
        });
    let receipt = receipt.unwrap();
    assert!(receipt.epoch > created.epoch);
    assert_eq!(stream_times(&receipt), [Some(FUTURE_MS); 2]);
    assert_eq!(times(&streams, "plans").await[1..], [receipt.time_ms; 2]);
}

async fn a_cursor_continues_after_its_last_record() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_all(&electing(folder.path(), 1)).await;
    let streams = servers[some_leader(&servers).await].streams();
    append(&streams, "a", &["zero", "one", "two"]).await;
    let info = streams.look("a", StreamUse::Read).await.unwrap();

    let mut cursor = ReadCursor::at(0);
    for expected in ["zero", "one", "two", ""] {
        let read = streams.read_records(&info, &mut cursor, Vec::new(), |bytes, record| {
            bytes.extend(record.bytes);
            ControlFlow::Break(())
        });
        let (bytes, progress): (Vec<u8>, _) = read.await.unwrap();
        assert_eq!(bytes, expected.as_bytes());
        assert_eq!(progress.next_sequence, cursor.next_sequence());
        assert_eq!(progress.is_at_end, expected.is_empty());
        if expected == "one" {
            cursor.close();
        }
    }
}

async fn a_claim_has_its_records_on_every_node() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let leader = servers[some_leader(&servers).await].streams();
    append(&leader, "jobs/done", &[]).await;
    let receipt = append(&leader, "jobs/open", &["a", "b", "c"]).await;

    let mut claimed_records = Vec::new();
    for (index, server) in servers.iter().enumerate() {
        let wanted = ClaimOptions::of_folder(&format!("consumer-{index}"), "jobs/").with_limit(2);
        let claimed = server.streams().claim_with_records(&wanted).await.unwrap().unwrap();
        assert_eq!(claimed.claim.first..claimed.claim.to, 0..2);
        claimed_records.push(claimed.records);
    }

    let records = &claimed_records[0];
    assert!(claimed_records.iter().all(|other| other == records));
    let contents: Vec<&[u8]> = records.iter().map(|record| &record.bytes[..]).collect();
    assert_eq!(contents, [b"a", b"b"]);
    assert_eq!(records[1].sequence, 1);
    assert_eq!(Some(records[1].time_ms), receipt.time_ms);
}

/// The leader copies the records of only some claims at a time, and reads those of the others.
async fn many_claims_at_once_have_their_records() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_all(&electing(folder.path(), 1)).await;
    let streams = servers[some_leader(&servers).await].streams();
    append(&streams, "jobs/a", &["one"]).await;

    let mut workers = tokio::task::JoinSet::new();
    for index in 0..64 {
        let streams = streams.clone();
        let wanted = ClaimOptions::of_folder(&format!("consumer-{index}"), "jobs/");
        workers.spawn(async move { streams.claim_with_records(&wanted).await });
    }
    for claimed in workers.join_all().await {
        let records = claimed.unwrap().unwrap().records;
        assert_eq!(records.len(), 1);
        assert_eq!(records[0].bytes, b"one");
    }
}

async fn open_claims_are_equal_on_every_node() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let leader = servers[some_leader(&servers).await].streams();
    append(&leader, "jobs/a", &["one"]).await;
    let wanted = ClaimOptions::of_folder("mailer", "jobs/").with_seconds(600);
    let mut expected = leader.claim(&wanted).await.unwrap().unwrap();
    expected.holder = None;

    let info = leader.look("jobs/a", StreamUse::Look).await.unwrap();
    for server in &servers {
        let open = open_claims(&server.streams(), &info).await.unwrap();
        assert_eq!(open.len(), 1);
        assert_eq!(open[0].claim, expected);
    }
}

/// ROUTE-2.
async fn a_claim_on_the_leader_opens_no_connection() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_all(&electing(folder.path(), 1)).await;
    let server = &servers[some_leader(&servers).await];
    let streams = server.streams();

    // The log has no streams yet.
    let wanted = ClaimOptions::of_folder("mailer", "jobs/");
    assert_eq!(streams.claim(&wanted).await, Ok(None));
    assert!(streams.look("jobs/a", StreamUse::Look).await.is_err());
    assert_eq!(streams.list("", None, 10).await.unwrap().len(), 0);

    let waiting = wanted.with_wait(Duration::from_secs(30));
    let (claimed, _) = tokio::join!(streams.claim_with_records(&waiting), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        append(&streams, "jobs/a", &["one"]).await
    });
    let claim = claimed.unwrap().unwrap().claim;
    assert_eq!(streams.keep_claim(&claim, 60).await, Ok(true));
    let info = streams.look("jobs/a", StreamUse::Look).await.unwrap();
    let open = open_claims(&streams, &info).await.unwrap();
    assert_eq!(open.len(), 1);
    assert!(open[0].left_ms > 30_000);
    assert_eq!(client_connections(server), 0);

    // The counter does notice a connection.
    let _connection = crate::common::connect(folder.path(), server).await;
    until("the client is counted", || client_connections(server) == 1).await;
}

async fn the_example_serves_its_protocol() {
    let requests =
        ["APPEND orders a pear", "READ orders 0", "READ orders 1", "READ mails 0", "HELLO"];
    let responses = example::run(&requests).await.unwrap();

    let time_ms = responses[0].strip_prefix("STORED 0 ").unwrap();
    assert_eq!(responses[1], format!("RECORD 0 {time_ms} a pear"));
    assert_eq!(responses[2], "END");
    assert!(responses[3..].iter().all(|response| response.starts_with("REFUSED")), "{responses:?}");
}
