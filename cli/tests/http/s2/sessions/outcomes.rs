//! How an append session ends if its cluster cannot commit. The status must tell the client whether
//! a resend is safe (S2APPENDS-1).

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Exchange, frames, input, read_all, record};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::eventually;
use crate::http::s2::{ask, bodies, get};

/// A cluster that node 1 leads, and a session on node `number` that has stored the record `a`.
fn cluster_with_session(number: usize) -> (Cluster<Loopback>, Exchange) {
    // The cluster must stay without a leader until the test promotes one.
    let cluster = Cluster::manual(Loopback, &[]);
    assert_eq!(ask(&cluster.nodes[&number], "PUT", "streams/tea", Value::Null).0, 201);
    let mut session = Exchange::appending(&cluster.nodes[&number]);
    assert_eq!(session.send(&one_frame_each(&["a"])).acknowledged(), 0..1);
    (cluster, session)
}

fn one_frame_each(bodies: &[&str]) -> Vec<u8> {
    frames(&bodies.iter().map(|body| input([record(body)])).collect::<Vec<_>>())
}

#[test]
#[ignore = "slow"]
fn an_append_without_a_leader_gets_503() {
    let (mut cluster, mut session) = cluster_with_session(2);
    cluster.nodes.remove(&1).unwrap().stop();
    let (status, error) = session.send(&one_frame_each(&["b"])).error();
    assert_eq!((status, &error["code"]), (503, &json!("unavailable")), "{error}");

    cluster.promote(2);
    assert_eq!(bodies(&get(&cluster.nodes[&2], "streams/tea/records?seq_num=0")), (0, vec!["a"]));
}

#[test]
#[ignore = "slow"]
fn appends_in_doubt_get_504_and_are_not_repeated() {
    let (mut cluster, mut session) = cluster_with_session(1);
    cluster.kill(2);
    cluster.kill(3);
    // The error of the third frame is known first, but it would claim that nothing was stored.
    session.send(&[one_frame_each(&["b", "c"]), b"\0\0\0".to_vec()].concat());
    let (status, error) = session.error();
    assert_eq!((status, &error["code"]), (504, &json!("upstream_timeout")), "{error}");

    cluster.start(2);
    let leader = &cluster.nodes[&1];
    eventually("a later append", || {
        match ask(leader, "POST", "streams/tea/records", json!({"records": [{"body": "d"}]})) {
            (200, _) => Ok(()),
            (_, error) => Err(error.to_string()),
        }
    });
    let read = get(leader, "streams/tea/records?seq_num=0&count=4");
    assert_eq!(bodies(&read), (0, vec!["a", "b", "c", "d"]));
}

#[test]
#[ignore = "slow"]
fn only_a_session_without_doubt_is_drained() {
    let (mut cluster, mut in_doubt) = cluster_with_session(1);
    let mut idle = Exchange::appending(&cluster.nodes[&1]);
    assert_eq!(idle.status(), 200);

    cluster.kill(2);
    cluster.kill(3);
    let end_lsn = || cluster.status(1)["end_lsn"].as_u64().unwrap();
    let before = end_lsn();
    in_doubt.send(&one_frame_each(&["b"]));
    eventually("the record in the leader's log", || {
        if end_lsn() > before { Ok(()) } else { Err(format!("it ends at {before}")) }
    });

    cluster.nodes[&1].signal(Signal::TERM);
    assert_eq!(idle.error().1["code"], "server_draining");
    // The process may exit before the append times out, and then sends no terminal frame.
    let rest = String::from_utf8_lossy(&read_all(&mut in_doubt.socket)).into_owned();
    assert!(rest.is_empty() || rest.contains("upstream_timeout"), "{rest}");
}
