//! Tests of readers, lineages and the search by time.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_reader_survives_broken_lanes() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let texts: Vec<_> = (0..20).map(|number: u64| number.to_string().into_bytes()).collect();
    client.append(&texts, AppendOptions::default()).await.expect("it is led");
    fake.with(|world| world.read_breaks_after = Some(3));
    let mut reader = client.read(ReadOptions::default()).await.expect("they are up");
    assert_eq!(reader.next_lsn(), None);
    for (lsn, text) in (1..).zip(&texts) {
        let record = reader.next().await.expect("it goes on").expect("there are more");
        assert_eq!((record.lsn, &record.data[..]), (Lsn::new(lsn), &text[..]));
        assert_eq!(reader.next_lsn(), Some(Lsn::new(lsn + 1)));
    }
    assert_eq!(reader.next().await, Ok(None));
    assert_eq!(reader.next().await, Ok(None));
    let options = ReadOptions { from: Some(Lsn::new(4)), count: Some(2), ..ReadOptions::default() };
    let mut reader = client.read(options).await.expect("they are up");
    assert_eq!(reader.next().await.expect("there").expect("two").lsn, Lsn::new(4));
    assert_eq!(reader.next().await.expect("there").expect("two").lsn, Lsn::new(5));
    assert_eq!(reader.next().await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_follower_goes_on_elsewhere() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let options = ReadOptions { follows: true, ..ReadOptions::default() };
    let mut reader = client.read(options).await.expect("they are up");
    client.append(&records(&["1"]), AppendOptions::default()).await.expect("it is led");
    assert_eq!(reader.next().await.expect("there").expect("endless").data, &b"1"[..]);
    let quiet = tokio::time::timeout(Duration::from_secs(3600), reader.next()).await;
    assert!(quiet.is_err(), "waiting for more has no deadline");
    let asked = fake.with(|world| world.asked.last().cloned()).expect("it was asked");
    for node in ["a", "b", "c"] {
        fake.with(|world| {
            world.up = ["a", "b", "c"].map(str::to_owned).into();
            world.up.remove(node);
            let leader = if node == "b" { "c" } else { "b" };
            world.leader = Some(leader.to_owned());
        });
        let text = records(&[node]);
        let options = AppendOptions::default();
        let (read, appended) = tokio::join!(reader.next(), client.append(&text, options));
        appended.expect("another one leads");
        assert_eq!(read.expect("elsewhere").expect("endless").data, node.as_bytes(), "{asked}");
    }
}

/// Most nodes were lost, and the remaining one continues without some of the records that were
/// read.
#[tokio::test(start_paused = true)]
async fn a_reader_does_not_go_on_in_another_log() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let options = AppendOptions::default();
    client.append(&records(&["1", "2", "3"]), options).await.expect("it is led");
    let options = ReadOptions { follows: true, ..ReadOptions::default() };
    let mut reader = client.read(options).await.expect("they are up");
    for _ in 0..3 {
        reader.next().await.expect("there").expect("endless");
    }
    let up = fake.with(|world| std::mem::take(&mut world.up));
    tokio::time::sleep(Duration::from_secs(1)).await;
    fake.with(|world| {
        world.up = up;
        world.log[2].epoch = Epoch::new(2);
    });
    let next = tokio::time::timeout(Duration::from_secs(60), reader.next()).await;
    let error = next.expect("it would wait for ever").expect_err("one was replaced");
    assert_eq!(error.outcome(), Outcome::Final, "{error}");
}

/// The nodes of this log, with the lineages that each one knows.
fn have_log(fake: &Fake, log_id: u128, nodes: &[(&str, &[(u128, bool)])]) {
    let known = |(node, known): &(&str, &[(u128, bool)])| {
        ((*node).to_owned(), Lineages { log_id, known: known.iter().copied().collect() })
    };
    fake.with(|world| world.lineages = nodes.iter().map(known).collect());
}

/// The log is emptied and begun again. The reader would find other records at its LSN.
#[tokio::test(start_paused = true)]
async fn a_reader_knows_its_log() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let begin =
        |log_id| have_log(&fake, log_id, &["a", "b", "c"].map(|node| (node, &[(1, false)][..])));
    begin(7);
    client.append(&records(&["1", "2", "3"]), AppendOptions::default()).await.expect("it is led");
    let options = ReadOptions { from: Some(Lsn::new(2)), ..ReadOptions::default() };
    let mut reader = client.read(options.clone()).await.expect("they are up");
    reader.next().await.expect("there").expect("two are left");
    assert_eq!(reader.log_id(), Some(7));
    client.close().await;
    begin(8);
    for options in
        [options.clone().with_log_id(7), options.clone().with_follow(true).with_log_id(7)]
    {
        let other = self::client(&fake).await;
        let mut reader = other.read(options).await.expect("they are up");
        let error = reader.next().await.expect_err("another log");
        assert_eq!((error.outcome(), error.kind()), (Outcome::Final, ErrorKind::AnotherLog(8)));
    }
    let other = self::client(&fake).await;
    let mut reader = other.read(options.with_log_id(8)).await.expect("they are up");
    assert!(reader.next().await.is_ok());
}

/// CLIENT-LINEAGES-1: node `b` leads a lineage that an operator gave up, and cannot reach the nodes
/// of the new one.
#[tokio::test(start_paused = true)]
async fn a_server_is_told_of_a_later_lineage() {
    let fake = Fake::new();
    let old = &[(1, false)][..];
    have_log(&fake, 7, &[("a", old), ("b", old), ("c", &[(1, true), (2, false)])]);
    let client = client(&fake).await;
    client.status_of("c").await.expect("it is up");
    client
        .append(&records(&["x"]), AppendOptions::default())
        .await
        .expect("the fake does not mind");
    let lineages = fake.with(|world| world.lineages.clone());
    assert_eq!(lineages["b"], lineages["c"]);
    // Without a common history they prove nothing about each other.
    have_log(&fake, 7, &[("a", old), ("b", old), ("c", &[(2, false)])]);
    let client = self::client(&fake).await;
    client.status_of("c").await.expect("it is up");
    client.append(&records(&["x"]), AppendOptions::default()).await.expect("it is led");
    assert_eq!(fake.with(|world| world.lineages["b"].known.len()), 1);
}

/// The client learns of the later lineage while its connection to `b` is broken.
#[tokio::test(start_paused = true)]
async fn a_server_that_has_missed_a_lineage_gets_a_new_connection() {
    let fake = Fake::new();
    let old = &[(1, false)][..];
    have_log(&fake, 7, &[("a", old), ("b", old), ("c", &[(1, true), (2, false)])]);
    fake.with(|world| world.up.remove("c"));
    let client = client(&fake).await;
    client.status_of("b").await.expect("it is up");

    fake.with(|world| world.up.remove("b"));
    fake.with(|world| world.up.insert("c".to_owned()));
    client.status_of("c").await.expect("it is up");
    client.status_of("b").await.expect_err("it is down");

    fake.with(|world| world.connected.clear());
    fake.with(|world| world.up.insert("b".to_owned()));
    client.status_of("b").await.expect("it is up again");
    assert!(fake.with(|world| world.connected.iter().any(|address| address == "b")));
}

/// Each node trims by itself.
#[tokio::test(start_paused = true)]
async fn what_one_node_has_trimmed_comes_from_another() {
    let fake = Fake::new();
    let client = client(&fake).await;
    client.append(&records(&["1", "2"]), AppendOptions::default()).await.expect("it is led");
    let read = async || {
        let options = ReadOptions { from: Some(Lsn::FIRST), ..ReadOptions::default() };
        client.read(options).await.expect("they are up").next().await
    };
    let trim = |node: &str| fake.with(|world| world.first.insert(node.to_owned(), Lsn::new(2)));
    trim("a");
    trim("c");
    for _ in 0..9 {
        assert_eq!(read().await.expect("one has it").expect("there").lsn, Lsn::FIRST);
    }
    trim("b");
    assert_eq!(read().await.map_err(|error| error.outcome()), Err(Outcome::Final));
}

/// A log whose record `lsn` has the time `times[lsn - 1]`.
fn have_times(fake: &Fake, times: &[u64]) {
    let record = |(lsn, time_ms): (u64, &u64)| {
        let lsn = Lsn::new(lsn);
        let epoch = Epoch::new(1);
        let data = b"x".to_vec().into();
        WireRecord { lsn, epoch, time_ms: *time_ms, data }
    };
    fake.with(|world| world.log = (1..).zip(times).map(record).collect());
}

/// TIME-SEARCH-1.
#[tokio::test(start_paused = true)]
async fn a_record_is_found_by_its_time() {
    let fake = Fake::new();
    let client = client(&fake).await;
    assert_eq!(client.lsn_at_time(5).await, Ok(Lsn::FIRST), "the log is empty");
    let times = [10, 10, 20, 20, 20, 30, 40, 40];
    have_times(&fake, &times);
    for time_ms in 0..50 {
        let before = times.iter().filter(|time| **time < time_ms).count() as u64;
        assert_eq!(client.lsn_at_time(time_ms).await, Ok(Lsn::new(before + 1)), "{time_ms}");
    }
    // Retention drops the oldest records.
    for node in ["a", "b", "c"] {
        fake.with(|world| world.first.insert(node.to_owned(), Lsn::new(5)));
    }
    for (time_ms, lsn) in [(0, 5), (20, 5), (21, 6), (40, 7), (41, 9)] {
        assert_eq!(client.lsn_at_time(time_ms).await, Ok(Lsn::new(lsn)), "{time_ms}");
    }
    fake.with(|world| world.up.clear());
    assert!(client.lsn_at_time(20).await.is_err());
}

/// TIME-SEARCH-1.
#[tokio::test(start_paused = true)]
async fn lost_records_do_not_stop_a_search() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let times: Vec<u64> = (1..=100).collect();
    have_times(&fake, &times);
    for lost in [1..=1, 1..=60, 50..=50, 40..=77, 99..=99] {
        fake.with(|world| world.lost = lost.clone().map(Lsn::new).collect());
        for time_ms in [1, 39, 40, 50, 51, 76, 77, 78, 99, 100, 101] {
            let expected = if lost.contains(&time_ms) { lost.end() + 1 } else { time_ms };
            let found = client.lsn_at_time(time_ms).await;
            assert_eq!(found, Ok(Lsn::new(expected)), "{time_ms} of {lost:?}");
        }
    }
    fake.with(|world| world.lost = (91..=100).map(Lsn::new).collect());
    assert_eq!(client.lsn_at_time(95).await, Ok(Lsn::new(91)), "a read from there fails");
}
