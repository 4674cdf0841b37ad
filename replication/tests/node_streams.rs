//! Streams for programs in the processes of the nodes: every node responds, with everything that
//! was acknowledged.

mod basins;
mod bundles;
mod many;
mod receipts;
mod replays;
mod responses;

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use cairnlog_replication::frontend::{NodeStreams, ReadCursor, StreamUse};
use cairnlog_replication::{
    Ack, ClaimOptions, ClientError, Server, StreamAppend, StreamError, StreamInfo, StreamSettings,
};
use tokio::time::timeout;

use crate::common::clocked::{assert_in_time, clocked_tests};
use crate::common::relay::{Weather, relay};
use crate::common::{
    cluster, electing as configs, node, promote, some_leader, start_again, start_all,
    start_cluster, until, until_committed, until_ready,
};

clocked_tests!(
    #[ignore = "slow"]
    every_node_has_what_was_acknowledged,
    a_node_that_is_behind_reads_elsewhere,
    #[ignore = "slow"]
    a_stopping_node_finishes_appends,
    a_watch_is_woken_by_its_stream,
    #[ignore = "slow"]
    a_stream_in_use_does_not_expire,
    a_witness_passes_on,
    a_request_leaves_a_lost_leader,
    #[ignore = "slow"]
    many_workers_wait_at_a_follower,
);

async fn create(streams: &NodeStreams, name: &str, settings: StreamSettings) {
    let create = StreamAppend::to(name).creating_new(settings);
    streams.append(&[create], Ack::Quorum).await.unwrap();
}

async fn append(streams: &NodeStreams, name: &str, text: &str) {
    streams.append(&[StreamAppend::to(name).record(text)], Ack::Quorum).await.unwrap();
}

async fn describe(streams: &NodeStreams, name: &str) -> StreamInfo {
    streams.look(name, StreamUse::Look).await.unwrap()
}

async fn texts(streams: &NodeStreams, info: &StreamInfo) -> Vec<String> {
    let mut cursor = ReadCursor::at(0);
    let read = streams.read_records(info, &mut cursor, Vec::new(), |all, record| {
        assert_eq!(record.sequence, all.len() as u64);
        all.push(String::from_utf8(record.bytes.to_vec()).unwrap());
        ControlFlow::Continue(())
    });
    let (texts, part) = read.await.unwrap();
    assert!(part.is_at_end);
    texts
}

fn of(servers: &[Server]) -> Vec<NodeStreams> {
    servers.iter().map(Server::streams).collect()
}

/// DESCRIBE-1: each record is appended through one node, and read at once through the others, while
/// leaders change.
async fn every_node_has_what_was_acknowledged() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    create(&servers[0].streams(), "a", StreamSettings::default()).await;
    let mut all = Vec::new();
    for number in 0..60 {
        if number % 20 == 10 {
            let gone = some_leader(&servers).await;
            servers.remove(gone).shutdown().await.unwrap();
            servers.insert(gone, start_again(&configs[gone]).await);
            until("the node is back", || servers[gone].status().is_ready).await;
        }
        let streams = of(&servers);
        let text = number.to_string();
        append(&streams[number % 3], "a", &text).await;
        all.push(text);
        for streams in &streams {
            let info = describe(streams, "a").await;
            assert_eq!(info.sequences, 0..all.len() as u64);
            assert_eq!(texts(streams, &info).await, all);
        }
    }
    // What an append expects reaches the leader.
    for streams in of(&servers) {
        let id = describe(&streams, "a").await.id;
        let late = StreamAppend::to("a").record("late");
        for wrong in [late.clone().expecting(59), late.expecting(60).identified(id.next())] {
            let refused = streams.append(&[wrong], Ack::Quorum).await.unwrap_err();
            assert!(
                matches!(
                    refused,
                    ClientError::Stream(StreamError::Unexpected { .. } | StreamError::Deleted(_))
                ),
                "{refused:?}"
            );
        }
        assert_eq!(describe(&streams, "a").await.sequences.end, 60);
    }
}

/// DESCRIBE-1.
async fn a_node_that_is_behind_reads_elsewhere() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    let leader = some_leader(&servers).await;
    create(&servers[leader].streams(), "a", StreamSettings::default()).await;
    let away = (leader + 1) % 3;
    until("all have it", || servers[away].status().commit_lsn >= servers[leader].status().end_lsn)
        .await;
    servers.remove(away).shutdown().await.unwrap();
    let streams = servers[some_leader(&servers).await].streams();
    create(&streams, "b", StreamSettings::default()).await;
    append(&streams, "b", "one").await;
    let info = describe(&streams, "b").await;
    let back = start_again(&configs[away]).await;
    assert_eq!(texts(&back.streams(), &info).await, ["one"], "before it is connected");
}

/// HANDLE-1: every append is stored, or refused for certain.
async fn a_stopping_node_finishes_appends() {
    let folder = tempfile::tempdir().unwrap();
    let configs = configs(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    for round in 0..3_usize {
        until_ready(&servers).await;
        let leader = some_leader(&servers).await;
        let name = format!("s{round}");
        create(&servers[leader].streams(), &name, StreamSettings::default()).await;
        // A leader in the first and the last round, a follower in the other.
        let gone = (leader + round % 2) % 3;
        let streams = servers[gone].streams();
        let writers: Vec<_> = (0..16)
            .map(|_| {
                let streams = streams.clone();
                let name = name.clone();
                tokio::spawn(async move {
                    for count in 0.. {
                        let append = StreamAppend::to(&name).record("x");
                        match streams.append(&[append], Ack::Quorum).await {
                            Ok(_) => {}
                            Err(ClientError::Retryable(_)) => return count,
                            Err(error) => panic!("{error:?}"),
                        }
                    }
                    unreachable!("the node stops")
                })
            })
            .collect();
        // With more records than writers, at least one append was acknowledged.
        let under_way = async {
            while describe(&streams, &name).await.sequences.end <= 4 * writers.len() as u64 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(Duration::from_secs(60), under_way).await.expect("the writers append");
        // It would keep the port of the node.
        drop(streams);
        servers.remove(gone).shutdown().await.unwrap();
        let mut appended = 0;
        for writer in writers {
            appended += writer.await.unwrap();
        }
        assert!(appended > 0);
        servers.insert(gone, start_again(&configs[gone]).await);
        let info = describe(&servers[gone].streams(), &name).await;
        assert_eq!(info.sequences, 0..appended);
    }
}

/// WATCH-1.
async fn a_watch_is_woken_by_its_stream() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&configs(folder.path(), 3)).await;
    let streams = of(&servers);
    for name in ["a", "b"] {
        create(&streams[0], name, StreamSettings::default()).await;
    }
    for streams in &streams {
        let info = describe(streams, "a").await;
        let watch = streams.watch(&info);
        let changed = watch.changed();
        append(streams, "a", "one").await;
        timeout(Duration::from_secs(20), changed).await.expect("a record of its own stream");
        // The watch may have begun before the record was committed here.
        until_committed(&servers).await;
        while timeout(Duration::from_millis(300), watch.changed()).await.is_ok() {}
        let changed = watch.changed();
        append(streams, "b", "two").await;
        timeout(Duration::from_millis(300), changed).await.expect_err("a record of another one");
        let changed = watch.changed();
        streams.append(&[StreamAppend::to("a").trimming(1)], Ack::Quorum).await.unwrap();
        append(streams, "a", "three").await;
        timeout(Duration::from_secs(20), changed).await.expect("a record behind a trimmed one");
    }
    until_committed(&servers).await;
    let info = describe(&streams[1], "a").await;
    let watch = streams[1].watch(&info);
    let changed = watch.changed();
    streams[2].append(&[StreamAppend::to("a").deleting()], Ack::Quorum).await.unwrap();
    timeout(Duration::from_secs(20), changed).await.expect("the end of its stream");
    until_committed(&servers).await;
    let mut cursor = ReadCursor::at(0);
    let gone =
        streams[1].read_records(&info, &mut cursor, (), |(), _| ControlFlow::Break(())).await;
    assert!(matches!(gone, Err(ClientError::Stream(StreamError::Deleted(_)))), "{gone:?}");
}

async fn a_stream_in_use_does_not_expire() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&configs(folder.path(), 3)).await;
    let streams = of(&servers);
    let mut last_use = Instant::now();
    for name in ["used", "unused"] {
        create(&streams[0], name, StreamSettings::default().expire_idle_seconds(2)).await;
    }
    for round in 0..16 {
        let asked = Instant::now();
        let used = streams[round % 3].look("used", StreamUse::Read).await;
        // After a longer pause, the stream may rightly have expired.
        assert_in_time("the next use", last_use.elapsed(), Duration::from_secs(2));
        used.unwrap();
        last_use = asked;
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    for streams in &streams {
        let unused = streams.look("unused", StreamUse::Look).await;
        let error = unused.expect_err("nothing has used it");
        assert!(matches!(error, ClientError::Stream(_)), "{error:?}");
    }
}

/// A witness has no log, but programs may use it like every node.
async fn a_witness_passes_on() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = configs(folder.path(), 3);
    configs.iter_mut().for_each(|config| config.witness = Some(node(3)));
    let servers = start_cluster(&configs).await;
    let streams = servers[2].streams();
    create(&streams, "a", StreamSettings::default()).await;
    for text in ["one", "two"] {
        append(&streams, "a", text).await;
    }
    let info = describe(&streams, "a").await;
    assert_eq!(texts(&streams, &info).await, ["one", "two"]);
    assert_eq!(streams.list("", None, 9).await.unwrap()[0].name, "a");
}

/// WORKERS-1: a connection between nodes has 256 lanes, and other requests need
/// some.
async fn many_workers_wait_at_a_follower() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&configs(folder.path(), 3)).await;
    let leader = some_leader(&servers).await;
    let streams = servers[(leader + 1) % 3].streams();
    create(&streams, "a", StreamSettings::default()).await;
    let workers: Vec<_> = (0..400)
        .map(|worker| {
            let wanted = ClaimOptions::of_folder(&format!("job-{}", worker / 2), "");
            let streams = streams.clone();
            let wanted = wanted.with_wait(Duration::from_secs(60));
            tokio::spawn(async move { streams.claim(&wanted).await.unwrap().unwrap() })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(500)).await;
    let appended = timeout(Duration::from_secs(20), async {
        append(&streams, "a", "one").await;
        append(&streams, "a", "two").await;
        assert_eq!(describe(&streams, "a").await.sequences, 0..2);
    });
    appended.await.expect("other requests go on");
    let is_done = || workers.iter().filter(|worker| worker.is_finished()).count() == 200;
    until("one worker of each job has the records", is_done).await;
    workers.iter().for_each(tokio::task::JoinHandle::abort);
}

/// The first leader takes no request from another node, and says nothing. Such a node waits for the
/// next leader, not for the end of the connection.
async fn a_request_leaves_a_lost_leader() {
    let folder = tempfile::tempdir().unwrap();
    let mut configs = cluster(folder.path(), 3);
    // An attempt to connect ends after three round trips, and a request after 10 s.
    configs.iter_mut().for_each(|config| config.round_trip = Duration::from_secs(10));
    let nowhere = Weather { lost_per_mille: 1000, delay_ms: 0..1 };
    let lost = relay(configs[0].listen, nowhere).await.to_string();
    configs[0].peers.insert(node(1), vec![lost]);
    let servers = start_all(&configs).await;
    promote(folder.path(), &servers, 0).await;
    until_ready(&servers).await;
    create(&servers[0].streams(), "a", StreamSettings::default()).await;
    until_ready(&servers).await;
    let streams = of(&servers);
    let requests = async {
        tokio::join!(
            append(&streams[2], "a", "one"),
            describe(&streams[2], "a"),
            append(&streams[1], "a", "two")
        )
    };
    let change = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        promote(folder.path(), &servers, 1).await;
    };
    tokio::join!(requests, change);
    assert_eq!(describe(&streams[2], "a").await.sequences, 0..2, "each is stored once");
}
