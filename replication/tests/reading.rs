//! Reads from any node: a node that lacks records does not present its last record as the end of
//! the log.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use cairnlog_client::wire::messages::{LogRead, Request, Response};
use cairnlog_client::wire::request::{Ack, Outcome, Reason, Visibility};

use crate::common::clocked::clocked_tests;
use crate::common::{
    append, ask, ask_over, cluster, connect, leader, node, read, read_all, start_again,
    start_cluster, until, until_committed,
};

clocked_tests!(
    #[ignore = "slow"]
    a_node_that_catches_up_does_not_end_a_read_early,
    only_the_leader_reports_a_missing_record,
    #[ignore = "slow"]
    records_before_the_damage_can_be_read,
    #[ignore = "slow"]
    records_of_any_length_can_be_read,
    a_tail_leaves_a_partitioned_node,
    #[ignore = "slow"]
    a_reader_of_lost_records_gets_an_error,
    #[ignore = "slow"]
    abandoned_appends_hold_no_memory,
);

/// The number of records, and the last response.
fn ended(responses: &[Response]) -> (usize, Option<&Response>) {
    let count = |response: &Response| match response {
        Response::Records(records) => records.len(),
        _ => 0,
    };
    (responses.iter().map(count).sum(), responses.last())
}

/// The node has a new disk, and gets all records from the others during the test.
async fn a_node_that_catches_up_does_not_end_a_read_early() {
    let folder = tempfile::tempdir().unwrap();
    let configs = cluster(folder.path(), 3);
    let mut servers = start_cluster(&configs).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    let connection = connect(folder.path(), &servers[0]).await;
    let records = vec![vec![7; 60_000]; 16];
    for _ in 0..40 {
        let request = Request::Append {
            ack: Ack::Quorum,
            expected_lsn: None,
            sequence: None,
            records: records.clone(),
        };
        ask_over(&connection, request).await;
    }
    servers.pop().unwrap().shutdown().await.unwrap();
    std::fs::remove_dir_all(&configs[2].directory).unwrap();
    servers.push(start_again(&configs[2]).await);
    let mut refused = 0;
    loop {
        let responses = ask(folder.path(), &servers[2], read(Visibility::Committed)).await;
        match ended(&responses) {
            (640, Some(Response::End(_))) => break,
            (_, Some(Response::Failed(failure))) => {
                assert_eq!(failure.outcome, Outcome::Retryable, "{failure:?}");
                refused += 1;
            }
            (count, last) => panic!("{count} records, then {last:?}"),
        }
    }
    println!("refused {refused} times");
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// A follower may learn of an acknowledged record a moment later. Only the leader knows that a
/// record does not exist.
async fn only_the_leader_reports_a_missing_record() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&cluster(folder.path(), 3)).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    ask(folder.path(), &servers[0], append(Ack::All, "one")).await;
    until("the follower knows the leader", || servers[1].status().leader == Some(1)).await;
    for (server, outcome) in servers.iter().zip([Outcome::Final, Outcome::Retryable]) {
        let Request::Read(LogRead { to, count, min_lsn, visibility, follows, .. }) =
            read(Visibility::Committed)
        else {
            unreachable!()
        };
        let from = Some(cairnlog_engine::Lsn::new(9));
        let request = Request::Read(LogRead { from, to, count, min_lsn, visibility, follows });
        let responses = ask(folder.path(), server, request).await;
        let [Response::Failed(failure)] = &responses[..] else { panic!("{responses:?}") };
        assert_eq!(failure.outcome, outcome, "{failure:?}");
        let leader = match &failure.reason {
            Reason::NotLeading(leader) => leader.as_ref().map(|(leader, _)| *leader),
            _ => None,
        };
        assert_eq!(leader, (outcome == Outcome::Retryable).then(|| node(1)));
    }
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// Records that are longer than a usual response, alone and between short ones.
async fn records_of_any_length_can_be_read() {
    let folder = tempfile::tempdir().unwrap();
    let config = cluster(folder.path(), 1).remove(0);
    let server = start_again(&config).await;
    until("the node leads", || leader(std::slice::from_ref(&server)) == Some(0)).await;
    let mut lengths = vec![3, 400_000, 700_000, 1_200_000, 5, 16 << 20, 16 << 20];
    // The server does not read the short records again for each long one behind them.
    lengths.extend([100; 3000]);
    lengths.extend([16 << 20, 7]);
    let texts: Vec<Vec<u8>> = lengths.iter().map(|length| vec![b'x'; *length]).collect();
    let connection = connect(folder.path(), &server).await;
    for records in texts.chunk_by(|one, next| one.len() == 100 && next.len() == 100) {
        let ack = Ack::Local;
        let records = records.to_vec();
        let request = Request::Append { ack, expected_lsn: None, sequence: None, records };
        let responses = ask_over(&connection, request).await;
        assert!(matches!(responses[..], [Response::Appended { .. }]), "{responses:?}");
    }
    let asked = std::time::Instant::now();
    let records = read_all(folder.path(), &server).await;
    assert!(records.iter().map(String::len).eq(lengths));
    println!("read in {:?}", asked.elapsed());
    server.shutdown().await.unwrap();
}

/// No other node has the damaged records.
async fn records_before_the_damage_can_be_read() {
    let folder = tempfile::tempdir().unwrap();
    let mut config = cluster(folder.path(), 1).remove(0);
    // Parity would repair the damage.
    config.engine.parity = false;
    let servers = [start_again(&config).await];
    until("the node leads", || leader(&servers) == Some(0)).await;
    let connection = connect(folder.path(), &servers[0]).await;
    for _ in 0..300 {
        ask_over(&connection, append(Ack::Local, &"x".repeat(10_000))).await;
    }
    let [server] = servers;
    server.shutdown().await.unwrap();
    let files = std::fs::read_dir(&config.directory).unwrap().map(|entry| entry.unwrap().path());
    let segments = files.filter(|path| path.extension().is_some_and(|name| name == "seg"));
    let first = segments.min().unwrap();
    let file = std::fs::File::options().read(true).write(true).open(first).unwrap();
    file.write_all_at(&[1; 64], 500_000).unwrap();
    let servers = [start_again(&config).await];
    until("the node leads", || leader(&servers) == Some(0)).await;
    let responses = ask(folder.path(), &servers[0], read(Visibility::Committed)).await;
    let (count, last) = ended(&responses);
    assert!((30..50).contains(&count), "{count}");
    let Some(Response::Failed(failure)) = last else { panic!("{last:?}") };
    assert_eq!((failure.outcome, &failure.reason), (Outcome::Final, &Reason::Storage));
    let [server] = servers;
    server.shutdown().await.unwrap();
}

/// VISIBLE-2: a reader that follows the log on a partitioned node would wait, although other nodes
/// may have new records.
async fn a_tail_leaves_a_partitioned_node() {
    let folder = tempfile::tempdir().unwrap();
    let mut servers = start_cluster(&cluster(folder.path(), 3)).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    ask(folder.path(), &servers[0], append(Ack::All, "one")).await;
    let connection = connect(folder.path(), &servers[2]).await;
    // The node has the record, and learns a moment later that it is committed.
    while ended(&ask_over(&connection, read(Visibility::Committed)).await).0 == 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let from = Some(cairnlog_engine::Lsn::FIRST);
    let visibility = Visibility::Committed;
    let request = Request::Read(LogRead {
        from,
        to: None,
        count: None,
        min_lsn: None,
        visibility,
        follows: true,
    });
    let following = tokio::spawn(async move { ask_over(&connection, request).await });
    for _ in 0..2 {
        servers.remove(0).shutdown().await.unwrap();
    }
    let responses = tokio::time::timeout(Duration::from_secs(20), following).await;
    let responses = responses.expect("the reader gets a response").unwrap();
    let (count, Some(Response::Failed(failure))) = ended(&responses) else {
        panic!("{responses:?}")
    };
    assert_eq!((count, failure.outcome), (1, Outcome::Retryable));
    servers.remove(0).shutdown().await.unwrap();
}

/// VISIBLE-3: the reader has read records that were lost with other nodes. It would miss the
/// records that replace them.
async fn a_reader_of_lost_records_gets_an_error() {
    let folder = tempfile::tempdir().unwrap();
    let servers = start_cluster(&cluster(folder.path(), 3)).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    ask(folder.path(), &servers[0], append(Ack::All, "one")).await;
    until_committed(&servers).await;
    until("the follower knows the leader", || servers[1].status().leader == Some(1)).await;
    for (server, outcome) in servers.iter().zip([Outcome::Final, Outcome::Retryable]) {
        // A reader that was connected, or one that comes back with the LSN that it noted.
        let go_on = async |last: u64, min_lsn: Option<u64>| {
            let request = Request::Read(LogRead {
                from: Some(cairnlog_engine::Lsn::new(last)),
                to: None,
                count: Some(1),
                min_lsn: min_lsn.map(cairnlog_engine::Lsn::new),
                visibility: Visibility::Committed,
                follows: true,
            });
            let asked = ask(folder.path(), server, request);
            let responses = tokio::time::timeout(Duration::from_secs(20), asked).await;
            responses.expect("the reader gets a response")
        };
        let continued = go_on(1, Some(2)).await;
        assert_eq!(ended(&continued).0, 1, "a reader at the end of the log continues");
        for min_lsn in [Some(9), None] {
            let responses = go_on(8, min_lsn).await;
            let [Response::Failed(failure)] = &responses[..] else { panic!("{responses:?}") };
            assert_eq!(failure.outcome, outcome, "{failure:?}");
        }
    }
    for server in servers {
        server.shutdown().await.unwrap();
    }
}

/// Other requests wait for the memory that these appends use.
async fn abandoned_appends_hold_no_memory() {
    let folder = tempfile::tempdir().unwrap();
    let mut servers = start_cluster(&cluster(folder.path(), 2)).await;
    until("node 1 leads", || leader(&servers) == Some(0)).await;
    ask(folder.path(), &servers[0], append(Ack::Quorum, "one")).await;
    servers.pop().unwrap().shutdown().await.unwrap();
    let connection = connect(folder.path(), &servers[0]).await;
    let given_up = async {
        for _ in 0..1500 {
            let asked = ask_over(&connection, append(Ack::Quorum, "two"));
            drop(tokio::time::timeout(Duration::from_millis(2), asked).await);
        }
        ask_over(&connection, Request::Status).await
    };
    let responses = tokio::time::timeout(Duration::from_secs(60), given_up).await.unwrap();
    assert!(matches!(responses[..], [Response::Json(_)]), "{responses:?}");
    servers.pop().unwrap().shutdown().await.unwrap();
}
