//! Streams on servers: what clients see, also after restarts and changes of the leader.

use std::path::Path;

use cairnlog_client::wire::messages::{Request, Response, StreamsAppend};
use cairnlog_client::wire::request::{Ack, Sequence};
use cairnlog_client::wire::streams::StreamPart;
use cairnlog_engine::Config;
use cairnlog_replication::{
    AppendOptions, AppendedToStreams, Client, ClientConfig, ClientError, Outcome, Server,
    ServerConfig, StreamAppend, StreamError, StreamReadOptions, StreamSettings,
};

use crate::common::clocked::clocked_tests;
use crate::common::{
    ask, electing as configs, some_leader, start_again, start_cluster, until, until_committed,
};

clocked_tests!(
    one_server_keeps_streams,
    a_retry_gets_the_first_response,
    #[ignore = "slow"]
    the_first_stream_waits_for_no_node,
    #[ignore = "slow"]
    a_reader_survives_failover,
    #[ignore = "slow"]
    a_new_node_gets_the_streams,
    a_stream_appender_survives_failover,
    an_invalid_append_fails_no_earlier_one,
    a_stream_appender_keeps_the_numbers_of_a_program,
);

async fn client(folder: &Path, configs: &[ServerConfig]) -> Client {
    let servers = configs.iter().map(|config| config.listen);
    let config = ClientConfig::new(servers).with_tls_folder(folder.join("tls/client"));
    Client::connect(config).await.unwrap()
}

async fn texts(client: &Client, stream: &str) -> Vec<String> {
    let mut reader = client.read_stream(stream, StreamReadOptions::default()).await.unwrap();
    let mut all = Vec::new();
    while let Some(record) = reader.next_record().await.unwrap() {
        assert_eq!(record.sequence, all.len() as u64);
        all.push(String::from_utf8(record.to_vec()).unwrap());
    }
    all
}

fn sequences(appended: &AppendedToStreams) -> Vec<std::ops::Range<u64>> {
    appended.places.iter().map(|place| place.sequences.clone()).collect()
}

fn refusal<T: std::fmt::Debug>(result: Result<T, ClientError>) -> StreamError {
    match result {
        Err(ClientError::Stream(error)) => error,
        other => panic!("{other:?}"),
    }
}

async fn one_server_keeps_streams() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 1);
    let server = start_again(&configs[0]).await;
    let client = client(folder.path(), &configs).await;
    // Without streams.
    assert_eq!(refusal(client.stream_info("a").await), StreamError::Unknown("a".to_owned()));
    let unknown = client.append_to_stream("a", &["x"]).await;
    assert_eq!(refusal(unknown), StreamError::Unknown("a".to_owned()));
    let trim = StreamAppend::to("a").trimming(1);
    let unknown = client.append_to_streams(&[trim], AppendOptions::default()).await;
    assert_eq!(refusal(unknown), StreamError::Unknown("a".to_owned()));
    assert!(client.list_streams("", None, 9).await.unwrap().is_empty());
    client.append_record("plain").await.unwrap();

    client.create_stream("a", StreamSettings::default().retain_seconds(3600)).await.unwrap();
    assert_eq!(client.append_to_stream("a", &["one", "two"]).await.unwrap(), 0..2);
    let both = [
        StreamAppend::to("a").record("three").expecting(2),
        StreamAppend::to("b").record("first").creating(StreamSettings::default()),
        StreamAppend::to_log().record("plain too").committing("mailer", 3),
    ];
    let appended = client.append_to_streams(&both, AppendOptions::default()).await.unwrap();
    assert_eq!(sequences(&appended)[..2], [2..3, 0..1]);
    let late = client.append_to_streams(&both[..1], AppendOptions::default()).await;
    assert!(matches!(refusal(late), StreamError::Unexpected { next_sequence: 3, .. }));

    client
        .append_to_streams(&[StreamAppend::to("b").closing()], AppendOptions::default())
        .await
        .unwrap();
    let closed = client.append_to_stream("b", &["more"]).await;
    assert!(matches!(refusal(closed), StreamError::Closed { next_sequence: 1, .. }));
    let follow = StreamReadOptions::default().with_follow(true);
    let mut to_the_end = client.read_stream("b", follow).await.unwrap();
    assert_eq!(to_the_end.next_record().await.unwrap().unwrap().to_vec(), b"first");
    assert_eq!(to_the_end.next_record().await.unwrap(), None, "the stream is closed");

    server.shutdown().await.unwrap();
    let server = start_again(&configs[0]).await;
    until("the node is ready", || server.status().is_ready).await;
    assert!(server.status().streams.is_some(), "a ready node has read its streams");
    assert_eq!(texts(&client, "a").await, ["one", "two", "three"]);
    let info = client.stream_info("a").await.unwrap();
    assert_eq!((info.sequences, info.settings.retain_seconds), (0..3, Some(3600)));
    let consumers = client.log_consumers().await.unwrap();
    assert_eq!((consumers[0].name.as_str(), consumers[0].next), ("mailer", 3));
    let trim = StreamAppend::to("a").trimming(2).committing("late", 1).committing("quick", 2);
    client.append_to_streams(&[trim], AppendOptions::default()).await.unwrap();
    for (consumer, missing) in [("late", Some(1..2)), ("quick", None), ("new", None)] {
        let options = StreamReadOptions::default().with_consumer(consumer);
        let mut reader = client.read_stream("a", options).await.unwrap();
        assert_eq!((reader.missing(), reader.next_sequence()), (missing, Some(2)));
        assert_eq!(reader.next_record().await.unwrap().unwrap().to_vec(), b"three");
    }
    let gone = StreamReadOptions::default().with_from(1);
    let mut gone = client.read_stream("a", gone).await.unwrap();
    assert!(matches!(refusal(gone.next_record().await), StreamError::OutOfRange { .. }));
    let delete = StreamAppend::to("a").deleting();
    client.append_to_streams(&[delete], AppendOptions::default()).await.unwrap();
    assert_eq!(refusal(client.stream_info("a").await), StreamError::Deleted("a".to_owned()));
    client.close().await;
    server.shutdown().await.unwrap();
}

fn numbered(first: u64, text: &str, changes: &str) -> Request {
    let part = |stream: &str, changes: &str, records: &[&str]| StreamPart {
        description: format!("{{\"stream\":\"{stream}\",\"changes\":[{changes}]}}"),
        records: records.iter().map(|record| record.as_bytes().to_vec()).collect(),
    };
    let parts = vec![part("a", changes, &[text, "second"]), part("b", "{\"create\":{}}", &[text])];
    let sequence = Some(Sequence { producer_id: 77, first });
    Request::AppendToStreams(StreamsAppend { ack: Ack::Quorum, sequence, parts })
}

async fn a_retry_gets_the_first_response() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 1);
    let mut server = start_again(&configs[0]).await;
    let sequences = |responses: Vec<Response>| match &responses[..] {
        [Response::AppendedToStreams { places, lsns, .. }] => {
            (places.iter().map(|place| place.sequences.clone()).collect::<Vec<_>>(), lsns.clone())
        }
        other => panic!("{other:?}"),
    };
    some_leader(std::slice::from_ref(&server)).await;
    let first = numbered(0, "one", "{\"create\":{}}");
    let second = numbered(1, "two", "\"close\"");
    let first_response = sequences(ask(folder.path(), &server, first.clone()).await);
    assert_eq!(first_response.0, [0..2, 0..1]);
    let second_response = sequences(ask(folder.path(), &server, second.clone()).await);
    assert_eq!(second_response.0, [2..4, 1..2]);
    // The stream is closed, but the log has these.
    for _ in 0..2 {
        assert_eq!(sequences(ask(folder.path(), &server, second.clone()).await), second_response);
        assert_eq!(sequences(ask(folder.path(), &server, first.clone()).await), first_response);
        server.shutdown().await.unwrap();
        server = start_again(&configs[0]).await;
        some_leader(std::slice::from_ref(&server)).await;
    }
    let refused = ask(folder.path(), &server, numbered(2, "three", "")).await;
    assert!(matches!(&refused[..], [Response::StreamRefused(text)] if text.contains("closed")));
    server.shutdown().await.unwrap();
}

async fn the_first_stream_waits_for_no_node() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    let client = client(folder.path(), &configs).await;
    client.create_stream("a", StreamSettings::default()).await.unwrap();
    // The log uses this id for operations on streams.
    let reserved = u128::from_le_bytes(*b"\0\0\0\0\0\0\0\0CLoperat");
    let options = AppendOptions::default().with_sequence(reserved, 0);
    let append = [StreamAppend::to("a").record("x")];
    let refused = client.append_to_streams(&append, options).await.unwrap_err();
    assert!(refused.to_string().contains("is reserved for the log itself"), "{refused}");
    client.close().await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

async fn follow(client: Client, stream: String, count: usize) -> Vec<String> {
    let options = StreamReadOptions::default().with_follow(true);
    let mut reader = client.read_stream(&stream, options).await.unwrap();
    let mut all = Vec::new();
    while all.len() < count {
        let record = reader.next_record().await.unwrap().expect("the stream is open");
        assert_eq!(record.sequence, all.len() as u64, "{stream}");
        all.push(String::from_utf8(record.to_vec()).unwrap());
    }
    all
}

async fn a_reader_survives_failover() {
    const RECORDS: usize = 60;
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    let client = client(folder.path(), &configs).await;
    let names = ["a", "b", "c"];
    for name in names {
        client.create_stream(name, StreamSettings::default()).await.unwrap();
    }
    until_committed(&servers).await;
    let readers = names.map(|name| tokio::spawn(follow(client.clone(), name.to_owned(), RECORDS)));
    for n in 0..RECORDS {
        if n % 20 == 10 {
            let gone = some_leader(&servers).await;
            servers.remove(gone).shutdown().await.unwrap();
            servers.insert(gone, start_again(&configs[gone]).await);
        }
        let text = format!("record {n}");
        let parts = names.map(|name| StreamAppend::to(name).record(&text));
        let appended = client.append_to_streams(&parts, AppendOptions::default()).await.unwrap();
        assert_eq!(sequences(&appended), names.map(|_| n as u64..n as u64 + 1));
    }
    let expected: Vec<String> = (0..RECORDS).map(|n| format!("record {n}")).collect();
    for reader in readers {
        assert_eq!(reader.await.unwrap(), expected);
    }
    client.close().await;
    shut_down(servers).await;
}

/// GROUPER-1. The leader stops while appends are in flight.
async fn a_stream_appender_survives_failover() {
    const APPENDS: u64 = 3000;
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    let client = client(folder.path(), &configs).await;
    let options = AppendOptions::default();
    let missing = client.stream_appender("a", options).await;
    assert_eq!(refusal(missing), StreamError::Unknown("a".to_owned()));
    client.create_stream("a", StreamSettings::default()).await.unwrap();

    let (mut submitter, mut results) = client.stream_appender("a", options).await.unwrap().split();
    let submitting = tokio::spawn(async move {
        for n in 0..APPENDS {
            submitter.submit(&[(2 * n).to_string(), (2 * n + 1).to_string()]).await.unwrap();
        }
    });
    let mut stored = 0;
    while let Some(appended) = results.next().await {
        let appended = appended.unwrap();
        assert_eq!(appended.sequences, Some(2 * stored..2 * stored + 2));
        assert_eq!(appended.lsns.end, appended.lsns.start.plus(2));
        stored += 1;
        if stored == 10 {
            let gone = some_leader(&servers).await;
            servers.remove(gone).shutdown().await.unwrap();
        }
    }
    submitting.await.unwrap();
    assert_eq!(stored, APPENDS);

    let expected: Vec<String> = (0..2 * APPENDS).map(|n| n.to_string()).collect();
    assert_eq!(follow(client.clone(), "a".to_owned(), expected.len()).await, expected);
    assert_eq!(client.stream_info("a").await.unwrap().sequences, 0..2 * APPENDS);
    client.close().await;
    shut_down(servers).await;
}

/// GROUPER-2.
async fn an_invalid_append_fails_no_earlier_one() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(folder.path(), 1);
    configs[0].engine.record_bytes_max = 1000;
    let server = start_again(&configs[0]).await;
    let client = client(folder.path(), &configs).await;

    let too_long = "1".repeat(2000);
    for (stream, invalid) in [("a", "no JSON"), ("b", &too_long)] {
        let settings = StreamSettings::default().content_type("application/json");
        client.create_stream(stream, settings).await.unwrap();
        let mut appender = client.stream_appender(stream, AppendOptions::default()).await.unwrap();
        for record in ["0", "1", invalid] {
            appender.submit(&[record]).await.unwrap();
        }
        // The appender may have ended already.
        let _ = appender.submit(&["3"]).await;

        assert_eq!(appender.next().await.unwrap().unwrap().sequences, Some(0..1));
        assert_eq!(appender.next().await.unwrap().unwrap().sequences, Some(1..2));
        assert_eq!(appender.next().await.unwrap().unwrap_err().outcome(), Outcome::Final);
        assert!(appender.next().await.is_none_or(|result| result.is_err()));
        assert_eq!(texts(&client, stream).await, ["0", "1"]);
    }
    server.shutdown().await.unwrap();
}

/// GROUPER-3. A restarted program submits its appends again, and one more.
async fn a_stream_appender_keeps_the_numbers_of_a_program() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 1);
    let server = start_again(&configs[0]).await;
    let client = client(folder.path(), &configs).await;
    client.create_stream("a", StreamSettings::default()).await.unwrap();

    let options = AppendOptions::default().with_sequence(7, 0);
    for appends in [3, 4] {
        let mut appender = client.stream_appender("a", options).await.unwrap();
        for n in 0..appends {
            appender.submit(&[n.to_string()]).await.unwrap();
        }
        for n in 0..appends {
            assert_eq!(appender.next().await.unwrap().unwrap().sequences, Some(n..n + 1));
        }
        assert_eq!(client.next_sequence(7, options.ack).await.unwrap(), appends);
    }
    assert_eq!(texts(&client, "a").await, ["0", "1", "2", "3"]);
    server.shutdown().await.unwrap();
}

/// The batches of this log are so small that only a single request can put a whole burst into one.
/// The runtime has one thread, so all appends of a burst wait at the same time.
#[tokio::test]
async fn a_stream_appender_learns_to_send_larger_groups() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(folder.path(), 1);
    configs[0].engine.batch_bytes_max = 40 << 10;
    let server = start_again(&configs[0]).await;
    let client = client(folder.path(), &configs).await;
    client.create_stream("a", StreamSettings::default()).await.unwrap();
    let batch_count = || {
        let mut counters = server.status().counters.into_iter();
        counters.find(|(name, ..)| *name == "batches_total").unwrap().2
    };

    let mut appender = client.stream_appender("a", AppendOptions::default()).await.unwrap();
    let mut stored = 0;
    loop {
        let batches_before = batch_count();
        for _ in 0..128 {
            appender.submit(&[[b'x'; 1024]]).await.unwrap();
        }
        while let Some(appended) = appender.next().await {
            assert_eq!(appended.unwrap().sequences, Some(stored..stored + 1));
            stored += 1;
        }
        if batch_count() - batches_before < 2.0 {
            break;
        }
        assert!(stored < 50_000, "the groups stay small");
    }
    server.shutdown().await.unwrap();
}

async fn shut_down(servers: Vec<Server>) {
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// An empty node gets the table of streams with a checkpoint of the leader, if older segments are
/// gone.
async fn a_new_node_gets_the_streams() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(folder.path(), 3);
    for config in &mut configs {
        // Retention drops only whole segments.
        config.engine = Config::with_segment_bytes(1 << 20);
        config.engine.retain_bytes = Some(2 << 20);
    }
    let mut servers = start_cluster(&configs).await;
    let client = client(folder.path(), &configs).await;
    client.create_stream("old", StreamSettings::default()).await.unwrap();
    client.append_to_stream("old", &["early"]).await.unwrap();
    let filler = vec![b'x'; 100 << 10];
    let first_lsn = |server: &Server| server.status().first_lsn;
    for _ in 0..600 {
        client.append_record(&filler).await.unwrap();
        if servers.iter().all(|server| first_lsn(server) > 3) {
            break;
        }
    }
    assert!(servers.iter().all(|server| first_lsn(server) > 3), "the first segments are gone");
    client.append_to_stream("old", &["late"]).await.unwrap();
    let gone = some_leader(&servers).await;
    servers.remove(gone).shutdown().await.unwrap();
    std::fs::remove_dir_all(&configs[gone].directory).unwrap();
    servers.insert(gone, start_again(&configs[gone]).await);
    until("it has all records", || servers[gone].status().is_ready).await;
    // Only the new node and one other are left.
    let other = (0..3).find(|at| *at != gone).unwrap();
    servers.remove(other).shutdown().await.unwrap();
    let info = client.stream_info("old").await.unwrap();
    assert_eq!(info.sequences, 1..2, "retention has dropped the first one");
    assert_eq!(client.append_to_stream("old", &["last"]).await.unwrap(), 2..3);
    client.close().await;
    shut_down(servers).await;
}
