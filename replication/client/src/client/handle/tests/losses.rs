//! Tests of appends that are acknowledged below `quorum`, and then lost.

use super::*;
use crate::ErrorKind;

fn local() -> AppendOptions {
    AppendOptions::default().with_ack(Ack::Local)
}

#[tokio::test(start_paused = true)]
async fn a_writer_learns_which_appends_are_lost() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let mut appender = client.appender(local()).await.expect("up");
    let mut appends = Vec::new();
    for text in ["1", "2"] {
        appender.submit(&[text]).await.expect("there is capacity");
        appends.push(appender.next().await.expect("in flight").expect("it is led"));
        appends.push(client.append(&[text], local()).await.expect("it is led"));
    }
    assert_eq!(client.lost_appends(&appends, Ack::Quorum).await, Ok(vec![]));
    fake.with(|world| world.lose());
    assert_eq!(client.lost_appends(&appends, Ack::Quorum).await, Ok(vec![2, 3]));
}

#[tokio::test(start_paused = true)]
async fn an_append_that_cannot_be_traced_is_not_taken_for_kept() {
    let fake = Fake::new();
    let client = client(&fake).await;
    let committed = client.append_record("1").await.expect("it is led");
    let forgotten = client.append(&["2"], local()).await.expect("it is led");
    let unnumbered = client.append(&["3"], local().without_idempotence()).await.expect("it is led");
    fake.with(|world| world.forget());
    assert_eq!(client.lost_appends(&[committed], Ack::Quorum).await, Ok(vec![]));
    for (appended, kind) in
        [(forgotten, ErrorKind::UnknownProducer), (unnumbered, ErrorKind::Invalid)]
    {
        let error = client.lost_appends(&[appended], Ack::Quorum).await.expect_err("nobody knows");
        assert_eq!(error.kind(), kind);
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_append_after_a_lost_one_fails_once() {
    let fake = Fake::new();
    let client = client(&fake).await;
    client.append(&["1", "2"], local()).await.expect("it is led");
    fake.with(|world| world.lose());
    let error = client.append(&["3"], local()).await.expect_err("one is missing");
    assert_eq!((error.outcome(), error.kind()), (Outcome::Final, ErrorKind::SequenceGap(1)));
    client.append(&["4"], local()).await.expect("it has a new producer");
}

/// A degraded leader reports a gap as an unknown producer. So may any leader, if the producer has
/// lost all its records.
#[tokio::test(start_paused = true)]
async fn a_gap_is_not_taken_for_a_forgotten_producer() {
    let fake = Fake::new();
    let client = client(&fake).await;
    client.append(&["1"], local()).await.expect("it is led");
    fake.with(|world| world.forget());
    client.append(&["2"], local()).await.expect("the producer is only forgotten");

    fake.with(|world| {
        world.lose();
        world.epochs = Some(r#"[{"epoch":2,"first_lsn":1,"leader":2}]"#.to_owned());
        world.faults.push_back(Fault::Refuse(Outcome::Final, Reason::UnknownProducer));
    });
    let error = client.append(&["3"], local()).await.expect_err("one is missing");
    assert_eq!((error.outcome(), error.kind()), (Outcome::Final, ErrorKind::UnknownProducer));
}

#[tokio::test(start_paused = true)]
async fn the_epochs_tell_whether_a_forgotten_producer_has_lost_records() {
    for (successor_lsn, is_kept) in [(3, true), (2, false)] {
        let fake = Fake::new();
        let client = client(&fake).await;
        client.append(&["1"], local()).await.expect("it is led");
        client.append(&["2"], local()).await.expect("it is led");
        fake.with(|world| {
            world.forget();
            world.epochs = Some(format!(
                r#"[{{"epoch":1,"first_lsn":1,"leader":1}},
                    {{"epoch":2,"first_lsn":{successor_lsn},"leader":2}}]"#
            ));
        });
        assert_eq!(client.append(&["3"], local()).await.is_ok(), is_kept);
    }
}
