//! Records with keys, headers and timestamps in a cluster: clients, workers, failover and backups.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_backup::{
    BackupUrl, Copier, DirectorySource, RestoreOptions, Store, log_source, open_store, restore,
};
use cairnlog_client::wire::json::JsonBody;
use cairnlog_client::wire::messages::{Request, Response};
use cairnlog_client::wire::request::{CopyPart, Outcome};
use cairnlog_engine::streams::StreamLog;
use cairnlog_engine::{Config, Log};
use cairnlog_replication::{
    AppendOptions, ClaimOptions, Client, ClientConfig, ClientError, Command, NewLogs, NewRecord,
    OptionsChange, ReadOptions, Record, Server, ServerConfig, StreamAppend, StreamError,
    StreamReadOptions, StreamSettings, TimestampMode,
};

use crate::common::clocked::clocked_tests;
use crate::common::{
    ask, connect, electing, read_all, some_leader, start_all, start_cluster, until, until_committed,
};

clocked_tests!(
    #[ignore = "slow"]
    envelopes_reach_every_node_and_survive_a_restart,
    a_new_leader_keeps_stream_time_and_the_fence,
    an_appender_mixes_plain_and_whole_records,
    an_invalid_record_is_refused_and_takes_no_offset,
    workers_step_over_commands,
    a_trim_command_takes_no_claim_from_its_worker,
    older_requests_get_bodies_or_a_reason,
    an_old_client_is_told_the_upgrade_step,
    a_restore_has_envelopes_and_options,
);

async fn client_of(folder: &Path, configs: &[ServerConfig]) -> Client {
    let servers = configs.iter().map(|config| config.listen);
    let config = ClientConfig::new(servers).with_tls_folder(folder.join("tls/client"));
    Client::connect(config).await.unwrap()
}

async fn append(client: &Client, part: StreamAppend<'_>) -> Result<u64, ClientError> {
    let appended = client.append_to_streams(&[part], AppendOptions::default()).await?;
    Ok(appended.places[0].sequences.start)
}

/// Reads from any node. A follower may lag, so wait until all nodes have the records.
async fn records_of(client: &Client, stream: &str) -> Vec<Record> {
    let mut reader = client.read_stream(stream, StreamReadOptions::default()).await.unwrap();
    let mut records = Vec::new();
    while let Some(next) = reader.next_record().await.unwrap() {
        records.push(next.record);
    }
    records
}

async fn stop_all(servers: Vec<Server>) {
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// Creates a stream with a plain record, one with every part of an envelope, and a tombstone.
fn three_records(stream: &str) -> StreamAppend<'_> {
    let whole = NewRecord::new("whole").key("k").header("a", "b").null_header("n").timestamp(7);
    StreamAppend::to(stream)
        .creating(StreamSettings::default())
        .record("plain")
        .whole(whole)
        .whole(NewRecord::tombstone().key("k"))
}

fn assert_three_records(records: &[Record]) {
    let [plain, whole, tombstone] = records else { panic!("{records:?}") };
    assert_eq!((plain.bytes(), plain.envelope().is_empty()), (&b"plain"[..], true));

    let envelope = whole.envelope();
    assert_eq!(whole.bytes(), b"whole");
    assert_eq!((envelope.key(), envelope.timestamp()), (Some(&b"k"[..]), Some(7)));
    let headers: Vec<_> = envelope.headers().map(|header| (header.name, header.value)).collect();
    assert_eq!(headers, [(&b"a"[..], Some(&b"b"[..])), (&b"n"[..], None)]);
    // The timestamp is older than the record before it, so its stream time is raised.
    assert_eq!(whole.stream_time_ms(), plain.stream_time_ms());

    assert!(tombstone.envelope().is_tombstone() && tombstone.bytes().is_empty());
}

async fn envelopes_reach_every_node_and_survive_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 3);
    let servers = start_cluster(&configs).await;
    let client = client_of(folder.path(), &configs).await;
    append(&client, three_records("orders")).await.unwrap();
    let second_log =
        NewLogs { folder: "debug/".to_owned(), count: 1, confirm: Some(2), ..NewLogs::default() };
    assert!(client.add_logs(&second_log).await.unwrap().is_done);
    append(&client, three_records("debug/a")).await.unwrap();
    until_committed(&servers).await;
    assert_three_records(&records_of(&client, "debug/a").await);

    for node in 0..configs.len() {
        let client = client_of(folder.path(), &configs[node..=node]).await;
        assert_three_records(&records_of(&client, "orders").await);
        client.close().await;
    }

    stop_all(servers).await;
    let servers = start_cluster(&configs).await;
    until("log 2 is ready", || {
        servers.iter().all(|server| server.status().logs.iter().any(|log| log.is_ready))
    })
    .await;
    until_committed(&servers).await;
    for stream in ["orders", "debug/a"] {
        assert_eq!(client.stream_info(stream).await.unwrap().sequences, 0..3);
        assert_three_records(&records_of(&client, stream).await);
    }
    // A read of the whole log has the envelopes too.
    let mut reader = client.read(ReadOptions::default()).await.unwrap();
    let mut keys = 0;
    while let Some(record) = reader.next_record().await.unwrap() {
        keys += usize::from(record.envelope().key().is_some());
    }
    assert_eq!(keys, 2);
    client.close().await;
    stop_all(servers).await;
}

async fn a_new_leader_keeps_stream_time_and_the_fence() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    let client = client_of(folder.path(), &configs).await;
    let dated = |timestamp| StreamAppend::to("s").whole(NewRecord::new("x").timestamp(timestamp));
    append(&client, dated(900).creating(StreamSettings::default())).await.unwrap();
    let fence = StreamAppend::to("s").command(Command::Fence("writer-1"), Some(1000));
    append(&client, fence).await.unwrap();

    let leader = some_leader(&servers).await;
    servers.remove(leader).shutdown().await.unwrap();

    let refused = append(&client, dated(2000).with_fencing_token("writer-0")).await;
    let Err(ClientError::Stream(StreamError::FencingToken { token, .. })) = refused else {
        panic!("{refused:?}")
    };
    assert_eq!(token, "writer-1");
    assert_eq!(append(&client, dated(300).with_fencing_token("writer-1")).await.unwrap(), 2);
    assert_eq!(append(&client, dated(1500)).await.unwrap(), 3);

    until_committed(&servers).await;
    let records = records_of(&client, "s").await;
    let times: Vec<u64> = records.iter().map(Record::stream_time_ms).collect();
    assert_eq!(times, [900, 1000, 1000, 1500]);
    assert_eq!(records[2].envelope().timestamp(), Some(300));
    for (timestamp, offset) in [(0, 0), (901, 1), (1000, 1), (1001, 3), (1501, 4)] {
        assert_eq!(client.sequence_at_timestamp("s", timestamp).await.unwrap(), offset);
    }
    client.close().await;
    stop_all(servers).await;
}

async fn an_appender_mixes_plain_and_whole_records() {
    const ROUNDS: u64 = 500;
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 1);
    let servers = start_all(&configs).await;
    let client = client_of(folder.path(), &configs).await;
    client.create_stream("s", StreamSettings::default()).await.unwrap();

    let appender = client.stream_appender("s", AppendOptions::default()).await.unwrap();
    let (mut submitter, mut responses) = appender.split();
    let submit = async move {
        for round in 0..ROUNDS {
            let text = round.to_string();
            submitter.submit(&[&text]).await.unwrap();
            let whole = NewRecord::new(&text).key(&text).timestamp(round);
            submitter.submit_whole(&[whole]).await.unwrap();
        }
    };
    let confirm = async {
        for _ in 0..2 * ROUNDS {
            responses.next().await.unwrap().unwrap();
        }
    };
    tokio::join!(submit, confirm);

    let records = records_of(&client, "s").await;
    assert_eq!(records.len() as u64, 2 * ROUNDS);
    for (round, pair) in records.chunks(2).enumerate() {
        let text = round.to_string();
        assert_eq!((pair[0].bytes(), pair[0].envelope().key()), (text.as_bytes(), None));
        assert_eq!(pair[1].bytes(), text.as_bytes());
        assert_eq!(pair[1].envelope().key(), Some(text.as_bytes()));
    }
    assert!(records.iter().map(Record::stream_time_ms).is_sorted());
    client.close().await;
    stop_all(servers).await;
}

async fn an_invalid_record_is_refused_and_takes_no_offset() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 1);
    let servers = start_all(&configs).await;
    let client = client_of(folder.path(), &configs).await;
    client.create_stream("s", StreamSettings::default()).await.unwrap();

    let nameless = StreamAppend::to("s").whole(NewRecord::new("x").header("", "fence"));
    // Only the leader may set a shift (flag 2) or a floor (flag 4). Flag 64 has no meaning.
    let forged = [&[2, 2, 1][..], &[1, 4], &[1, 64]]
        .map(|envelope| StreamAppend::to("s").with_envelope(envelope.into(), b"x"));
    for part in forged.into_iter().chain([nameless]) {
        let refused = append(&client, part).await;
        let is_invalid =
            matches!(refused, Err(ClientError::Stream(StreamError::InvalidRecord { .. })));
        assert!(is_invalid, "{refused:?}");
    }
    assert_eq!(client.append_to_stream("s", &["first"]).await.unwrap(), 0..1);
    client.close().await;
    stop_all(servers).await;
}

async fn workers_step_over_commands() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 1);
    let servers = start_all(&configs).await;
    let client = client_of(folder.path(), &configs).await;
    let jobs = StreamAppend::to("jobs")
        .creating(StreamSettings::default())
        .command(Command::Fence("a"), None)
        .whole(NewRecord::new("one").key("k"))
        .command(Command::Fence("b"), None)
        .command(Command::Fence("c"), None)
        .record("two")
        .command(Command::Fence("d"), None);
    append(&client, jobs).await.unwrap();

    let mut options = ClaimOptions::of_stream("mailer", "jobs");
    options.limit = 100;
    options.wait = Duration::ZERO;
    for (body, key) in [("one", Some(&b"k"[..])), ("two", None)] {
        let (claim, records) = client.claim(&options).await.unwrap().unwrap();
        let [job] = &records[..] else { panic!("{records:?}") };
        assert_eq!((job.record.bytes(), job.record.envelope().key()), (body.as_bytes(), key));
        append(&client, claim.commit()).await.unwrap();
    }
    assert!(client.claim(&options).await.unwrap().is_none());
    assert_eq!(client.stream_info("jobs").await.unwrap().next_of("mailer"), 6);
    client.close().await;
    stop_all(servers).await;
}

async fn a_trim_command_takes_no_claim_from_its_worker() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 1);
    let servers = start_all(&configs).await;
    let client = client_of(folder.path(), &configs).await;
    let jobs = StreamAppend::to("jobs/a").creating(StreamSettings::default());
    append(&client, jobs.records(&["one", "two"])).await.unwrap();
    let claim = async |mut options: ClaimOptions| {
        options.limit = 100;
        options.wait = Duration::ZERO;
        client.claim(&options).await.unwrap()
    };

    let (held, _) = claim(ClaimOptions::of_stream("mailer", "jobs/a")).await.unwrap();
    append(&client, StreamAppend::to("jobs/a").command(Command::Trim(2), None)).await.unwrap();
    assert!(claim(ClaimOptions::of_folder("mailer", "jobs/")).await.is_none());
    append(&client, held.commit()).await.unwrap();

    assert!(claim(ClaimOptions::of_folder("mailer", "jobs/")).await.is_none());
    assert_eq!(client.stream_info("jobs/a").await.unwrap().next_of("mailer"), 3);
    client.close().await;
    stop_all(servers).await;
}

async fn older_requests_get_bodies_or_a_reason() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 1);
    let servers = start_all(&configs).await;
    let client = client_of(folder.path(), &configs).await;
    append(&client, three_records("orders")).await.unwrap();
    let bodies = read_all(folder.path(), &servers[0]).await;
    assert!(bodies.ends_with(&["plain", "whole", ""].map(str::to_owned)), "{bodies:?}");

    let copy = Request::CopyUpTo { level_max: 4, part: CopyPart::State };
    let responses = ask(folder.path(), &servers[0], copy).await;
    let [Response::Failed(refusal)] = &responses[..] else { panic!("{responses:?}") };
    assert!(refusal.text.contains("upgrade the program"), "{refusal:?}");
    client.close().await;
    stop_all(servers).await;
}

/// VERSION-1.
async fn an_old_client_is_told_the_upgrade_step() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_all(&electing(folder.path(), 1)).await;
    some_leader(&servers).await;
    let json = |text: &str| Request::Streams(JsonBody::parse(text.to_owned())).encode();
    let old_copy = vec![5, 0, 0, 0, 41, 0, 0, 0, 0];
    let old_read = json(r#"{"read":{"stream":"a"}}"#);
    let old_list = json(r#"{"list":{"prefix":"","after":null,"max":7}}"#);

    let connection = connect(folder.path(), &servers[0]).await;
    for frame in [old_copy, old_read, old_list] {
        let (mut sender, mut receiver) = connection.open().await.unwrap().split();
        sender.send(frame).await.unwrap();
        let response = receiver.receive().await.unwrap().unwrap();
        let response = Response::decode(&response.into()).unwrap();
        let Response::Failed(refusal) = response else { panic!("{response:?}") };
        assert_eq!(refusal.outcome, Outcome::Final, "{refusal:?}");
        assert!(refusal.text.contains("rebuild the program"), "{refusal:?}");
    }
    stop_all(servers).await;
}

fn store_in(folder: &Path) -> Arc<dyn Store> {
    open_store(&BackupUrl::Directory(folder.join("backup")), Duration::ZERO).unwrap()
}

async fn a_restore_has_envelopes_and_options() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 1);
    configs[0].peers.clear();
    let servers = start_all(&configs).await;
    let client = client_of(folder.path(), &configs).await;
    append(&client, three_records("orders")).await.unwrap();
    let options = OptionsChange::default().timestamps(TimestampMode::Arrival).note("owner", "shop");
    let other = StreamAppend::to("other").creating(StreamSettings::default()).configuring(options);
    append(&client, other.command(Command::Fence("writer"), None)).await.unwrap();
    let before = client.stream_info("other").await.unwrap();

    let store = store_in(folder.path());
    let mut source = log_source(&client);
    let mut copier = Copier::new(Arc::clone(&store));
    let copy = tokio::task::spawn_blocking(move || copier.copy(&mut *source, true, &mut |_| ()));
    copy.await.unwrap().unwrap();
    client.close().await;
    stop_all(servers).await;

    configs[0].directory = folder.path().join("restored");
    restore(&*store, &configs[0].directory, RestoreOptions::default(), &mut |_| ()).unwrap();
    let servers = start_all(&configs).await;
    let client = client_of(folder.path(), &configs).await;
    let after = client.stream_info("other").await.unwrap();
    assert_eq!(after.options.notes["owner"], "shop");
    assert_eq!((after.options, after.fencing_token), (before.options, before.fencing_token));
    assert_three_records(&records_of(&client, "orders").await);
    client.close().await;
    stop_all(servers).await;
}

/// No batch in the backup has a record of a stream, but the checkpoint has their table.
#[test]
fn a_restore_has_the_level_of_its_checkpoint() {
    let folder = tempfile::tempdir().unwrap();
    let [directory, restored] = ["log", "restored"].map(|name| folder.path().join(name));
    let config = Config::with_segment_bytes(256 << 10);
    let open = || StreamLog::open(&directory, config.clone()).unwrap();
    let mut log = open();
    log.create("empty", StreamSettings::default()).unwrap();
    let created_lsn = log.log().end_lsn();
    while log.log().trim(log.log().durable_lsn()).unwrap() < created_lsn {
        assert!(log.log().stats().segments < 20, "the first segment is not dropped");
        for _ in 0..10 {
            log.log().append(&[7; 10_000]).unwrap();
        }
        // The next checkpoint covers records outside of streams once an open has replayed them.
        log.close().unwrap();
        log = open();
        log.checkpoint().unwrap();
    }
    log.close().unwrap();

    let store = store_in(folder.path());
    let mut source = DirectorySource::open(&directory).unwrap();
    Copier::new(Arc::clone(&store)).copy(&mut source, true, &mut |_| ()).unwrap();
    restore(&*store, &restored, RestoreOptions::default(), &mut |_| ()).unwrap();
    assert!(Log::open(&restored, config).unwrap().0.has_streams());
}
