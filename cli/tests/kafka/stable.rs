//! Which groups the next coordinator continues without a rebalance.

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::ListGroupsRequest;

use super::client::Connection;
use super::groups::{PATIENT, at_coordinator, expect_code, heartbeat, join, join_without_sync};
use super::{KAFKA, run, start};
use crate::common::releases::{HELD, released};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{ANY_PORTS, Node, eventually, serve};
use crate::common::{Scratch, cairnlog, of_program};

/// The member is adopted, or is unknown if the adoption has ended.
fn assert_must_join(node: &Node, member: (&str, i32)) {
    let code = heartbeat(&mut Connection::to(node), member);
    let expected = [Error::RebalanceInProgress.code(), Error::UnknownMemberId.code()];
    assert!(expected.contains(&code), "{code}");
}

/// KEEPING-2.
#[test]
fn a_stable_group_survives_restarts() {
    let scratch = Scratch::new();
    let mut node = start(&scratch, &[]);
    let (id, generation) = join(&mut Connection::to(&node), "").unwrap();
    let member = (id.as_str(), generation);
    for _ in 0..2 {
        node.kill();
        node = start(&scratch, &[]);
        assert_eq!(heartbeat(&mut Connection::to(&node), member), 0);
    }

    // The next generation outdates the stored one before it is stable itself.
    let joined = join_without_sync(&mut Connection::to(&node), &id);
    assert_eq!(joined, Ok((id.clone(), generation + 1)));
    node.kill();
    assert_must_join(&start(&scratch, &[]), member);
}

/// KEEPING-1. Like an older version, a leader without `--kafka` leaves the snapshots as they are.
#[test]
fn groups_from_before_another_leader_are_not_restored() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let (id, generation) = join(&mut Connection::to(&node), "").unwrap();
    node.stop();
    let node = serve(&scratch, &[]);
    run(&node, "stream create", &["a"]);
    node.stop();
    for _ in 0..2 {
        let node = start(&scratch, &[]);
        assert_must_join(&node, (&id, generation));
        node.stop();
    }
}

#[test]
fn a_leader_that_stops_at_once_passes_the_groups_on() {
    let scratch = Scratch::new();
    let mut node = start(&scratch, &[]);
    let (id, generation) = join(&mut Connection::to(&node), "").unwrap();
    for _ in 0..3 {
        node.stop();
        node = start(&scratch, &[]);
    }
    assert_eq!(heartbeat(&mut Connection::to(&node), (&id, generation)), 0);
}

#[test]
#[ignore = "needs the last release"]
fn a_stable_group_survives_a_downgrade_and_an_upgrade() {
    let scratch = Scratch::new();
    let node = start(&scratch, &HELD);
    let (id, generation) = join(&mut Connection::to(&node), "").unwrap();
    node.stop();

    let mut command = of_program(&released(), &cairnlog("serve", &scratch.log()));
    let old = Node::start_ready(command.args(ANY_PORTS).args(KAFKA));
    assert_eq!(heartbeat(&mut Connection::to(&old), (&id, generation)), 0);
    old.stop();
    let node = start(&scratch, &[]);
    assert_eq!(heartbeat(&mut Connection::to(&node), (&id, generation)), 0);
}

/// Row K12 of FAULTS.md.
#[test]
#[ignore = "slow"]
fn a_stable_group_survives_a_handover_and_a_failover() {
    let mut cluster = Cluster::automatic(Loopback, &[KAFKA, PATIENT].concat());
    cluster.nodes.values().for_each(Node::wait_until_ready);
    let (id, generation) = at_coordinator(&cluster, "the join", |kafka| join(kafka, ""));
    let goes_on = |kafka: &mut Connection| expect_code(heartbeat(kafka, (&id, generation)), 0);
    let next = cluster.leader() % 3 + 1;
    cluster.lead(1, next);
    at_coordinator(&cluster, "a heartbeat after the handover", goes_on);
    cluster.kill(next);
    at_coordinator(&cluster, "a heartbeat after the failover", goes_on);
    let found = Connection::to(&cluster.nodes[&cluster.leader()]).metadata(Some("no topic"));
    let dead = i32::try_from(next).unwrap();
    assert!(found.brokers.iter().all(|broker| broker.node_id.0 != dead), "{found:?}");

    // The last node cannot know that there are no groups.
    cluster.kill(cluster.leader());
    let mut last = Connection::to(cluster.nodes.values().next().unwrap());
    eventually("an error instead of an empty list", || {
        let code = last.call(4, ListGroupsRequest::default()).error_code;
        expect_code(code, Error::CoordinatorNotAvailable.code()).map_err(|code| code.to_string())
    });
}
