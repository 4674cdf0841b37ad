//! Several logs in a server or cluster: folders of streams with leaders, limits and directories of
//! their own.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

use cairnlog_datadir::lineage::{go_on_alone, roll_back};
use cairnlog_engine::streams::LogList;
use cairnlog_engine::{Config, Lsn};
use cairnlog_replication::frontend::{NodeStreams, ReadCursor, StreamUse};
use cairnlog_replication::{
    Ack, AppendOptions, ClaimOptions, Client, ClientConfig, ClientError, Coordination, LogChange,
    LogLimits, MembershipChange, NewLogs, Role, Server, ServerConfig, Status, StreamAppend,
    StreamError, StreamInfo, StreamReadOptions, StreamSettings, make_development_certificates,
};
use cairnlog_server::frontend::{PrefixPosition, PrefixReader};

use crate::common::clocked::clocked_tests;
use crate::common::{electing, node, some_leader, start_again, start_all, until, until_committed};

clocked_tests!(
    a_folder_has_a_log_of_its_own,
    the_plan_describes_old_programs_by_what_they_lack,
    one_append_reaches_one_log,
    an_append_finds_its_log_from_any_other,
    workers_get_records_of_all_logs,
    a_log_that_is_missing_stays_closed,
    a_log_keeps_what_its_limits_say,
    a_folder_moves_to_newer_logs,
    a_log_that_was_cut_back_gets_the_newest_list,
    #[ignore = "slow"]
    every_node_has_every_log,
    #[ignore = "long"]
    members_change_in_all_logs,
    #[ignore = "slow"]
    two_nodes_and_a_witness_have_several_logs,
    #[ignore = "long"]
    a_lost_log_is_replaced,
    #[ignore = "slow"]
    one_node_goes_on_with_the_newest_list,
    a_server_on_all_addresses_reaches_itself,
    a_client_finds_the_log_of_a_stream,
);

fn single(folder: &Path) -> ServerConfig {
    let mut config = ServerConfig::new(folder.join("log"));
    config.listen = "127.0.0.1:0".parse().unwrap();
    config
}

async fn connect(server: &Server, tls: Option<&Path>) -> Client {
    let mut config = ClientConfig::new([server.local_addr()]);
    config.tls_folder = tls.map(|tls| tls.join("tls/client"));
    Client::connect(config).await.unwrap()
}

fn new_logs(folder: &str) -> NewLogs {
    NewLogs { folder: folder.to_owned(), count: 1, ..NewLogs::default() }
}

/// Makes the next logs, after a look at what they would do.
async fn add(server: &Server, wish: NewLogs) -> Vec<u32> {
    add_as(&connect(server, None).await, wish).await
}

async fn add_as(client: &Client, mut wish: NewLogs) -> Vec<u32> {
    let LogChange { logs, is_done, effects, .. } = client.add_logs(&wish).await.unwrap();
    assert!(!is_done && effects.iter().any(|(about, _)| about == "directory"), "{effects:?}");
    wish.confirm = Some(logs[0]);
    // The response to the first request was lost.
    for _ in 0..2 {
        let done = client.add_logs(&wish).await.unwrap();
        assert!(done.is_done && done.logs == logs, "{done:?}");
    }
    logs
}

async fn create(streams: &NodeStreams, name: &str) -> Result<u32, ClientError> {
    let create = StreamAppend::to(name).creating_new(StreamSettings::default()).record(name);
    Ok(streams.append(&[create], Ack::Quorum).await?.log)
}

async fn describe(streams: &NodeStreams, name: &str) -> Result<StreamInfo, ClientError> {
    streams.look(name, StreamUse::Look).await
}

async fn texts(streams: &NodeStreams, name: &str) -> Vec<String> {
    let info = describe(streams, name).await.unwrap();
    let mut cursor = ReadCursor::at(0);
    let read = streams.read_records(&info, &mut cursor, Vec::new(), |all, record| {
        all.push(String::from_utf8(record.bytes.to_vec()).unwrap());
        ControlFlow::Continue(())
    });
    read.await.unwrap().0
}

async fn names(streams: &NodeStreams, prefix: &str) -> Vec<(u32, String)> {
    let found = streams.list(prefix, None, 10).await.unwrap();
    found.into_iter().map(|info| (info.log, info.name)).collect()
}

/// A version number would mislead: "0.1" includes the current version, and builds with and without
/// support for several logs both report 0.1.0.
async fn the_plan_describes_old_programs_by_what_they_lack() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&single(folder.path())).await;
    let client = connect(&server, None).await;
    let effects = client.add_logs(&new_logs("debug/")).await.unwrap().effects;
    for subject in ["programs", "going back"] {
        let (_, text) = effects.iter().find(|(about, _)| about == subject).unwrap();
        assert!(text.contains("without support for several logs"), "{text}");
        assert!(!text.contains("0.1"), "{text}");
    }
    server.shutdown().await.unwrap();
}

/// Streams that exist stay in their log, and all new ones of the folder get the new log.
async fn a_folder_has_a_log_of_its_own() {
    let folder = tempfile::tempdir().unwrap();
    let config = single(folder.path());
    let server = start_again(&config).await;
    let streams = server.streams();
    for name in ["debug/old", "orders"] {
        assert!(create(&streams, name).await.unwrap() <= 1);
    }
    assert_eq!(add(&server, new_logs("debug/")).await, [2]);
    assert_eq!(create(&streams, "debug/new").await.unwrap(), 2);
    assert_eq!(create(&streams, "debugger").await.unwrap(), 1);
    let exists = create(&streams, "debug/old").await.unwrap_err();
    assert!(matches!(exists, ClientError::Stream(StreamError::Exists(_))), "{exists:?}");
    let append = StreamAppend::to("debug/old").record("more");
    assert_eq!(streams.append(&[append], Ack::Quorum).await.unwrap().log, 1);
    server.shutdown().await.unwrap();
    let server = start_again(&config).await;
    let streams = server.streams();
    assert_eq!(texts(&streams, "debug/old").await, ["debug/old", "more"]);
    until("log 2 is open", || server.status().logs.iter().any(|log| log.is_ready)).await;
    assert_eq!(texts(&streams, "debug/new").await, ["debug/new"]);
    // It is deleted, and begins in the other log.
    let delete = StreamAppend::to("debug/old").deleting();
    streams.append(&[delete], Ack::Quorum).await.unwrap();
    assert!(matches!(describe(&streams, "debug/old").await, Err(ClientError::Stream(_))));
    assert_eq!(create(&streams, "debug/old").await.unwrap(), 2);
    let owned = |all: &[(u32, &str)]| -> Vec<(u32, String)> {
        all.iter().map(|(log, name)| (*log, (*name).to_owned())).collect()
    };
    assert_eq!(
        names(&streams, "debug").await,
        owned(&[(2, "debug/new"), (2, "debug/old"), (0, "debugger")])
    );
    assert_eq!(streams.list("", Some("debug/old"), 1).await.unwrap()[0].name, "debugger");
    server.shutdown().await.unwrap();
}

/// Streams stay in their logs while newer ones get their folder. A log that is closed may have any
/// stream of that.
async fn a_folder_moves_to_newer_logs() {
    let folder = tempfile::tempdir().unwrap();
    let config = single(folder.path());
    let server = start_again(&config).await;
    let streams = server.streams();
    create(&streams, "a/1").await.unwrap();
    for (log, name) in [(2, "a/"), (3, "a/b/"), (4, "a/")] {
        assert_eq!(add(&server, new_logs(name)).await, [log]);
        for (stream, expected) in [("a/x", log), ("a/b/x", log.min(3))] {
            let expected = if (log, stream) == (3, "a/x") { 2 } else { expected };
            assert_eq!(create(&streams, &format!("{stream}{log}")).await.unwrap(), expected);
        }
    }
    let all = ["a/1", "a/x2", "a/b/x2", "a/x3", "a/b/x3", "a/x4", "a/b/x4"];
    for (name, log) in all.into_iter().zip([1, 2, 2, 2, 3, 4, 3]) {
        assert!(matches!(create(&streams, name).await, Err(ClientError::Stream(_))), "{name}");
        let append = StreamAppend::to(name).record("more");
        assert_eq!(streams.append(&[append], Ack::Quorum).await.unwrap().log, log, "{name}");
        assert_eq!(texts(&streams, name).await, [name, "more"]);
    }
    let missing = describe(&streams, "a/none").await.unwrap_err();
    assert!(matches!(missing, ClientError::Stream(StreamError::Unknown(_))), "{missing:?}");
    // It begins again in the newest log, which has asked the others.
    for name in ["a/1", "a/x2"] {
        streams.append(&[StreamAppend::to(name).deleting()], Ack::Quorum).await.unwrap();
        assert_eq!(create(&streams, name).await.unwrap(), 4);
    }
    server.shutdown().await.unwrap();

    let two = config.directory.join("logs/2");
    let away = folder.path().join("away");
    std::fs::rename(&two, &away).unwrap();
    let server = start_again(&config).await;
    let streams = server.streams();
    let is_ready = |log: usize| server.status().logs.get(log).is_some_and(|log| log.is_ready);
    until("the other logs are open", || is_ready(1) && is_ready(2)).await;
    assert_eq!(texts(&streams, "a/x4").await, ["a/x4", "more"]);
    for name in ["a/x3", "a/none"] {
        let unknown = describe(&streams, name).await.unwrap_err();
        assert!(!matches!(unknown, ClientError::Stream(_)), "log 2 may have it: {unknown:?}");
    }
    server.shutdown().await.unwrap();
    std::fs::rename(&away, &two).unwrap();
    let server = start_again(&config).await;
    let streams = server.streams();
    until("log 2 is open", || server.status().logs.first().is_some_and(|log| log.is_ready)).await;
    assert_eq!(texts(&streams, "a/x3").await, ["a/x3", "more"]);
    server.shutdown().await.unwrap();
}

/// Chance never decides whether an append with several streams succeeds.
async fn one_append_reaches_one_log() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&single(folder.path())).await;
    let streams = server.streams();
    create(&streams, "orders").await.unwrap();
    let mut wish = new_logs("sessions/");
    wish.count = 3;
    assert_eq!(add(&server, wish).await, [2, 3, 4]);
    let both = async |one: &str, other: &str| {
        let create = |name| StreamAppend::to(name).creating(StreamSettings::default()).record("x");
        let one = one.to_owned();
        let other = other.to_owned();
        streams.append(&[create(&one), create(&other)], Ack::Quorum).await
    };
    for user in 0..8 {
        let own = [format!("sessions/{user}/a"), format!("sessions/{user}/b")];
        assert!(both(&own[0], &own[1]).await.unwrap().log > 1);
        let next = format!("sessions/{}/a", user + 1);
        let refused = both(&own[0], &next).await.unwrap_err();
        assert!(matches!(refused, ClientError::Stream(_)), "{refused:?}");
        let refused = both("orders", &own[1]).await.unwrap_err().to_string();
        assert!(refused.contains("cannot combine these streams in one request"), "{refused}");
    }
    server.shutdown().await.unwrap();
}

/// A witness or a lagging node does not know where a stream is, and may begin at any log.
async fn an_append_finds_its_log_from_any_other() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&single(folder.path())).await;
    for name in ["jobs/old", "users/a", "users/b"] {
        create(&server.streams(), name).await.unwrap();
    }
    add(&server, new_logs("jobs/")).await;
    add(&server, new_logs("jobs/")).await;
    add(&server, NewLogs { count: 2, ..new_logs("users/") }).await;
    create(&server.streams(), "jobs/new").await.unwrap();

    for log in 1..=5 {
        let config = ClientConfig::new([server.local_addr()]).with_log(log);
        let result = format!("results{log}");
        for (first, second, is_valid) in [
            ("jobs/old", result.as_str(), true),
            ("users/a", "users/b", true),
            ("jobs/new", "jobs/results", true),
            ("jobs/new", "results", false),
            ("jobs/old", "jobs/new", false),
        ] {
            // A client remembers where it has found a stream.
            let client = Client::connect(config.clone()).await.unwrap();
            let parts = [
                StreamAppend::to(first).record("x"),
                StreamAppend::to(second).creating(StreamSettings::default()).record("x"),
            ];
            match client.append_to_streams(&parts, AppendOptions::default()).await {
                Ok(_) if is_valid => {}
                Err(ClientError::Stream(StreamError::SeveralLogs(_))) if !is_valid => {}
                other => panic!("{first} and {second} from log {log}: {other:?}"),
            }
        }
    }
    server.shutdown().await.unwrap();
}

/// A folder may have streams in several logs. A result has to be in the log of the claimed stream.
async fn workers_get_records_of_all_logs() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&single(folder.path())).await;
    let streams = server.streams();
    create(&streams, "jobs/old").await.unwrap();
    add(&server, new_logs("jobs/")).await;
    create(&streams, "jobs/new").await.unwrap();
    let wanted = ClaimOptions::of_folder("c", "jobs/").with_wait(Duration::from_secs(60));
    let mut seen = Vec::new();
    for _ in 0..2 {
        let claim = streams.claim(&wanted).await.unwrap().unwrap();
        let result = |name| StreamAppend::to(name).creating(StreamSettings::default()).record("x");
        let (log, other) =
            if claim.stream == "jobs/new" { (2, "results") } else { (1, "jobs/results") };
        let refused = streams.append(&[claim.commit(), result(other)], Ack::Quorum).await;
        let refused = refused.unwrap_err().to_string();
        assert!(refused.contains(&claim.stream) && refused.contains(other), "{refused}");
        let done = streams.append(&[claim.commit()], Ack::Quorum).await.unwrap();
        assert_eq!(done.log.max(1), log);
        seen.push(claim.stream);
    }
    seen.sort_unstable();
    assert_eq!(seen, ["jobs/new", "jobs/old"]);
    // A worker that waits gets what comes to any of them.
    for name in ["jobs/old", "jobs/new"] {
        let wait = async { streams.claim(&wanted).await.unwrap().unwrap() };
        let append = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let append = StreamAppend::to(name).record("more");
            streams.append(&[append], Ack::Quorum).await.unwrap();
        };
        assert_eq!(tokio::join!(wait, append).0.stream, name);
    }
    let mut reader =
        PrefixReader::open(&streams, "jobs/", PrefixPosition::default()).await.unwrap().unwrap();
    let mut names = Vec::new();
    while names.len() < 4 {
        let until = tokio::time::Instant::now() + Duration::from_secs(60);
        let found = reader.next_batch(1, 1000, until).await.unwrap();
        names.extend(found.records.into_iter().map(|next| next.stream.to_string()));
    }
    // No log hides the others.
    assert_eq!(names, ["jobs/old", "jobs/new", "jobs/old", "jobs/new"]);
    assert!(
        PrefixReader::open(&streams, "jobs/", reader.position().clone()).await.unwrap().is_some()
    );
    server.shutdown().await.unwrap();
}

/// Log 1 works without the directory of log 2, or with that of another log. Nothing is begun there.
async fn a_log_that_is_missing_stays_closed() {
    let folder = tempfile::tempdir().unwrap();
    let config = single(folder.path());
    let server = start_again(&config).await;
    for name in ["a/", "b/"] {
        add(&server, new_logs(name)).await;
        create(&server.streams(), &format!("{name}1")).await.unwrap();
    }
    create(&server.streams(), "orders").await.unwrap();
    server.shutdown().await.unwrap();
    let logs = config.directory.join("logs");
    let [two, three, away] = ["2", "3", "../../away"].map(|name| logs.join(name));
    let rename = |from: &Path, to: &Path| std::fs::rename(from, to).unwrap();
    let check = async |is_open: [bool; 2]| {
        let server = start_again(&config).await;
        let streams = server.streams();
        assert_eq!(texts(&streams, "orders").await, ["orders"]);
        let is_settled = |log: &Status| {
            log.is_ready || !log.not_ready_because.clone().unwrap().contains("opened")
        };
        until("both are open or closed", || {
            let logs = server.status().logs;
            logs.len() == 2 && logs.iter().all(is_settled)
        })
        .await;
        for (name, is_open) in ["a/1", "b/1"].into_iter().zip(is_open) {
            let found = describe(&streams, name).await;
            assert_eq!(found.is_ok(), is_open, "{name}: {found:?}");
            assert!(!matches!(found, Err(ClientError::Stream(_))), "it may be there: {found:?}");
        }
        server.shutdown().await.unwrap();
    };
    rename(&two, &away);
    check([false, true]).await;
    std::fs::create_dir(&two).unwrap();
    check([false, true]).await;
    std::fs::remove_dir_all(&two).unwrap();
    rename(&away, &two);
    check([true, true]).await;
    // The links to two disks are swapped.
    for (from, to) in [(&two, &away), (&three, &two), (&away, &three)] {
        rename(from, to);
    }
    check([false, false]).await;
}

/// A folder keeps little, and log 1 everything.
async fn a_log_keeps_what_its_limits_say() {
    let folder = tempfile::tempdir().unwrap();
    // Retention drops only whole segments.
    let config = single(folder.path()).with_engine(Config::with_segment_bytes(64 << 10));
    let server = start_again(&config).await;
    let streams = server.streams();
    create(&streams, "orders").await.unwrap();
    let mut wish = new_logs("debug/");
    wish.retain_bytes = Some(1);
    add(&server, wish).await;
    create(&streams, "debug/a").await.unwrap();
    let record = vec![b'x'; 8000];
    let fill = async |name: &str| {
        for _ in 0..60 {
            let append = StreamAppend::to(name).record(&record);
            streams.append(&[append], Ack::Quorum).await.unwrap();
        }
    };
    fill("orders").await;
    fill("debug/a").await;
    // A log removes old records after its second checkpoint, which may need another record.
    let is_cut = || server.status().logs[0].first_lsn > 1;
    for _ in 0..600 {
        if is_cut() {
            break;
        }
        streams.append(&[StreamAppend::to("debug/a").record("x")], Ack::Quorum).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(is_cut(), "old records are gone");
    assert_eq!(describe(&streams, "orders").await.unwrap().sequences, 0..61);
    assert!(describe(&streams, "debug/a").await.unwrap().sequences.start > 0);
    // The limit goes, and everything stays.
    let client = connect(&server, None).await;
    let limits = LogLimits { log: 2, retain_bytes: Some(0), confirm: true, ..LogLimits::default() };
    assert!(client.set_log(&limits).await.unwrap().is_done);
    until("the limit is gone", || {
        server.status().logs[0].listed.as_ref().unwrap().retain_bytes.is_none()
    })
    .await;
    // The list has no other door.
    let mut list = LogList { version: 99, logs: client.fetch_log_list().await.unwrap().logs };
    list.logs[0].retain_bytes = Some(1);
    let set = [StreamAppend::set_logs(1, &list)];
    let refused =
        client.append_to_streams(&set, AppendOptions::default()).await.unwrap_err().to_string();
    assert!(refused.contains("an append cannot change the list of logs"), "{refused}");
    assert_eq!(server.status().logs[0].listed.as_ref().unwrap().retain_bytes, None);
    client.close().await;
    server.shutdown().await.unwrap();
}

/// Log 1 loses the list, and log 2 a part of its records. New streams still go to log 2, and
/// missing ones are sure to be missing.
async fn a_log_that_was_cut_back_gets_the_newest_list() {
    let folder = tempfile::tempdir().unwrap();
    let config = single(folder.path());
    let server = start_again(&config).await;
    create(&server.streams(), "orders").await.unwrap();
    let end_lsn = server.status().end_lsn;
    add(&server, new_logs("a/")).await;
    create(&server.streams(), "a/1").await.unwrap();
    server.shutdown().await.unwrap();
    roll_back(&config.directory, Lsn::new(end_lsn)).unwrap();
    go_on_alone(&config.directory.join("logs/2"), None, false).unwrap();
    let server = start_again(&config).await;
    let streams = server.streams();
    // Until log 1 has the list, it does not know which streams are missing.
    let found = loop {
        match describe(&streams, "a/1").await {
            Err(ClientError::Retryable(_)) => tokio::time::sleep(Duration::from_millis(20)).await,
            found => break found.unwrap(),
        }
    };
    assert_eq!(found.log, 2);
    assert_eq!(create(&streams, "a/2").await.unwrap(), 2);
    assert_eq!(texts(&streams, "orders").await, ["orders"]);
    let missing = describe(&streams, "a/3").await.unwrap_err();
    assert!(matches!(missing, ClientError::Stream(StreamError::Unknown(_))), "{missing:?}");
    server.shutdown().await.unwrap();
}

/// Starts a cluster from a single server with two logs.
async fn begin(folder: &Path, configs: &[ServerConfig]) -> Vec<Server> {
    let mut alone = configs[0].clone();
    alone.coordination = Coordination::Manual;
    alone.witness = None;
    alone.peers.clear();
    let server = start_again(&alone).await;
    create(&server.streams(), "debug/old").await.unwrap();
    let client = connect(&server, Some(folder)).await;
    assert_eq!(add_as(&client, new_logs("debug/")).await, [2]);
    client.close().await;
    server.shutdown().await.unwrap();
    let servers = start_all(configs).await;
    let replicas = configs.len() - usize::from(configs[0].witness.is_some());
    until("all nodes have both logs", || {
        servers[..replicas].iter().all(|server| has_members(&server.status(), 1, replicas))
    })
    .await;
    servers
}

/// Whether all logs of a node are ready, and have so many members.
fn has_members(status: &Status, others: usize, members: usize) -> bool {
    let has_all = |status: &Status| status.is_ready && status.members.len() == members;
    has_all(status) && status.logs.len() == others && status.logs.iter().all(has_all)
}

/// All nodes respond for all logs, also one that was away while a log was added to, and one without
/// a disk.
async fn every_node_has_every_log() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 3);
    let mut servers = begin(folder.path(), &configs).await;
    let client = connect(&servers[some_leader(&servers).await], Some(folder.path())).await;
    assert_eq!(add_as(&client, new_logs("debug/api/")).await, [3]);
    client.close().await;
    for (number, server) in servers.iter().enumerate() {
        let streams = server.streams();
        assert_eq!(create(&streams, &format!("debug/{number}")).await.unwrap(), 2);
        assert_eq!(create(&streams, &format!("debug/api/{number}")).await.unwrap(), 3);
        assert!(create(&streams, "debug/old").await.is_err(), "log 1 has it");
        let missing = describe(&streams, "debug/api/none").await.unwrap_err();
        assert!(matches!(missing, ClientError::Stream(StreamError::Unknown(_))), "{missing:?}");
    }
    until("all nodes have all logs", || {
        servers.iter().all(|server| has_members(&server.status(), 2, 3))
    })
    .await;
    let away = servers.remove(2);
    away.shutdown().await.unwrap();
    assert_eq!(create(&servers[0].streams(), "debug/later").await.unwrap(), 2);
    // Its disk for log 2 is new, and that for log 3 has other files.
    let logs = configs[2].directory.join("logs");
    std::fs::remove_dir_all(logs.join("2")).unwrap();
    std::fs::write(logs.join("3/superblock"), "damaged").unwrap();
    let back = start_again(&configs[2]).await;
    let streams = back.streams();
    for name in ["debug/later", "debug/api/1", "debug/old"] {
        assert_eq!(texts(&streams, name).await, [name]);
    }
    assert_eq!(create(&streams, "debug/api/new").await.unwrap(), 3);
    until("the node has a copy again", || {
        let status = back.status();
        status.is_ready && status.logs.first().is_some_and(|log| log.is_ready)
    })
    .await;
    assert!(!back.status().logs[1].is_ready, "nothing is begun on a damaged disk");
    servers.push(back);
    for server in &servers {
        for name in ["debug/old", "debug/0", "debug/api/new"] {
            assert_eq!(texts(&server.streams(), name).await, [name]);
        }
    }
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// Repeats the request until it is done.
async fn change_member(tls: &Path, servers: &[Server], wish: MembershipChange) {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let leader = &servers[some_leader(servers).await];
        let client = connect(leader, Some(tls)).await;
        let changed = client.change_member(&leader.local_addr().to_string(), wish).await;
        client.close().await;
        match changed {
            Ok(_) => return,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

/// A fourth node gets all logs. Then one is removed that leads log 2.
async fn members_change_in_all_logs() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 4);
    let mut before = configs[..3].to_vec();
    before.iter_mut().for_each(|config| config.peers.retain(|node, _| node.get() < 4));
    let mut servers = begin(folder.path(), &before).await;
    servers.push(start_again(&configs[3]).await);
    change_member(folder.path(), &servers, MembershipChange { node: node(4), counts: true }).await;
    until("it is a member of both logs", || {
        servers.iter().all(|server| has_members(&server.status(), 1, 4))
    })
    .await;
    let streams = servers[3].streams();
    create(&streams, "debug/of four").await.unwrap();
    // It leads log 2, and not log 1.
    let first = servers[some_leader(&servers).await].status().node_id;
    let goes = (1..=4).find(|number| *number != first).unwrap();
    let place = usize::try_from(goes).unwrap() - 1;
    let mut config = ClientConfig::new([servers[place].local_addr()]).with_log(2);
    config.tls_folder = Some(folder.path().join("tls/client"));
    let client = Client::connect(config).await.unwrap();
    let address = servers[place].local_addr().to_string();
    let leads = || servers[place].status().logs[0].role == Role::Leader;
    while !leads() {
        client.promote(&address, false).await.unwrap();
    }
    client.close().await;
    change_member(folder.path(), &servers, MembershipChange { node: node(goes), counts: false })
        .await;
    servers.remove(place).shutdown().await.unwrap();
    until("the others are the members", || {
        servers.iter().all(|server| has_members(&server.status(), 1, 3))
    })
    .await;
    for server in &servers {
        assert_eq!(texts(&server.streams(), "debug/of four").await, ["debug/of four"]);
    }
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// The witness votes in each log, so one replica can go on alone in each.
async fn two_nodes_and_a_witness_have_several_logs() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = electing(folder.path(), 3);
    configs.iter_mut().for_each(|config| config.witness = Some(node(3)));
    let mut servers = begin(folder.path(), &configs).await;
    let client = connect(&servers[some_leader(&servers).await], Some(folder.path())).await;
    assert_eq!(add_as(&client, new_logs("debug/")).await, [3]);
    client.close().await;
    // The witness has no log, and finds the right one.
    let witness = servers[2].streams();
    assert_eq!(create(&witness, "debug/a").await.unwrap(), 3);
    assert!(create(&witness, "orders").await.unwrap() <= 1);
    assert_eq!(texts(&witness, "debug/old").await, ["debug/old"]);
    assert_eq!(names(&witness, "debug/").await.len(), 2);
    drop(witness);
    until("all nodes vote", || {
        servers[..2].iter().all(|server| has_members(&server.status(), 2, 2))
    })
    .await;
    servers.remove(0).shutdown().await.unwrap();
    for name in ["debug/b", "orders/b"] {
        create(&servers[0].streams(), name).await.unwrap();
    }
    assert_eq!(texts(&servers[0].streams(), "debug/a").await, ["debug/a"]);
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// No node has a copy of log 2 any more. Its folder has a newer log, and gets another one in its
/// place.
async fn a_lost_log_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 3);
    let servers = begin(folder.path(), &configs).await;
    let client = connect(&servers[some_leader(&servers).await], Some(folder.path())).await;
    assert_eq!(add_as(&client, new_logs("debug/")).await, [3]);
    assert_eq!(create(&servers[0].streams(), "debug/kept").await.unwrap(), 3);
    let mut wish = new_logs("debug/");
    wish.lost = Some(2);
    let refused = client.add_logs(&wish).await.unwrap_err().to_string();
    assert!(refused.contains("has a copy"), "{refused}");
    client.close().await;
    until("all nodes have all logs", || {
        servers.iter().all(|server| has_members(&server.status(), 2, 3))
    })
    .await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
    let copies: Vec<_> = configs.iter().map(|config| config.directory.join("logs/2")).collect();
    copies[..2].iter().for_each(|copy| std::fs::remove_dir_all(copy).unwrap());
    // One node has a copy that a repair can mend.
    std::fs::write(copies[2].join("superblock"), "damaged").unwrap();
    let servers = start_all(&configs).await;
    // Log 1 is not ready yet on its followers: they still wait for log 2.
    let is_ready = |server: &Server| server.status().logs.get(1).is_some_and(|log| log.is_ready);
    until("the other log is ready", || servers.iter().all(is_ready)).await;

    // Log 2 may have a stream with a new name. Appends to others do not wait for that.
    let streams = servers[some_leader(&servers).await].streams();
    let mut waiting = tokio::task::JoinSet::new();
    for number in 0..12 {
        let streams = streams.clone();
        let name = format!("debug/{number}");
        let record = vec![b'x'; 1 << 20];
        waiting.spawn(async move {
            let create = StreamAppend::to(&name).creating(StreamSettings::default());
            streams.append(&[create.record(&record)], Ack::Quorum).await.map(drop)
        });
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    let append = StreamAppend::to("debug/kept").record("more");
    streams.append(&[append], Ack::Quorum).await.unwrap();
    assert!(waiting.try_join_next().is_none(), "log 2 has not answered");
    waiting.abort_all();

    let client = connect(&servers[some_leader(&servers).await], Some(folder.path())).await;
    let refused = client.add_logs(&wish).await.unwrap_err().to_string();
    assert!(refused.contains("node 3 has a copy"), "{refused}");
    // In one step, because the node keeps trying to open the directory, and creates files in it.
    std::fs::rename(&copies[2], folder.path().join("removed")).unwrap();
    wish.confirm = Some(4);
    let deadline = Instant::now() + Duration::from_secs(60);
    while let Err(error) = client.add_logs(&wish).await {
        assert!(Instant::now() < deadline, "{error}");
    }
    assert_eq!(client.add_logs(&wish).await.unwrap().logs, [4]);
    client.close().await;
    assert_eq!(create(&servers[0].streams(), "debug/new").await.unwrap(), 4);
    for (name, records) in [("debug/kept", 2), ("debug/old", 1)] {
        assert_eq!(texts(&servers[1].streams(), name).await.len(), records);
    }
    // All logs can respond.
    change_member(folder.path(), &servers, MembershipChange { node: node(1), counts: true }).await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// One node goes on alone with all logs, and its copy of log 1 lacks the last change of the list.
async fn one_node_goes_on_with_the_newest_list() {
    let folder = tempfile::tempdir().unwrap();
    let configs = electing(folder.path(), 3);
    let servers = begin(folder.path(), &configs).await;
    let end_lsn = servers[some_leader(&servers).await].status().end_lsn;
    let client = connect(&servers[some_leader(&servers).await], Some(folder.path())).await;
    let limits =
        LogLimits { log: 2, retain_bytes: Some(1 << 30), confirm: true, ..LogLimits::default() };
    assert!(client.set_log(&limits).await.unwrap().is_done);
    // This waits until all logs have the list.
    let mut wish = new_logs("debug/");
    wish.retain_bytes = limits.retain_bytes;
    wish.confirm = Some(2);
    assert!(client.add_logs(&wish).await.unwrap().is_done);
    client.close().await;
    // A quorum has the list, but node 1 need not be part of it.
    until_committed(&servers).await;
    for server in servers {
        server.shutdown().await.unwrap();
    }
    let directory = &configs[0].directory;
    roll_back(directory, Lsn::new(end_lsn)).unwrap();
    for log in [directory.clone(), directory.join("logs/2")] {
        go_on_alone(&log, Some(node(1)), false).unwrap();
    }
    let server = start_again(&configs[0]).await;
    let deadline = Instant::now() + Duration::from_secs(60);
    let created = loop {
        // Without its peers, the node refuses `quorum`.
        let create = StreamAppend::to("debug/new").creating(StreamSettings::default());
        match server.streams().append(&[create], Ack::Local).await {
            Ok(appended) => break appended.log,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    };
    assert_eq!(created, 2);
    assert_eq!(server.status().logs[0].listed.as_ref().unwrap().retain_bytes, limits.retain_bytes);
    server.shutdown().await.unwrap();
}

/// A log asks the older ones, also if that is the same server.
async fn a_server_on_all_addresses_reaches_itself() {
    let folder = tempfile::tempdir().unwrap();
    let tls = folder.path().join("tls");
    make_development_certificates(&tls, 1).unwrap();
    let mut config = single(folder.path());
    config.listen = "0.0.0.0:0".parse().unwrap();
    config.tls_folder = Some(tls.join("node-1"));
    let server = start_again(&config).await;
    create(&server.streams(), "debug/old").await.unwrap();
    let address = format!("127.0.0.1:{}", server.local_addr().port());
    let mut reach = ClientConfig::new([address]);
    reach.tls_folder = Some(tls.join("client"));
    let client = Client::connect(reach.clone()).await.unwrap();
    assert_eq!(add_as(&client, new_logs("debug/")).await, [2]);
    client.close().await;
    // Log 2 finds it in log 1.
    let client = Client::connect(reach.with_log(2)).await.unwrap();
    let create = StreamAppend::to("debug/old").creating(StreamSettings::default()).record("more");
    let found = client.append_to_streams(&[create], AppendOptions::default()).await.unwrap();
    assert_eq!(found.places[0].sequences, 1..2);
    client.close().await;
    let wanted = ClaimOptions::of_folder("c", "debug/");
    assert_eq!(server.streams().claim(&wanted).await.unwrap().unwrap().stream, "debug/old");
    server.shutdown().await.unwrap();
}

/// Programs need not know the logs, unless one append names streams of two.
async fn a_client_finds_the_log_of_a_stream() {
    let folder = tempfile::tempdir().unwrap();
    let server = start_again(&single(folder.path())).await;
    let client = connect(&server, None).await;
    client.append_to_stream("orders", &["x"]).await.unwrap_err();
    client.create_stream("orders", StreamSettings::default()).await.unwrap();
    assert_eq!(add_as(&client, new_logs("debug/")).await, [2]);
    client.create_stream("debug/api", StreamSettings::default()).await.unwrap();
    for number in 0..3 {
        let sequences = client.append_to_stream("debug/api", &["line"]).await.unwrap();
        assert_eq!(sequences, number..number + 1);
    }
    assert_eq!(describe(&server.streams(), "debug/api").await.unwrap().log, 2);
    // Another client does not know the place yet.
    let client = connect(&server, None).await;
    let mut reader = client.read_stream("debug/api", StreamReadOptions::default()).await.unwrap();
    let mut read = 0;
    while let Some(record) = reader.next_record().await.unwrap() {
        assert_eq!((&record[..], record.sequence), (b"line".as_slice(), read));
        read += 1;
    }
    assert_eq!((read, client.stream_info("debug/api").await.unwrap().sequences), (3, 0..3));
    // Pages go on behind a name, whatever the log.
    let first = client.list_streams("", None, 1);
    let all = client.list_streams("", None, 9);
    let first = first.await.unwrap();
    let all = all.await.unwrap();
    assert_eq!(first, all[..1]);
    assert_eq!(all.iter().map(|info| &*info.name).collect::<Vec<_>>(), ["debug/api", "orders"]);
    let next = client.list_streams("", Some("debug/api"), 9).await.unwrap();
    assert_eq!(next, all[1..]);
    let wanted = ClaimOptions::of_folder("worker", "debug/");
    let (claim, records) = client.claim(&wanted).await.unwrap().expect("work of log 2");
    assert_eq!((&*claim.stream, records.len()), ("debug/api", 3));
    assert!(client.keep_claim(&claim, 0).await.unwrap());
    // Producers count in each log, and positions of the log belong to one.
    let append = StreamAppend::to("debug/api").record("numbered");
    let numbered = AppendOptions::default().with_sequence(7, 0);
    let to_log = [StreamAppend::to_log().record("plain"), append.clone()];
    for (appends, options) in [(&[append][..], numbered), (&to_log, AppendOptions::default())] {
        let refused = client.append_to_streams(appends, options).await;
        let is_refused = matches!(refused, Err(ClientError::Stream(StreamError::InLog { .. })));
        assert!(is_refused, "{refused:?}");
    }
    let both = ["orders", "debug/api"].map(|name| StreamAppend::to(name).record("both"));
    let refused = client.append_to_streams(&both, AppendOptions::default()).await.unwrap_err();
    let text = "\"orders\" is in log 1, but \"debug/api\" is in log 2";
    assert!(refused.to_string().contains(text), "{refused}");
    assert_eq!(client.stream_info("orders").await.unwrap().sequences, 0..0);
    server.shutdown().await.unwrap();
}
