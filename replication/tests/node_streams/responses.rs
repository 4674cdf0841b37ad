//! A response describes the state at the commit of its request. Lists and reads of a prefix have
//! all that was acknowledged, or fail.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use cairnlog_replication::frontend::{NodeStreams, ReadCursor, StreamUse};
use cairnlog_replication::{
    Ack, AppendOptions, AppendedToStreams, ClaimOptions, Client, ClientConfig, ClientError,
    NewLogs, Outcome, Server, StreamAppend, StreamError, StreamSettings,
};
use cairnlog_server::frontend::{PrefixPosition, PrefixReader, PrefixRecord};
use tokio::time::{Instant, timeout};

use crate::common::clocked::clocked_tests;
use crate::common::{electing, node, some_leader, start_again, start_cluster, until};

clocked_tests!(
    a_retry_gets_the_tails_of_its_commit,
    a_producer_finds_the_log_of_its_stream,
    a_description_stays_with_its_stream,
    an_append_keeps_its_time_when_its_stream_is_gone,
    #[ignore = "slow"]
    a_node_without_a_majority_lists_nothing,
    a_lagging_node_reads_a_prefix_through_the_leader,
    #[ignore = "slow"]
    a_witness_reads_a_prefix,
    #[ignore = "slow"]
    a_follower_follows_a_prefix,
    a_client_lists_all_logs_or_fails,
    a_long_name_gets_a_short_refusal,
);

async fn connect(folder: &Path, server: &Server) -> Client {
    let mut config = ClientConfig::new([server.local_addr()]);
    config.tls_folder = Some(folder.join("tls/client"));
    Client::connect(config).await.unwrap()
}

async fn alone(folder: &Path) -> Server {
    let server = start_again(&electing(folder, 1)[0]).await;
    some_leader(std::slice::from_ref(&server)).await;
    server
}

/// Two nodes with copies, and a witness, which is the last one.
async fn with_witness(folder: &Path) -> Vec<Server> {
    let mut configs = electing(folder, 3);
    configs.iter_mut().for_each(|config| config.witness = Some(node(3)));
    start_cluster(&configs).await
}

async fn fill(streams: &NodeStreams, name: &str, records: &[&str]) -> AppendedToStreams {
    let append = StreamAppend::to(name).creating(StreamSettings::default()).records(records);
    streams.append(&[append], Ack::Quorum).await.unwrap()
}

async fn delete(streams: &NodeStreams, name: &str) {
    streams.append(&[StreamAppend::to(name).deleting()], Ack::Quorum).await.unwrap();
}

/// All records below a prefix after a place, as `stream number content`, without waiting.
async fn read_prefix(
    streams: &NodeStreams,
    prefix: &str,
    place: &mut PrefixPosition,
) -> Vec<String> {
    let mut reader = PrefixReader::open(streams, prefix, place.clone()).await.unwrap().unwrap();
    let mut all = Vec::new();
    loop {
        let batch = reader.next_batch(1000, 1 << 20, Instant::now()).await.unwrap();
        place.clone_from(reader.position());
        for PrefixRecord { stream, record, .. } in batch.records {
            all.push(format!("{stream} {} {}", record.sequence, String::from_utf8_lossy(&record)));
        }
        if !batch.may_have_more {
            return all;
        }
    }
}

async fn a_retry_gets_the_tails_of_its_commit() {
    let folder = tempfile::tempdir().unwrap();
    let server = alone(folder.path()).await;
    let streams = server.streams();
    fill(&streams, "jobs", &["a", "b", "c"]).await;
    fill(&streams, "guard", &["x", "y"]).await;
    fill(&streams, "quiet", &["q"]).await;
    let client = connect(folder.path(), &server).await;
    let parts = [
        StreamAppend::to("jobs").committing_from("mailer", 0..1),
        StreamAppend::to("guard").expecting(2),
        StreamAppend::to("quiet").closing(),
        StreamAppend::to("empty").creating_new(StreamSettings::default()),
        StreamAppend::to("mails").creating(StreamSettings::default()).record("mail"),
    ];
    let send = || client.append_to_streams(&parts, AppendOptions::default().with_sequence(77, 0));
    let first = send().await.unwrap();
    let tails = |appended: &AppendedToStreams| -> Vec<u64> {
        appended.places.iter().map(|place| place.sequences.end).collect()
    };
    assert_eq!(tails(&first), [3, 2, 1, 0, 1]);
    assert_eq!(send().await.unwrap().places, first.places);
    for name in ["jobs", "guard", "empty"] {
        fill(&streams, name, &["later", "too"]).await;
    }
    assert_eq!(send().await.unwrap().places, first.places);
    // The condition proves the tail of a stream that is gone.
    delete(&streams, "guard").await;
    fill(&streams, "guard", &["another stream"]).await;
    assert_eq!(tails(&send().await.unwrap()), tails(&first));
}

/// A new client asks log 1 first, or the log that its program has chosen.
async fn a_producer_finds_the_log_of_its_stream() {
    let folder = tempfile::tempdir().unwrap();
    let server = alone(folder.path()).await;
    let streams = server.streams();
    fill(&streams, "eu/before", &[]).await;
    let logs =
        NewLogs { folder: "eu/".to_owned(), count: 1, confirm: Some(2), ..NewLogs::default() };
    connect(folder.path(), &server).await.add_logs(&logs).await.unwrap();
    fill(&streams, "eu/after", &[]).await;
    for name in ["eu/before", "eu/after"] {
        for (number, is_new) in [(0, true), (1, true), (1, false), (2, true)] {
            let append = [StreamAppend::to(name).by_producer("till", 4, number).record("sale")];
            let client = connect(folder.path(), &server).await;
            let appended =
                client.append_to_streams(&append, AppendOptions::default()).await.unwrap();
            assert_eq!(appended.places[0].sequences, number..number + 1);
            assert_eq!(!appended.lsns.is_empty(), is_new);
        }
    }
    // The refusal is about the stream, which the producer can create.
    let append = [StreamAppend::to("eu/none").by_producer("till", 4, 3).record("sale")];
    let missing = ClientError::Stream(StreamError::Unknown("eu/none".to_owned()));
    assert_eq!(streams.append(&append, Ack::Quorum).await, Err(missing));
}

async fn a_description_stays_with_its_stream() {
    let folder = tempfile::tempdir().unwrap();
    let servers = with_witness(folder.path()).await;
    let is_deleted = |error| matches!(error, ClientError::Stream(StreamError::Deleted(_)));
    for (number, server) in servers.iter().enumerate() {
        let streams = server.streams();
        let name = format!("chat-{number}");
        fill(&streams, &name, &["old", "older"]).await;
        let old = streams.look(&name, StreamUse::Look).await.unwrap();
        fill(&streams, &name, &["later", "too"]).await;
        assert_eq!(streams.sequence_at_time(&old, u64::MAX).await, Ok(2));
        delete(&streams, &name).await;
        fill(&streams, &name, &["new", "newer", "newest"]).await;
        until("all have the new stream", || {
            let commit_lsns = servers[..2].iter().map(|server| server.status().commit_lsn);
            commit_lsns.min() >= servers[..2].iter().map(|server| server.status().end_lsn).max()
        })
        .await;
        assert!(is_deleted(streams.look_again(&old, StreamUse::Read).await.unwrap_err()));
        assert!(is_deleted(streams.sequence_at_time(&old, 0).await.unwrap_err()));
        let mut cursor = ReadCursor::at(0);
        let read =
            streams.read_records(&old, &mut cursor, (), |(), _| ControlFlow::Break(())).await;
        assert!(is_deleted(read.unwrap_err()));
        // A witness does not know the LSN.
        assert!(streams.lsn_before(&old, 1).await.map_or_else(is_deleted, |lsn| lsn.is_none()));
    }
}

async fn an_append_keeps_its_time_when_its_stream_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let servers = with_witness(folder.path()).await;
    for server in &servers {
        let streams = server.streams();
        let create = StreamAppend::to("brief").creating_new(StreamSettings::default());
        let creation = streams.append_with_receipt(&[create], Ack::Quorum).await.unwrap();
        let records = StreamAppend::to("brief").records(&["one", "two"]);
        let receipt = streams.append_with_receipt(&[records], Ack::Quorum).await.unwrap();
        let info = streams.look("brief", StreamUse::Look).await.unwrap();
        let mut cursor = ReadCursor::at(0);
        let read = streams.read_records(&info, &mut cursor, Vec::new(), |times, record| {
            times.push(Some(record.time_ms));
            ControlFlow::Continue(())
        });
        let (times, _) = read.await.unwrap();
        // The tail of this receipt is looked up when the stream is gone.
        let deletion = [StreamAppend::to("brief").deleting()];
        let deleted = streams.append_with_receipt(&deletion, Ack::Quorum).await.unwrap();
        assert_eq!(deleted.parts[0].tail, receipt.parts[0].tail);
        assert_eq!(times, [receipt.time_ms; 2]);
        assert_eq!(streams.time_at(info.log, info.last_lsn).await, Ok(times[1]));
        assert_eq!(creation.created_ms, Some(info.created_ms));
    }
}

/// The others may have a newer leader, which has acknowledged more.
async fn a_node_without_a_majority_lists_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let mut servers = start_cluster(&electing(folder.path(), 3)).await;
    let leader = servers.remove(some_leader(&servers).await);
    let streams = leader.streams();
    fill(&streams, "shop/a", &["one"]).await;
    let mut reader =
        PrefixReader::open(&streams, "shop/", PrefixPosition::default()).await.unwrap().unwrap();
    assert_eq!(reader.next_batch(10, 1000, Instant::now()).await.unwrap().records.len(), 1);
    for follower in servers {
        follower.shutdown().await.unwrap();
    }
    let create = [StreamAppend::to("shop/never").creating_new(StreamSettings::default())];
    // It may be stored on this node, but it is not committed.
    let _ = streams.append(&create, Ack::Local).await;
    let (listed, read) =
        tokio::join!(streams.list("shop/", None, 10), reader.next_batch(10, 1000, Instant::now()));
    assert_eq!(listed.unwrap_err().outcome(), Outcome::Retryable);
    assert_eq!(read.unwrap_err().outcome(), Outcome::Retryable);
}

/// The node returns with an empty disk, and responds before it has a copy.
async fn a_lagging_node_reads_a_prefix_through_the_leader() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    let leader = some_leader(&servers).await;
    fill(&servers[leader].streams(), "shop/a", &["one"]).await;
    let away = (leader + 1) % 3;
    servers.remove(away).shutdown().await.unwrap();
    std::fs::remove_dir_all(&configs[away].directory).unwrap();
    let streams = servers[some_leader(&servers).await].streams();
    let bulk = "x".repeat(10_000);
    for _ in 0..50 {
        fill(&streams, "bulk", &[&bulk]).await;
    }
    fill(&streams, "shop/b", &["two"]).await;
    let back = start_again(&configs[away]).await;
    let streams = back.streams();
    let mut place = PrefixPosition::default();
    let (read, listed) =
        tokio::join!(read_prefix(&streams, "shop/", &mut place), streams.list("shop/", None, 10));
    assert_eq!(read, ["shop/a 0 one", "shop/b 0 two"]);
    assert_eq!(listed.unwrap().len(), 2);
}

async fn a_witness_reads_a_prefix() {
    let folder = tempfile::tempdir().unwrap();
    let servers = with_witness(folder.path()).await;
    let streams = servers[2].streams();
    let mut place = PrefixPosition::default();
    assert_eq!(read_prefix(&streams, "shop/", &mut place).await, [""; 0], "before any stream");
    let mut expected = Vec::new();
    // Too far from each other for one read, and more than one response fetches.
    for number in 0..40 {
        fill(&streams, "shop/a", &[&number.to_string()]).await;
        fill(&streams, "other", &["x"; 70]).await;
        expected.push(format!("shop/a {number} {number}"));
    }
    assert_eq!(read_prefix(&streams, "shop/", &mut place).await, expected);
    // Each node continues at the place of another one.
    for (number, server) in servers.iter().enumerate() {
        fill(&streams, "shop/b", &["next"]).await;
        let read = read_prefix(&server.streams(), "shop/", &mut place).await;
        assert_eq!(read, [format!("shop/b {number} next")]);
    }
    let mut reader = PrefixReader::open(&streams, "shop/", place).await.unwrap().unwrap();
    let until = Instant::now() + Duration::from_secs(60);
    let (waited, _) =
        tokio::join!(reader.next_batch(10, 1000, until), fill(&streams, "shop/c", &["new"]));
    assert_eq!(&*waited.unwrap().records[0].stream, "shop/c");
}

/// WATCHED-PREFIXES-1. The reader gets each record once, and not only when its wait is over.
async fn a_follower_follows_a_prefix() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&electing(folder.path(), 3)).await;
    let leader = some_leader(&servers).await;
    let writer = servers[leader].streams();
    let follower = servers[(leader + 1) % 3].streams();
    fill(&writer, "other", &["x"]).await;
    let mut reader =
        PrefixReader::open(&follower, "shop/", PrefixPosition::default()).await.unwrap().unwrap();
    let wait_until = Instant::now() + Duration::from_secs(3600);

    for round in 0..12 {
        // The stream is new, then old, and then it has the name of a deleted one.
        let name = format!("shop/{}", round / 3);
        let texts = [format!("{round} a"), format!("{round} b")];
        let write = async {
            if round % 3 == 2 {
                delete(&writer, &name).await;
            }
            for text in &texts {
                fill(&writer, "other", &["x"]).await;
                fill(&writer, &name, &[text.as_str()]).await;
            }
        };
        let read = async {
            for text in &texts {
                let batch = reader.next_batch(1, 1000, wait_until).await.unwrap();
                assert_eq!(batch.records.len(), 1);
                assert_eq!(&*batch.records[0].stream, name.as_str());
                assert_eq!(String::from_utf8_lossy(&batch.records[0].record), text.as_str());
            }
        };
        let (woken, ()) = tokio::join!(timeout(Duration::from_secs(120), read), write);
        woken.unwrap();
    }
    assert!(reader.next_batch(1, 1000, Instant::now()).await.unwrap().records.is_empty());
}

/// The server returns when the question for the list of logs has failed.
async fn a_client_lists_all_logs_or_fails() {
    const DEADLINE: Duration = Duration::from_secs(2);
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 1);
    let server = start_again(&configs[0]).await;
    some_leader(std::slice::from_ref(&server)).await;
    fill(&server.streams(), "first", &[]).await;
    let logs =
        NewLogs { folder: "eu/".to_owned(), count: 1, confirm: Some(2), ..NewLogs::default() };
    connect(folder.path(), &server).await.add_logs(&logs).await.unwrap();
    fill(&server.streams(), "eu/second", &[]).await;
    let mut config = ClientConfig::new([server.local_addr()]);
    config.tls_folder = Some(folder.path().join("tls/client"));
    config.deadline = DEADLINE;
    let client = Client::connect(config).await.unwrap();
    assert_eq!(client.list_streams("", None, 10).await.unwrap().len(), 2);
    server.shutdown().await.unwrap();
    let restart = async {
        tokio::time::sleep(DEADLINE + DEADLINE / 10).await;
        start_again(&configs[0]).await
    };
    match tokio::join!(client.list_streams("", None, 10), restart).0 {
        Ok(listed) => assert_eq!(listed.len(), 2),
        Err(error) => assert_eq!(error.outcome(), Outcome::Retryable),
    }
}

/// Quoted in full, the name would not fit into a frame, and the outcome would be unknown.
async fn a_long_name_gets_a_short_refusal() {
    let folder = tempfile::tempdir().unwrap();
    let server = alone(folder.path()).await;
    let client = connect(folder.path(), &server).await;
    let long = "\u{7f}".repeat(4_000_000);
    let mut refusals = vec![client.stream_info(&long).await.unwrap_err()];
    fill(&server.streams(), "a", &["one"]).await;
    refusals.push(client.create_stream(&long, StreamSettings::default()).await.unwrap_err());
    refusals.push(client.claim(&ClaimOptions::of_stream(&long, "a")).await.unwrap_err());
    for part in [StreamAppend::to("a").committing(&long, 1), StreamAppend::to("a").claimed(&long)] {
        let refused = client.append_to_streams(&[part], AppendOptions::default()).await;
        refusals.push(refused.unwrap_err());
    }
    for (number, refusal) in refusals.iter().enumerate() {
        assert_eq!(refusal.outcome(), Outcome::Final, "{number}");
        assert!(refusal.to_string().len() < 1000, "{number}");
    }
}
