//! Consumer groups and their offsets.

use bytes::Bytes;
use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{
    DeleteGroupsRequest, HeartbeatRequest, JoinGroupRequest, ListGroupsRequest, SyncGroupRequest,
};

use super::client::{Connection, fetch_request, numbered, record, records_in, text};
use super::{KAFKA, run, start};
use crate::common::Scratch;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::eventually;

/// Keeps a busy machine from causing elections.
const PATIENT: [&str; 2] = ["--heartbeat-ms", "400"];
const NO_MEMBER: (&str, i32) = ("", -1);

/// Joins the group `billing` as its only member. Returns the member's id and its generation.
fn join(kafka: &mut Connection, member: &str) -> (String, i32) {
    let protocol = JoinGroupRequestProtocol::default().with_name(text("range"));
    let request = JoinGroupRequest::default()
        .with_group_id(text("billing").into())
        .with_member_id(text(member))
        .with_session_timeout_ms(120_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol.with_metadata(Bytes::from("topics"))]);
    let joined = kafka.call(3, request);
    assert_eq!((joined.error_code, &joined.leader), (0, &joined.member_id));
    let sync = SyncGroupRequest::default()
        .with_group_id(text("billing").into())
        .with_member_id(joined.member_id.clone())
        .with_generation_id(joined.generation_id);
    assert_eq!(kafka.call(3, sync).error_code, 0);
    (joined.member_id.to_string(), joined.generation_id)
}

fn heartbeat(kafka: &mut Connection, (member, generation): (&str, i32)) -> i16 {
    let request = HeartbeatRequest::default().with_group_id(text("billing").into());
    kafka.call(4, request.with_member_id(text(member)).with_generation_id(generation)).error_code
}

/// COMMITS-2.
#[test]
fn offsets_are_positions() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    assert_eq!(kafka.committed("a"), Ok((-1, String::new())));
    node.stop();

    // The commit waits until no member of the first coordinator can come back.
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.commit(NO_MEMBER, "a", 0), 0);
    assert_eq!(kafka.committed("a"), Ok((0, "note".to_owned())));
    assert_eq!(kafka.commit(NO_MEMBER, "a", 1), Error::OffsetOutOfRange.code());
    assert_eq!(kafka.commit(NO_MEMBER, "b", 0), Error::UnknownTopicOrPartition.code());

    kafka.produce("a", 0, &record("x"));
    assert_eq!(kafka.commit(NO_MEMBER, "a", 1), 0);
    assert_eq!(kafka.commit(NO_MEMBER, "a", 0), 0);
    eventually("the lag in the status", || match node.status() {
        status if status.contains(r#""consumer":"billing","lag":1"#) => Ok(()),
        status => Err(status),
    });
    let (_, metrics) = node.get("/metrics").unwrap();
    assert!(metrics.contains("stream=\"a\",name=\"billing\"} 1\n"), "{metrics}");
    let (_, page) = node.get("/page/api/lag").unwrap();
    assert!(page.contains(r#""name":"billing""#) && page.contains(r#""lag":1"#), "{page}");
    assert!(run(&node, "stream info", &["a"]).contains("billing"));
    assert_eq!(kafka.call(4, ListGroupsRequest::default()).groups[0].group_state, text("Empty"));

    let delete = || DeleteGroupsRequest::default().with_groups_names(vec![text("billing").into()]);
    assert_eq!(kafka.call(2, delete()).results[0].error_code, 0);
    assert_eq!(kafka.committed("a"), Ok((-1, String::new())));
    assert_eq!(kafka.call(2, delete()).results[0].error_code, Error::GroupIdNotFound.code());
    join(&mut kafka, "");
    assert_eq!(kafka.call(2, delete()).results[0].error_code, Error::NonEmptyGroup.code());
    assert_eq!(kafka.commit(NO_MEMBER, "a", 1), Error::UnknownMemberId.code());
}

/// GROUPS-1. The topic is in log 2, which is younger than the first coordinator, and is used
/// through a follower of log 1.
#[test]
#[ignore = "slow"]
fn the_next_coordinator_adopts_a_member() {
    let mut cluster =
        Cluster::automatic(Loopback, &[KAFKA, PATIENT, ["--segment-bytes", "1MiB"]].concat());
    cluster.lead(1, 1);
    let mut first = Connection::to(&cluster.nodes[&1]);
    eventually("the first coordinator", || match heartbeat(&mut first, ("stranger", 1)) {
        code if code == Error::UnknownMemberId.code() => Ok(()),
        code => Err(code.to_string()),
    });
    let (id, generation) = join(&mut first, "");
    let member = (id.as_str(), generation);
    cluster.add_log(2, "orders/");
    let mut follower = Connection::to(&cluster.nodes[&2]);
    eventually("a topic in log 2", || match follower.create("orders.eu.paid", 2, &[]) {
        code if code == 0 || code == Error::TopicAlreadyExists.code() => Ok(()),
        code => Err(code.to_string()),
    });
    assert_eq!(follower.produce("orders.eu.paid", 0, &numbered("x", 0)), (0, 0));
    let fetched = follower.fetch(fetch_request("orders.eu.paid", &[0, 0], 1));
    assert_eq!(records_in(&fetched[0]).len(), 1);
    eventually("three brokers", || match follower.metadata(None) {
        found if found.brokers.len() == 3 && found.controller_id == 1 => Ok(()),
        found => Err(format!("{found:?}")),
    });

    assert_eq!(heartbeat(&mut follower, member), Error::NotCoordinator.code());
    cluster.lead(2, 3);
    cluster.kill(1);
    let mut survivors = [2, 3].map(|number| Connection::to(&cluster.nodes[&number]));
    let adopter = eventually("the adoption", || {
        let codes = survivors.each_mut().map(|kafka| heartbeat(kafka, member));
        let adopter = codes.iter().position(|code| *code == Error::RebalanceInProgress.code());
        adopter.ok_or_else(|| format!("{codes:?}"))
    });
    let coordinator = &mut survivors[adopter];
    assert_eq!(coordinator.commit(member, "orders.eu.paid", 1), 0);
    assert_eq!(follower.produce("orders.eu.paid", 0, &numbered("x", 0)), (0, 0));
    let (same_id, next_generation) = join(coordinator, &id);
    assert!(same_id == id && next_generation > generation);
    assert_eq!(coordinator.committed("orders.eu.paid"), Ok((1, "note".to_owned())));
}
