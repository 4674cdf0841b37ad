//! Tests of the client against a cluster in memory, on a clock that skips waits.

mod losses;
mod reading;
mod short_limits;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::node_id::NodeId;

use super::*;
use crate::client::error::ErrorKind;
use crate::client::test_cluster::{Fake, Fault, NAME};
use crate::wire::request::{APPENDS_IN_FLIGHT_MAX, Outcome, Reason, WireRecord};

async fn client(fake: &Fake) -> Client {
    let dial = Box::new(fake.clone());
    Client::connect_with_dialer(ClientConfig::new(["a", "b", "c"]), dial)
        .await
        .expect("nodes are up")
}

fn records(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

fn leader_change(epoch: Epoch, address: String) -> LeaderChange {
    LeaderChange { epoch, node: NodeId::FIRST, address }
}

fn sequence() -> AppendOptions {
    AppendOptions::default().with_sequence(5, 0)
}

fn without_numbers() -> AppendOptions {
    AppendOptions::default().without_idempotence()
}

#[tokio::test(start_paused = true)]
async fn an_append_finds_the_leader() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let options = AppendOptions { ack: Ack::All, ..AppendOptions::default() };
    let appended = client.append(&records(&["x", "y"]), options).await.expect("it is led");
    assert_eq!(appended.lsns, Lsn::new(1)..Lsn::new(3));
    assert_eq!(appended.ack, Ack::All);
    client.append(&records(&["z"]), options).await.expect("it is led");
    let asked = fake.with(|world| world.asked.clone());
    assert_eq!(asked, ["append a", "append b", "append b"], "the leader is remembered");
    fake.with(|world| (world.leader, world.hints) = (Some("c".to_owned()), false));
    client.append(&records(&["without hints"]), options).await.expect("every server has its turn");
    assert_eq!(fake.texts(), ["x", "y", "z", "without hints"]);
    client.close().await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_appends_is_not_interrupted() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let mut appender = client.appender(AppendOptions::default()).await.expect("up");
    let record = [[b'x'; 1024]];
    for _ in 0..128 {
        appender.submit(&record).await.expect("there is capacity");
    }
    tokio::time::sleep(Duration::from_secs(5)).await;

    let other_task = tokio::spawn(async {});
    for lsn in 1..=128 {
        let appended = appender.next().await.expect("in flight").expect("it is led");
        assert_eq!(appended.lsns.start, Lsn::new(lsn));
        appender.submit(&record).await.expect("there is capacity");
    }
    assert!(!other_task.is_finished(), "the burst has yielded");

    for _ in 0..512 {
        appender.submit(&["x"]).await.expect("there is capacity");
    }
    assert!(other_task.is_finished(), "a long burst starves other tasks");
}

/// Another node announces the new leader, so that no append waits until the connection breaks.
#[tokio::test(start_paused = true)]
async fn a_new_leader_is_followed_at_once() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let mut appender = client.appender(AppendOptions::default()).await.expect("up");
    for (epoch, leader) in (2..).zip(["c", "a", "b"]) {
        // Both kinds of appends wait for a response that never comes.
        fake.with(|world| world.faults = [Fault::Silence, Fault::Silence].into());
        appender.submit(&records(&["many"])).await.expect("there is capacity");
        let one = records(&["one"]);
        let began = tokio::time::Instant::now();
        let appended = client.append(&one, AppendOptions::default());
        let changes = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            fake.with(|world| {
                assert!(world.faults.is_empty(), "both were sent");
                world.leader = Some(leader.to_owned());
                world.told = Some(leader_change(Epoch::new(epoch), leader.to_owned()));
            });
        };
        let (appended, ()) = tokio::join!(appended, changes);
        appended.expect("it is sent again");
        appender.next().await.expect("in flight").expect("it is sent again");
        assert!(began.elapsed() < Duration::from_millis(600), "{:?}", began.elapsed());
    }
    assert_eq!(fake.texts().len(), 6, "nothing is there twice");
}

/// The errors of a single append and of an appender, which both expect a wrong LSN. The new client
/// sends both to node `a`, and learns that `b` leads before `a` responds.
async fn refusals_after_an_announcement(fake: &Fake) -> [ClientError; 2] {
    fake.with(|world| world.takes = Duration::from_millis(100));
    let client = client(fake).await;
    let options = AppendOptions { expected_lsn: Some(Lsn::new(9)), ..AppendOptions::default() };
    let record = records(&["x"]);
    let mut appender = client.appender(options).await.expect("nodes are up");
    appender.submit(&record).await.expect("there is capacity");
    let announcement = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        fake.with(|world| {
            assert_eq!(world.asked, ["append a", "append a"]);
            world.told = Some(leader_change(Epoch::new(1), "b".to_owned()));
        });
    };
    let (single, ()) = tokio::join!(client.append(&record, options), announcement);
    let pipelined = appender.next().await.expect("it is in flight");
    [single, pipelined].map(|result| result.expect_err("the log is empty"))
}

/// CLIENT-APPEND-5.
#[tokio::test(start_paused = true)]
async fn a_refusal_stays_final_if_the_leader_is_announced_first() {
    for error in refusals_after_an_announcement(&Fake::new()).await {
        assert_eq!(error.outcome(), Outcome::Final, "{error:?}");
        assert_eq!(error.kind(), ErrorKind::UnexpectedLsn(Lsn::FIRST));
    }
}

#[tokio::test(start_paused = true)]
async fn an_append_to_a_silent_old_leader_stays_in_doubt() {
    let fake = Fake::new();
    fake.with(|world| world.cut_off = Some("a".to_owned()));
    let began = tokio::time::Instant::now();
    for error in refusals_after_an_announcement(&fake).await {
        assert_eq!(error.outcome(), Outcome::Unknown, "{error:?}");
    }
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
}

/// A question does not wait for a lost leader either, and the process of a node tells its client of
/// the next one.
#[tokio::test(start_paused = true)]
async fn a_question_goes_to_the_new_leader() {
    for is_told in [false, true] {
        let fake = Fake::new();
        let client = client(&fake).await;
        fake.with(|world| world.silent = Some("b".to_owned()));
        let began = tokio::time::Instant::now();
        let changes = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            fake.with(|world| world.leader = Some("c".to_owned()));
            let epoch = Epoch::new(2);
            let address = "c".to_owned();
            if is_told {
                client.record_leader(LeaderChange { epoch, node: NodeId::FIRST, address });
            } else {
                fake.with(|world| world.told = Some(leader_change(epoch, address)));
            }
        };
        let (next, ()) = tokio::join!(client.next_sequence(7, Ack::Quorum), changes);
        assert_eq!(next.expect("it is asked"), 0);
        assert!(began.elapsed() < Duration::from_millis(600), "{:?}", began.elapsed());
    }
}

/// The announced address may not be reachable from here. It is tried once.
#[tokio::test(start_paused = true)]
async fn old_news_interrupt_nobody() {
    let fake = Fake::new();
    fake.with(|world| world.told = Some(leader_change(Epoch::new(1), "mapped".to_owned())));
    let client = client(&fake).await;
    client.append(&records(&["1"]), AppendOptions::default()).await.expect("it is led");
    tokio::time::sleep(Duration::from_secs(1)).await;
    fake.with(|world| world.asked.clear());
    let mut appender = client.appender(AppendOptions::default()).await.expect("up");
    appender.submit(&records(&["2"])).await.expect("there is capacity");
    appender.next().await.expect("in flight").expect("it is led");
    let options = AppendOptions { expected_lsn: Some(Lsn::new(9)), ..AppendOptions::default() };
    let error = client.append(&records(&["x"]), options).await.expect_err("it is not the next");
    assert_eq!(error.outcome(), Outcome::Final, "it was sent once");
    assert_eq!(fake.with(|world| world.asked.clone()), ["append b", "append b"]);
}

/// A new leader is announced while the client still connects to the old one.
#[tokio::test(start_paused = true)]
async fn what_was_not_sent_is_not_in_doubt() {
    let fake = Fake::new();
    let client = client(&fake).await;
    fake.with(|world| world.silent = Some("b".to_owned()));
    let options = AppendOptions { expected_lsn: Some(Lsn::new(9)), ..AppendOptions::default() };
    let changes = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        fake.with(|world| {
            world.leader = Some("c".to_owned());
            world.told = Some(leader_change(Epoch::new(2), "c".to_owned()));
        });
    };
    let one = records(&["x"]);
    let (appended, ()) = tokio::join!(client.append(&one, options), changes);
    assert_eq!(appended.expect_err("it is not the next").outcome(), Outcome::Final);
    assert_eq!(fake.with(|world| world.asked.clone()), ["append a", "append c"]);
}

/// A server may name no leader because it is a witness, or because it has too many clients.
#[tokio::test(start_paused = true)]
async fn whoever_names_no_leader_is_asked_rarely() {
    let fake = Fake::new();
    fake.with(|world| world.witness = Some("c".to_owned()));
    let client = client(&fake).await;
    client.append(&records(&["1"]), AppendOptions::default()).await.expect("it is led");
    tokio::time::sleep(Duration::from_secs(60)).await;
    let asked = fake.with(|world| world.witness_asked);
    assert!((5..15).contains(&asked), "{asked}");
}

/// The old leader is cut off, and the second server does not know the new one yet.
#[tokio::test(start_paused = true)]
async fn every_node_behind_a_name_has_its_turn() {
    let fake = Fake::new();
    fake.with(|world| {
        world.leader = Some("c".to_owned());
        world.hints = false;
        world.named = ["c", "a", "b"].map(str::to_owned).to_vec();
    });
    let config = ClientConfig::new([NAME]);
    let client =
        Client::connect_with_dialer(config, Box::new(fake.clone())).await.expect("they are up");
    let began = tokio::time::Instant::now();
    client.append(&records(&["1"]), AppendOptions::default()).await.expect("one of them leads");
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
    assert_eq!(fake.with(|world| world.connected.clone()), ["a", "b", "c"]);
    let mut appender = client.appender(AppendOptions::default()).await.expect("they are up");
    fake.with(|world| world.leader = Some("b".to_owned()));
    appender.submit(&records(&["2"])).await.expect("there is capacity");
    appender.next().await.expect("in flight").expect("one of them leads");
}

/// A call that starts after a leader change does not ask the old leader.
#[tokio::test(start_paused = true)]
async fn a_leader_that_was_heard_of_is_asked_first() {
    let fake = Fake::new();
    let client = client(&fake).await;
    client.append(&records(&["1"]), AppendOptions::default()).await.expect("it is led");
    fake.with(|world| {
        world.leader = Some("c".to_owned());
        world.told = Some(leader_change(Epoch::new(2), "c".to_owned()));
        world.asked.clear();
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    client.append(&records(&["2"]), without_numbers()).await.expect("it is led");
    assert_eq!(fake.with(|world| world.asked.clone()), ["append c"]);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_append_is_not_repeated() {
    let fake = Fake::new();
    let client = client(&fake).await;
    for fault in [Fault::BreakAfter, Fault::BreakBefore, Fault::Silence] {
        fake.with(|world| world.faults.push_back(fault));
        let refused = client.append(&records(&["x"]), without_numbers()).await;
        assert_eq!(refused.expect_err("it broke").outcome(), Outcome::Unknown);
    }
    assert_eq!(fake.texts(), ["x", "x"]);
}

#[tokio::test(start_paused = true)]
async fn a_sequence_makes_a_repeat_safe() {
    for options in [sequence(), AppendOptions::default()] {
        let fake = Fake::new();
        let client = client(&fake).await;
        let refuse = Fault::Refuse(Outcome::Unknown, Reason::TimedOut);
        fake.with(|world| world.faults = [Fault::BreakAfter, Fault::BreakBefore, refuse].into());
        let appended = client.append(&records(&["x"]), options).await.expect("it is repeated");
        assert_eq!(appended.lsns, Lsn::new(1)..Lsn::new(2));
        assert_eq!(fake.texts(), ["x"]);
    }
}

#[tokio::test(start_paused = true)]
async fn single_appends_share_few_producers() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let two = records(&["x", "y"]);
    let append = || client.append(&two, AppendOptions::default());
    for _ in 0..100 {
        append().await.expect("it is led");
    }
    assert_eq!(fake.with(|world| world.producers_next()), [200]);
    let (one, two) = tokio::join!(append(), append());
    assert!(one.is_ok() && two.is_ok());
    assert_eq!(fake.with(|world| world.producers_next()).len(), 2, "no append waits for another");
    // A refused append has used no number. One in doubt may have, so its producer is dropped.
    let refuse = Fault::Refuse(Outcome::Final, Reason::Invalid);
    fake.with(|world| world.faults = [refuse, Fault::Silence].into());
    append().await.expect_err("it is refused");
    let lost = append().await.expect_err("no server answers");
    assert_eq!(lost.outcome(), Outcome::Unknown);
    for _ in 0..10 {
        append().await.expect("it is led");
    }
    // Nothing is in doubt, so a forgotten producer is replaced.
    fake.with(|world| world.forget());
    append().await.expect("a new producer continues");
    assert_eq!(fake.with(|world| world.producers_next()), [2]);
}

/// The client reuses its producers, because servers remember only a limited number.
#[tokio::test(start_paused = true)]
async fn appends_at_the_same_time_go_on_with_their_producers() {
    let fake = Fake::new();
    let client = client(&fake).await;
    fake.with(|world| world.takes = Duration::from_secs(1));
    for _ in 0..2 {
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..500 {
            let client = client.clone();
            calls.spawn(async move {
                let one = records(&["x"]);
                client.append(&one, AppendOptions::default()).await.expect("it is led");
            });
        }
        calls.join_all().await;
    }
    assert_eq!(fake.with(|world| world.producers_next()), [2; 500]);
}

/// An old leader that is cut off from the other nodes, but not from clients, accepts appends and
/// never responds.
#[tokio::test(start_paused = true)]
async fn whoever_is_cut_off_is_left() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let one = records(&["x"]);
    for (epoch, leader) in [(1, "c"), (2, "b"), (3, "c")] {
        fake.with(|world| {
            world.leader = Some(leader.to_owned());
            world.told = Some(leader_change(Epoch::new(epoch), leader.to_owned()));
        });
        tokio::time::sleep(Duration::from_secs(1)).await;
        client.append(&one, AppendOptions::default()).await.expect("it is led");
    }
    fake.with(|world| (world.hints, world.cut_off) = (false, Some("b".to_owned())));
    for reason in [Reason::Busy, Reason::Storage] {
        fake.with(|world| world.faults.push_back(Fault::Refuse(Outcome::Retryable, reason)));
        let began = tokio::time::Instant::now();
        client.append(&one, AppendOptions::default()).await.expect("the leader is there");
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    }
    fake.with(|world| world.faults.push_back(Fault::BreakBefore));
    // This append may fail; the next one must succeed.
    let _ = client.append(&one, AppendOptions::default()).await;
    let began = tokio::time::Instant::now();
    client.append(&one, AppendOptions::default()).await.expect("the leader is there");
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
}

/// The old leader would put the next append in doubt, and the producer could not be changed
/// anymore.
#[tokio::test(start_paused = true)]
async fn an_appender_that_is_quiet_follows_the_leader() {
    let fake = Fake::new();
    let mut appender = client(&fake).await.appender(AppendOptions::default()).await.expect("up");
    appender.submit(&records(&["1"])).await.expect("there is capacity");
    appender.next().await.expect("in flight").expect("it is led");
    fake.with(|world| {
        world.forget();
        world.leader = Some("c".to_owned());
        world.told = Some(leader_change(Epoch::new(2), "c".to_owned()));
        world.cut_off = Some("b".to_owned());
    });
    tokio::time::sleep(Duration::from_secs(1)).await;
    appender.submit(&records(&["2"])).await.expect("there is capacity");
    appender.next().await.expect("in flight").expect("nothing was in doubt");
    assert_eq!(fake.texts(), ["1", "2"]);
}

/// Other producers have appended meanwhile.
#[tokio::test(start_paused = true)]
async fn an_appender_that_was_forgotten_goes_on() {
    let fake = Fake::new();
    let mut appender = client(&fake).await.appender(AppendOptions::default()).await.expect("up");
    for texts in [["1", "2", "3"], ["4", "5", "6"], ["7", "8", "9"]] {
        for text in texts {
            appender.submit(&records(&[text])).await.expect("there is capacity");
        }
        while let Some(response) = appender.next().await {
            response.expect("nothing was in doubt");
        }
        fake.with(|world| world.forget());
    }
    assert_eq!(fake.texts(), ["1", "2", "3", "4", "5", "6", "7", "8", "9"]);
}

#[tokio::test(start_paused = true)]
async fn an_appender_that_was_forgotten_in_doubt_says_so() {
    let fake = Fake::new();
    let mut appender = client(&fake).await.appender(AppendOptions::default()).await.expect("up");
    appender.submit(&records(&["1"])).await.expect("there is capacity");
    appender.next().await.expect("in flight").expect("it is led");
    fake.with(|world| world.faults.push_back(Fault::Silence));
    appender.submit(&records(&["2"])).await.expect("there is capacity");
    tokio::time::sleep(Duration::from_secs(1)).await;
    fake.with(|world| {
        world.forget();
        world.leader = Some("c".to_owned());
        world.told = Some(leader_change(Epoch::new(2), "c".to_owned()));
    });
    let error = appender.next().await.expect("in flight").expect_err("the producer is unknown");
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_eq!(error.reason(), Some(&Reason::UnknownProducer));
    assert_eq!(fake.texts(), ["1", "2"], "it is not there twice");
}

/// A producer chosen by the caller is never replaced, and records acknowledged at a low level may
/// be lost.
#[tokio::test(start_paused = true)]
async fn an_appender_that_may_not_change_its_name_says_so() {
    let local = AppendOptions { ack: Ack::Local, ..AppendOptions::default() };
    for options in [sequence(), local] {
        let fake = Fake::new();
        let mut appender = client(&fake).await.appender(options).await.expect("up");
        appender.submit(&records(&["1"])).await.expect("there is capacity");
        appender.next().await.expect("in flight").expect("it is led");
        fake.with(|world| world.forget());
        appender.submit(&records(&["2"])).await.expect("there is capacity");
        let error = appender.next().await.expect("in flight").expect_err("the producer is unknown");
        assert_eq!(error.outcome(), Outcome::Final);
        assert_eq!(error.reason(), Some(&Reason::UnknownProducer));
        assert_eq!(fake.texts(), ["1"]);
    }
}

/// An appender does not continue silently after lost records. Single appends are independent.
#[tokio::test(start_paused = true)]
async fn an_appender_hears_of_lost_records() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let mut appender = client.appender(AppendOptions::default()).await.expect("up");
    for text in ["1", "2"] {
        appender.submit(&records(&[text])).await.expect("there is capacity");
        appender.next().await.expect("in flight").expect("it is led");
    }
    client.append(&records(&["3"]), AppendOptions::default()).await.expect("it is led");
    fake.with(|world| world.lose());
    appender.submit(&records(&["4"])).await.expect("there is capacity");
    let error = appender.next().await.expect("in flight").expect_err("one is missing");
    assert_eq!((error.outcome(), error.reason()), (Outcome::Final, Some(&Reason::Gap(1))));
    client.append(&records(&["5"]), AppendOptions::default()).await.expect("it is led");
    assert_eq!(fake.texts(), ["1", "2", "3", "5"]);
}

#[tokio::test(start_paused = true)]
async fn no_more_are_in_flight_than_a_leader_remembers() {
    let fake = Fake::new();
    fake.with(|world| world.faults.push_back(Fault::Silence));
    let client = client(&fake).await;
    for (options, all) in [(AppendOptions::default(), false), (without_numbers(), true)] {
        let mut appender = client.appender(options).await.expect("up");
        for _ in 0..APPENDS_IN_FLIGHT_MAX {
            appender.submit(&records(&["x"])).await.expect("there is capacity");
        }
        let more = records(&["x"]);
        let more = appender.submit(&more);
        let more = tokio::time::timeout(Duration::from_secs(1), more).await;
        assert_eq!(more.is_ok(), all);
    }
}

#[tokio::test(start_paused = true)]
async fn a_producer_asks_where_it_goes_on() {
    let fake = Fake::new();
    let client = client(&fake).await;
    assert_eq!(client.next_sequence(5, Ack::Quorum).await, Ok(0));
    client.append(&records(&["1", "2"]), sequence()).await.expect("it is led");
    fake.with(|world| (world.leader, world.hints) = (Some("c".to_owned()), false));
    assert_eq!(client.next_sequence(5, Ack::Quorum).await, Ok(2), "every server has its turn");
    fake.with(|world| world.leader = None);
    let error = client.next_sequence(5, Ack::Quorum).await.expect_err("no node leads");
    assert_eq!(error.outcome(), Outcome::Retryable);
}

#[tokio::test(start_paused = true)]
async fn what_is_final_is_told_at_once() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let options = AppendOptions { expected_lsn: Some(Lsn::new(9)), ..AppendOptions::default() };
    let error = client.append(&records(&["x"]), options).await.expect_err("it is not the next");
    assert_eq!(error.outcome(), Outcome::Final);
    assert_eq!(error.reason(), Some(&Reason::Unexpected(Lsn::new(1))));
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_the_deadline_ends_it() {
    let fake = Fake::new();
    let client = client(&fake).await;
    fake.with(|world| world.leader = None);
    let begun = tokio::time::Instant::now();
    let error = client.append(&records(&["x"]), sequence()).await.expect_err("no node leads");
    assert_eq!(error.outcome(), Outcome::Retryable);
    assert!(begun.elapsed() <= Duration::from_secs(30));
    fake.with(|world| world.up.clear());
    let error = client.status().await.expect_err("no server is there");
    assert!(matches!(error, ClientError::Unreachable { .. }), "{error}");
    let connected =
        Client::connect_with_dialer(client.cluster.config.clone(), Box::new(fake)).await;
    assert!(
        matches!(connected, Err(ClientError::Unreachable { servers, .. }) if servers.len() == 3)
    );
}

#[tokio::test(start_paused = true)]
async fn an_appender_keeps_the_order() {
    let fake = Fake::new();
    let mut appender = client(&fake).await.appender(AppendOptions::default()).await.expect("up");
    for number in 0..100_u64 {
        appender.submit(&[number.to_string().into_bytes()]).await.expect("there is capacity");
    }
    assert_eq!(appender.in_flight(), 100);
    for number in 1..=100 {
        let appended = appender.next().await.expect("in flight").expect("it is led");
        assert_eq!(appended.lsns.start, Lsn::new(number));
    }
    assert!(appender.next().await.is_none());
    let expected: Vec<_> = (0..100).map(|number: u64| number.to_string()).collect();
    assert_eq!(fake.texts(), expected);
}

#[tokio::test(start_paused = true)]
async fn an_appender_without_a_sequence_ends_at_a_break() {
    let fake = Fake::new();
    fake.with(|world| world.faults = [Fault::None, Fault::None, Fault::BreakAfter].into());
    let mut appender = client(&fake).await.appender(without_numbers()).await.expect("up");
    for text in ["1", "2", "3", "4", "5"] {
        appender.submit(&records(&[text])).await.expect("there is capacity");
    }
    let mut outcomes = Vec::new();
    while let Some(response) = appender.next().await {
        outcomes.push(response.map(drop).map_err(|error| error.outcome()));
    }
    let unknown = Err(Outcome::Unknown);
    assert_eq!(outcomes, [Ok(()), Ok(()), unknown, unknown, unknown]);
    let refused = appender.submit(&records(&["6"])).await.expect_err("it is over");
    assert_eq!(refused.outcome(), Outcome::Final);
    assert!(refused.to_string().contains("an earlier append failed"));
    assert_eq!(fake.texts(), ["1", "2", "3"], "nothing is behind the gap");
}

#[tokio::test(start_paused = true)]
async fn an_appender_with_a_sequence_goes_on() {
    let fake = Fake::new();
    let busy = || Fault::Refuse(Outcome::Retryable, Reason::Busy);
    fake.with(|world| {
        world.faults =
            [Fault::None, Fault::BreakAfter, busy(), Fault::None, Fault::BreakBefore].into();
    });
    let appender = client(&fake).await.appender(sequence()).await.expect("up");
    let (mut submitter, mut responses) = appender.split();
    let submitted = tokio::spawn(async move {
        for text in ["1", "2", "3", "4", "5", "6"] {
            submitter.submit(&records(&[text])).await.expect("there is capacity");
        }
    });
    for number in 1..=6 {
        if number == 4 {
            fake.with(|world| world.leader = Some("c".to_owned()));
        }
        let appended = responses.next().await.expect("in flight").expect("it is repeated");
        assert_eq!(appended.lsns.start, Lsn::new(number));
    }
    assert!(responses.next().await.is_none(), "the submitter is gone, and everything was answered");
    submitted.await.expect("it does not panic");
    assert_eq!(fake.texts(), ["1", "2", "3", "4", "5", "6"]);
}

#[tokio::test(start_paused = true)]
async fn an_appender_is_bounded_in_bytes_and_time() {
    let fake = Fake::new();
    fake.with(|world| world.faults.push_back(Fault::Silence));
    let config = ClientConfig::new(["b"]).with_in_flight_bytes_max(100);
    let client =
        Client::connect_with_dialer(config, Box::new(fake.clone())).await.expect("it is up");
    let mut appender = client.appender(AppendOptions::default()).await.expect("it is up");
    appender.submit(&[vec![0; 1000]]).await.expect("one may be longer than the capacity");
    let more = records(&["x"]);
    let soon = tokio::time::timeout(Duration::from_secs(1), appender.submit(&more));
    assert!(soon.await.is_err(), "there is no room");
    assert_eq!(appender.in_flight(), 1, "what was given up was not submitted");
    let error = appender.next().await.expect("in flight").expect_err("no server answers");
    assert_eq!((error.outcome(), error.reason()), (Outcome::Unknown, Some(&Reason::TimedOut)));
}

/// The last attempt is on its way at the deadline, so its outcome is unknown.
#[tokio::test(start_paused = true)]
async fn an_append_that_times_out_names_the_refusal_before() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let refusal = || Fault::Refuse(Outcome::Retryable, Reason::Storage);
    fake.with(|world| world.faults.extend([refusal(), Fault::Silence]));
    let single = client.append(&records(&["x"]), without_numbers()).await;
    let error = single.expect_err("no server answers");
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert!(error.to_string().contains("the fake says no; then "), "{error}");

    fake.with(|world| world.faults.extend([refusal(), Fault::Silence]));
    let mut appender = client.appender(AppendOptions::default()).await.expect("it is up");
    appender.submit(&records(&["y"])).await.expect("there is capacity");
    let error = appender.next().await.expect("in flight").expect_err("no server answers");
    assert_eq!((error.outcome(), error.reason()), (Outcome::Unknown, Some(&Reason::TimedOut)));
    assert!(error.to_string().contains("the fake says no; then the append"), "{error}");
}

/// On a slow network, the last append gets a response long after it was submitted.
#[tokio::test(start_paused = true)]
async fn an_appender_takes_its_time_while_something_goes_on() {
    let fake = Fake::new();
    fake.with(|world| world.takes = Duration::from_secs(12));
    let config = ClientConfig::new(["b"]).with_in_flight_bytes_max(1000);
    let client =
        Client::connect_with_dialer(config, Box::new(fake.clone())).await.expect("it is up");
    let mut appender = client.appender(AppendOptions::default()).await.expect("it is up");
    for bytes in [1, 1, 1, 1000, 1000] {
        appender.submit(&[vec![0; bytes]]).await.expect("there is capacity in the end");
    }
    while let Some(response) = appender.next().await {
        response.expect("something went on");
    }
    assert_eq!(fake.texts().len(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_new_appender_finds_the_new_leader() {
    let fake = Fake::new();
    let mut appender = client(&fake).await.appender(AppendOptions::default()).await.expect("up");
    appender.submit(&records(&["1"])).await.expect("there is capacity");
    appender.next().await.expect("in flight").expect("it is led");
    fake.with(|world| {
        world.up.remove("b");
        world.leader = Some("a".to_owned());
    });
    // The fake server notices its end at the next response, so the lane breaks with an append on
    // it.
    appender.submit(&records(&["2"])).await.expect("there is capacity");
    let _ = appender.next().await.expect("in flight");
    let mut other = client(&fake).await.appender(AppendOptions::default()).await.expect("up");
    other.submit(&records(&["3"])).await.expect("there is capacity");
    other.next().await.expect("in flight").expect("a leads");
}

#[tokio::test(start_paused = true)]
async fn many_calls_make_one_connection() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..50 {
        let client = client.clone();
        calls.spawn(async move { client.status_of("c").await.expect("it is up") });
    }
    calls.join_all().await;
    let connected = fake.with(|world| world.connected.iter().filter(|to| *to == "c").count());
    assert_eq!(connected, 1);
}

#[tokio::test(start_paused = true)]
async fn nodes_are_asked_by_name() {
    let fake = Fake::new();
    let client = client(&fake).await;
    assert!(client.status().await.expect("it is up").contains("\"zone\":\"a\""));
    assert!(client.status_of("c").await.expect("it is up").contains("\"zone\":\"c\""));
    assert_eq!(client.promote("c", false).await.as_deref(), Ok("{}"));
    assert!(client.append(&records(&["x"]), AppendOptions::default()).await.is_ok());
    assert_eq!(client.status_of("unknown").await.map_err(|e| e.outcome()), Err(Outcome::Retryable));
    fake.with(|world| world.up.remove("a"));
    let other = client.status().await.expect("others are up");
    assert!(!other.contains("\"zone\":\"a\""), "{other}");
}

/// The machine sleeps when appends have waited for nearly 30 s, and their lanes break after it
/// resumes.
#[tokio::test(start_paused = true)]
async fn a_suspension_counts_for_no_deadline() {
    let fake = Fake::new();
    let client = client(&fake).await;
    fake.with(|world| {
        world.takes = Duration::from_secs(100);
        world.faults = [Fault::BreakAfter, Fault::BreakAfter].into();
    });
    let mut appender = client.appender(AppendOptions::default()).await.expect("up");
    appender.submit(&records(&["many"])).await.expect("there is capacity");
    let one = records(&["one"]);
    let sleeps = async {
        tokio::time::sleep(Duration::from_millis(29_900)).await;
        tokio::time::advance(Duration::from_secs(45)).await;
        fake.with(|world| world.takes = Duration::ZERO);
    };
    let appended = client.append(&one, AppendOptions::default());
    let (appended, next, ()) = tokio::join!(appended, appender.next(), sleeps);
    appended.expect("it is sent again");
    next.expect("in flight").expect("it is sent again");
    assert_eq!(fake.texts().len(), 2, "nothing is there twice");
}

/// The nodes go away for an hour while appends are on their way, whose responses are lost.
#[tokio::test(start_paused = true)]
async fn a_program_can_wait_longer_than_the_limit() {
    let fake = Fake::new();
    let waits = Arc::new(AtomicBool::new(true));
    let still_waits = Arc::clone(&waits);
    let config = ClientConfig::new(["a", "b", "c"])
        .with_deadline(Duration::from_secs(1))
        .on_failed_attempt(move |_| still_waits.load(Ordering::Relaxed));
    let client =
        Client::connect_with_dialer(config, Box::new(fake.clone())).await.expect("they are up");
    let mut appender = client.appender(AppendOptions::default()).await.expect("they are up");
    let options = AppendOptions::default();
    let one = records(&["one"]);
    let up = fake.with(|world| world.up.clone());
    client.append(&records(&["first"]), options).await.expect("it is led");
    fake.with(|world| {
        world.takes = Duration::from_millis(600);
        world.faults = [Fault::BreakAfter, Fault::BreakAfter].into();
    });
    appender.submit(&records(&["many"])).await.expect("there is capacity");
    let outage = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        fake.with(|world| world.up.clear());
        tokio::time::sleep(Duration::from_secs(3600)).await;
        fake.with(|world| world.up = up);
    };
    let (appended, next, ()) = tokio::join!(client.append(&one, options), appender.next(), outage);
    appended.expect("it is sent again");
    next.expect("in flight").expect("it is sent again");
    assert_eq!(fake.texts().len(), 3, "nothing is there twice");
    // The program waits no longer, and the nodes return within the limit. All appends in flight are
    // older.
    let up = fake.with(|world| {
        world.takes = Duration::from_millis(300);
        std::mem::take(&mut world.up)
    });
    for number in 0..5 {
        appender.submit(&records(&[&number.to_string()])).await.expect("there is capacity");
    }
    tokio::time::sleep(Duration::from_secs(60)).await;
    waits.store(false, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(10)).await;
    fake.with(|world| world.up = up);
    while let Some(appended) = appender.next().await {
        appended.expect("each response starts the limit again");
    }
    assert_eq!(fake.texts()[3..], ["0", "1", "2", "3", "4"]);
    // From now on the limit holds.
    fake.with(|world| world.up.clear());
    let began = tokio::time::Instant::now();
    fake.with(|world| world.faults = [Fault::BreakAfter].into());
    client.append(&one, options).await.expect_err("no node is up");
    assert!(began.elapsed() < Duration::from_secs(9), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_request_follows_each_suspension() {
    let fake = Fake::new();
    let client = client(&fake).await;
    fake.with(|world| world.silent = Some("b".to_owned()));
    let sleeps = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        fake.with(|world| world.silent = None);
        tokio::time::advance(Duration::from_secs(45)).await;
    };
    let (status, ()) = tokio::join!(client.status_of("b"), sleeps);
    status.expect("the node is asked again");
}

/// Its response is lost, and other producers make the servers forget this one before it is
/// repeated.
#[tokio::test(start_paused = true)]
async fn a_first_append_in_doubt_is_not_stored_twice() {
    let fake = Fake::new();
    let client = client(&fake).await;
    fake.with(|world| world.faults = [Fault::Silence, Fault::Silence].into());
    let mut appender = client.appender(AppendOptions::default()).await.expect("up");
    appender.submit(&records(&["many"])).await.expect("there is capacity");
    let one = records(&["one"]);
    let changes = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        fake.with(|world| {
            world.forget();
            world.leader = Some("c".to_owned());
            world.told = Some(leader_change(Epoch::new(2), "c".to_owned()));
        });
    };
    let appended = client.append(&one, AppendOptions::default());
    let (appended, next, ()) = tokio::join!(appended, appender.next(), changes);
    for response in [appended, next.expect("in flight")] {
        let error = response.expect_err("the servers do not know it any more");
        assert_eq!(error.outcome(), Outcome::Unknown);
        assert_eq!(error.reason(), Some(&Reason::UnknownProducer));
    }
    assert_eq!(fake.texts().len(), 2, "nothing is there twice");
}
