//! Tests of connecting: when it ends early, and what a program learns meanwhile.

use std::sync::{Arc, Mutex};

use super::*;
use crate::client::net::Cause;
use crate::client::test_cluster::Fake;

/// Nodes `a` and `b`, both down.
fn nodes_down(causes: [Cause; 2]) -> Fake {
    let fake = Fake::new();
    fake.with(|world| {
        world.up.clear();
        world.causes = ["a", "b"].map(str::to_owned).into_iter().zip(causes).collect();
    });
    fake
}

/// Connects to `a` and `b`. Also returns the texts that the program got.
async fn reach(fake: &Fake) -> (Result<(), ClientError>, Vec<String>) {
    let texts = Arc::new(Mutex::new(Vec::new()));
    let told = Arc::clone(&texts);
    let config = ClientConfig::new(["a", "b"])
        .on_slow_connect(move |slow| told.lock().expect("no panic").push(slow.to_string()));
    let cluster = Cluster::new(config, Box::new(fake.clone()));
    let reached =
        cluster.connect_to_any(&mut cluster.route_from_last_server(), cluster.deadline()).await;
    let texts = texts.lock().expect("no panic").clone();
    (reached, texts)
}

#[tokio::test(start_paused = true)]
async fn unknown_names_are_tried_once() {
    let fake = nodes_down([Cause::UnknownName; 2]);
    let began = Instant::now();
    let (reached, texts) = reach(&fake).await;
    assert!(
        matches!(&reached, Err(ClientError::Unreachable { servers, is_refused: false, .. }) if servers == &["a", "b"]),
        "{reached:?}"
    );
    assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
    assert_eq!(texts, [] as [&str; 0]);
    let (reached, _) = reach(&nodes_down([Cause::UnknownName, Cause::Refused])).await;
    assert!(matches!(reached, Err(ClientError::Unreachable { is_refused: true, .. })));
}

#[tokio::test(start_paused = true)]
async fn old_servers_are_tried_once() {
    let began = Instant::now();
    let (reached, _) = reach(&nodes_down([Cause::TooOld; 2])).await;
    assert!(matches!(reached, Err(ClientError::Unreachable { is_refused: false, .. })));
    assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
}

/// The resolver may only be unable to respond for the moment.
#[tokio::test(start_paused = true)]
async fn a_temporary_failure_is_retried() {
    let fake = nodes_down([Cause::UnknownName, Cause::Temporary]);
    let starts = async {
        sleep(Duration::from_secs(20)).await;
        fake.with(|world| world.up.insert("b".to_owned()));
    };
    let ((reached, texts), ()) = tokio::join!(reach(&fake), starts);
    assert_eq!(reached, Ok(()));
    let [text] = &texts[..] else { panic!("{texts:?}") };
    assert!(text.ends_with("yet: no server is there; retrying for up to 30 s"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_is_reported_after_a_second() {
    let fake = nodes_down([Cause::Temporary; 2]);
    fake.with(|world| {
        world.silent = Some("a".to_owned());
        world.up.insert("b".to_owned());
    });
    let began = Instant::now();
    let (reached, texts) = reach(&fake).await;
    assert_eq!((reached, texts), (Ok(()), Vec::new()), "the other one answers");
    assert!(began.elapsed() < Duration::from_millis(300), "{:?}", began.elapsed());
    let starts = async {
        fake.with(|world| world.up.clear());
        sleep(Duration::from_secs(10)).await;
        fake.with(|world| world.up.insert("b".to_owned()));
    };
    let ((reached, texts), ()) = tokio::join!(reach(&fake), starts);
    assert_eq!(reached, Ok(()));
    assert_eq!(texts, ["no response from a yet; retrying for up to 30 s"]);
}

#[test]
fn a_server_that_lacks_a_part_of_a_request_is_named() {
    let told = |text: &str| explain_old_version("n:1", ClientError::permanent(text)).to_string();
    let old = |part| {
        format!(
            "request failed: the server at n:1 runs a version that does not support `{part}`: \
             upgrade it"
        )
    };
    assert_eq!(
        told("unknown field `stream_id`, expected `stream` at line 1 column 2"),
        old("stream_id")
    );
    assert_eq!(told("unknown variant `advance`, expected one of `set`, `trim`"), old("advance"));
    assert_eq!(
        told("this version does not know the request: unknown variant `add_logs`, expected `info`"),
        old("add_logs")
    );
    assert_eq!(told("unknown producer"), "request failed: unknown producer");
}
