//! Consumer groups and their offsets.

use bytes::Bytes;
use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::{
    DeleteGroupsRequest, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, ListGroupsRequest,
    SyncGroupRequest,
};

use super::client::{Connection, fetch_request, numbered, record, records_in, text};
use super::{KAFKA, run, start};
use crate::common::Scratch;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually};

/// Keeps a busy machine from causing elections.
pub(super) const PATIENT: [&str; 2] = ["--heartbeat-ms", "400"];
const NO_MEMBER: (&str, i32) = ("", -1);

pub(super) fn expect_code(code: i16, expected: i16) -> Result<(), i16> {
    if code == expected { Ok(()) } else { Err(code) }
}

/// Joins the group `billing` as its only member. Returns the member's id and its generation.
pub(super) fn join_without_sync(
    kafka: &mut Connection,
    member: &str,
) -> Result<(String, i32), i16> {
    let protocol = JoinGroupRequestProtocol::default().with_name(text("range"));
    let request = JoinGroupRequest::default()
        .with_group_id(text("billing").into())
        .with_member_id(text(member))
        .with_session_timeout_ms(120_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol.with_metadata(Bytes::from("topics"))]);
    let joined = kafka.call(3, request);
    expect_code(joined.error_code, 0)?;
    assert_eq!(joined.leader, joined.member_id);
    Ok((joined.member_id.to_string(), joined.generation_id))
}

/// Like [`join_without_sync`], and makes the group stable.
pub(super) fn join(kafka: &mut Connection, member: &str) -> Result<(String, i32), i16> {
    let (id, generation) = join_without_sync(kafka, member)?;
    let sync = SyncGroupRequest::default()
        .with_group_id(text("billing").into())
        .with_member_id(text(&id))
        .with_generation_id(generation);
    expect_code(kafka.call(3, sync).error_code, 0)?;
    Ok((id, generation))
}

pub(super) fn heartbeat(kafka: &mut Connection, (member, generation): (&str, i32)) -> i16 {
    let request = HeartbeatRequest::default().with_group_id(text("billing").into());
    kafka.call(4, request.with_member_id(text(member)).with_generation_id(generation)).error_code
}

#[test]
fn a_group_that_never_committed_can_be_deleted_once() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let (member, _) =
        eventually("a member", || join(&mut kafka, "").map_err(|code| code.to_string()));
    let leave = LeaveGroupRequest::default().with_group_id(text("billing").into());
    assert_eq!(kafka.call(2, leave.with_member_id(text(&member))).error_code, 0);
    let delete = DeleteGroupsRequest::default().with_groups_names(vec![text("billing").into()]);
    for expected in [0, Error::GroupIdNotFound.code()] {
        assert_eq!(kafka.call(2, delete.clone()).results[0].error_code, expected);
    }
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
    assert_eq!(kafka.commit(NO_MEMBER, "a", 1), 0);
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
    join(&mut kafka, "").unwrap();
    assert_eq!(kafka.call(2, delete()).results[0].error_code, Error::NonEmptyGroup.code());
    assert_eq!(kafka.commit(NO_MEMBER, "a", 1), Error::UnknownMemberId.code());
}

/// Asks each node until one responds as the coordinator. Panics at errors that no client retries.
pub(super) fn at_coordinator<T>(
    cluster: &Cluster<Loopback>,
    what: &str,
    ask: impl Fn(&mut Connection) -> Result<T, i16>,
) -> T {
    let retried =
        [Error::NotCoordinator, Error::CoordinatorNotAvailable, Error::CoordinatorLoadInProgress];
    eventually(what, || {
        let mut codes = Vec::new();
        for node in cluster.nodes.values() {
            match ask(&mut Connection::to(node)) {
                Ok(response) => return Ok(response),
                Err(code) if retried.iter().any(|error| error.code() == code) => codes.push(code),
                Err(code) => panic!("{what}: error code {code}"),
            }
        }
        Err(format!("{codes:?}"))
    })
}

/// Sends the first batch of a producer until `node` acknowledges it. Returns its offset.
fn produce_first_batch(kafka: &mut Connection, node: &Node) -> i64 {
    let retried = [Error::RequestTimedOut.code(), Error::NotLeaderOrFollower.code()];
    eventually("the batch", || match kafka.produce("orders.eu.paid", 0, &numbered("x", 0)) {
        (0, offset) => Ok(offset),
        (code, _) => {
            assert!(retried.contains(&code), "{code}");
            // The node closes the connection after such an error.
            *kafka = Connection::to(node);
            Err(code.to_string())
        }
    })
}

/// GROUPS-1. The topic is in log 2, which is younger than the first coordinator, and is used
/// through a follower of log 1.
#[test]
#[ignore = "slow"]
fn the_next_coordinator_adopts_a_member() {
    let mut cluster = Cluster::automatic(Loopback, &[KAFKA, PATIENT].concat());
    cluster.lead(1, 1);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    at_coordinator(&cluster, "the first coordinator", |kafka| {
        expect_code(heartbeat(kafka, ("stranger", 1)), Error::UnknownMemberId.code())
    });
    // The rebalance stays under way, so the group is not stored.
    let (id, generation) =
        at_coordinator(&cluster, "the first join", |kafka| join_without_sync(kafka, ""));
    let member = (id.as_str(), generation);
    cluster.add_log(2, "orders/");
    let mut follower = Connection::to(&cluster.nodes[&2]);
    eventually("a topic in log 2", || match follower.create("orders.eu.paid", 2, &[]) {
        code if code == 0 || code == Error::TopicAlreadyExists.code() => Ok(()),
        code => Err(code.to_string()),
    });
    assert_eq!(produce_first_batch(&mut follower, &cluster.nodes[&2]), 0);
    let fetched = eventually("a fetch", || {
        let found = follower.fetch(fetch_request("orders.eu.paid", &[0, 0], 1)).remove(0);
        if found.error_code == 0 { Ok(found) } else { Err(format!("{found:?}")) }
    });
    assert_eq!(records_in(&fetched).len(), 1);

    cluster.lead(2, 3);
    eventually("three brokers, of which node 1 coordinates", || {
        cluster.lead(1, 1);
        let found = follower.metadata(Some("orders.eu.paid"));
        let code = heartbeat(&mut follower, member);
        let refers_to_node_1 = found.controller_id == 1 && code == Error::NotCoordinator.code();
        if found.brokers.len() == 3 && refers_to_node_1 {
            Ok(())
        } else {
            Err(format!("{code}, {found:?}"))
        }
    });
    cluster.kill(1);
    at_coordinator(&cluster, "the adoption", |kafka| {
        expect_code(heartbeat(kafka, member), Error::RebalanceInProgress.code())
    });
    at_coordinator(&cluster, "the commit", |kafka| {
        expect_code(kafka.commit(member, "orders.eu.paid", 1), 0)
    });
    assert_eq!(produce_first_batch(&mut follower, &cluster.nodes[&2]), 0);
    let (same_id, next_generation) = at_coordinator(&cluster, "the next join", |kafka| {
        // After another election, the coordinator learns the generation from this heartbeat.
        match heartbeat(kafka, member) {
            code if code == Error::NotCoordinator.code() => Err(code),
            _ => join(kafka, &id),
        }
    });
    assert!(same_id == id && next_generation > generation);
    let offset = at_coordinator(&cluster, "the offset", |kafka| kafka.committed("orders.eu.paid"));
    assert_eq!(offset, (1, "note".to_owned()));
}
