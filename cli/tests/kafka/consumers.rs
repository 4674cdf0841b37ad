//! Groups of the new consumer protocol.

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, DeleteGroupsRequest,
    DeleteTopicsRequest, DescribeGroupsRequest, ListGroupsRequest, MetadataRequest,
};

use super::client::{Connection, log_in, text, topic};
use super::groups::{PATIENT, at_coordinator, expect_code};
use super::{KAFKA, create_topic, json_of, run, start};
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{Node, eventually, serve_directory};
use crate::common::{Scratch, bare, cairnlog, stdout_of};

/// A member of the group `billing`, which acknowledges each assignment with its next heartbeat.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Member {
    id: String,
    epoch: i32,
    assigned: Vec<TopicPartitions>,
}

fn join_request(id: &str, topics: &[&str]) -> ConsumerGroupHeartbeatRequest {
    ConsumerGroupHeartbeatRequest::default()
        .with_group_id(text("billing").into())
        .with_member_id(text(id))
        .with_rebalance_timeout_ms(300_000)
        .with_subscribed_topic_names(Some(topics.iter().map(|name| topic(name)).collect()))
        .with_topic_partitions(Some(Vec::new()))
}

impl Member {
    pub(super) fn join(kafka: &mut Connection, id: &str, topics: &[&str]) -> Result<Member, i16> {
        Member::join_with(kafka, join_request(id, topics))
    }

    fn join_with(
        kafka: &mut Connection,
        request: ConsumerGroupHeartbeatRequest,
    ) -> Result<Member, i16> {
        let response = kafka.call(1, request);
        expect_code(response.error_code, 0)?;
        assert!(response.assignment.is_some());
        let id = response.member_id.unwrap().to_string();
        Ok(Member { id, epoch: response.member_epoch, assigned: Vec::new() })
    }

    /// The member after a heartbeat.
    fn beat(&self, kafka: &mut Connection) -> Result<Member, i16> {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(text("billing").into())
            .with_member_id(text(&self.id))
            .with_member_epoch(self.epoch)
            .with_topic_partitions(Some(self.assigned.clone()));
        let response = kafka.call(1, request);
        expect_code(response.error_code, 0)?;
        let assigned = response.assignment.unwrap().topic_partitions.into_iter().map(|one| {
            TopicPartitions::default().with_topic_id(one.topic_id).with_partitions(one.partitions)
        });
        Ok(Member {
            id: self.id.clone(),
            epoch: response.member_epoch,
            assigned: assigned.collect(),
        })
    }

    fn count(&self) -> usize {
        self.assigned.iter().map(|one| one.partitions.len()).sum()
    }

    /// Sends heartbeats until it has acknowledged this many partitions.
    pub(super) fn wait_for(&mut self, kafka: &mut Connection, count: usize) {
        eventually("the assignment", || {
            let before = self.clone();
            *self = self.beat(kafka).unwrap();
            if *self == before && self.count() == count { Ok(()) } else { Err(format!("{self:?}")) }
        });
    }
}

#[test]
fn members_share_a_topic_and_operators_see_them() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 2, &[]), 0);
    let mut first = Member::join(&mut kafka, "first", &["a"]).unwrap();
    first.wait_for(&mut kafka, 2);
    let old_epoch = first.epoch;
    let mut second = Member::join(&mut kafka, "second", &["a"]).unwrap();
    first.wait_for(&mut kafka, 1);
    second.wait_for(&mut kafka, 1);
    assert_eq!(kafka.commit(("first", old_epoch), "a", 0), 0);
    assert_eq!(kafka.commit(("second", second.epoch - 1), "a", 0), Error::StaleMemberEpoch.code());
    assert_eq!(kafka.commit(("", -1), "a", 0), Error::UnknownMemberId.code());

    let names = vec![text("billing").into(), text("other").into()];
    let groups =
        kafka.call(1, ConsumerGroupDescribeRequest::default().with_group_ids(names)).groups;
    assert_eq!((&*groups[0].group_state, &*groups[0].assignor_name), ("Stable", "uniform"));
    assert_eq!(groups[0].members[1].assignment.topic_partitions[0].partitions, [1]);
    assert_eq!(groups[1].error_code, Error::GroupIdNotFound.code());
    for (filter, count) in [("Consumer", 1), ("classic", 0)] {
        let list = ListGroupsRequest::default().with_types_filter(vec![text(filter)]);
        assert_eq!(kafka.call(5, list).groups.len(), count);
    }
    let delete = DeleteGroupsRequest::default().with_groups_names(vec![text("billing").into()]);
    assert_eq!(kafka.call(2, delete).results[0].error_code, Error::NonEmptyGroup.code());
    let report = json_of(node.client("group describe billing")).to_string();
    assert!(report.contains("Stable") && report.contains(r#""member":"second""#), "{report}");

    let leave = join_request("second", &[]).with_member_epoch(-1);
    assert_eq!(kafka.call(1, leave).member_epoch, -1);
    first.wait_for(&mut kafka, 2);
    let delete = DeleteTopicsRequest::default().with_topic_names(vec![topic("a")]);
    assert_eq!(kafka.call(5, delete).responses[0].error_code, 0);
    first.wait_for(&mut kafka, 0);
}

#[test]
fn flawed_heartbeats_get_kafkas_errors() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let join = || join_request("m", &["a"]);
    let names: Vec<String> = (0..10_001).map(|number| number.to_string()).collect();
    for (request, error) in [
        (join_request("", &["a"]), Error::InvalidRequest),
        (join().with_subscribed_topic_names(None), Error::InvalidRequest),
        (
            join_request("m", &Vec::from_iter(names.iter().map(String::as_str))),
            Error::InvalidRequest,
        ),
        (join().with_server_assignor(Some(text("sticky"))), Error::UnsupportedAssignor),
        (join().with_subscribed_topic_regex(Some(text("a)(b"))), Error::InvalidRegularExpression),
        (join().with_group_id(text("a\tb").into()), Error::InvalidGroupId),
        (join().with_member_epoch(7), Error::UnknownMemberId),
    ] {
        assert_eq!(kafka.call(1, request).error_code, error.code(), "{error}");
    }
    assert!(!kafka.call(0, join_request("", &["a"])).member_id.unwrap().is_empty());
}

#[test]
fn a_member_gets_only_topics_that_it_may_read() {
    let scratch = Scratch::new();
    let file = scratch.path().join("tokens.toml");
    let arguments = ["mill", "--manage", "", "--read", "north", "--group", "billing", "--file"];
    let secret = String::from_utf8(stdout_of(bare("token").args(arguments).arg(&file))).unwrap();
    let arguments = ["visitor", "--group", "billing", "--file"];
    let visitor = String::from_utf8(stdout_of(bare("token").args(arguments).arg(&file))).unwrap();
    let node = start(&scratch, &["--token-file", file.to_str().unwrap()]);
    let mut kafka = log_in(&node, &secret).unwrap();
    assert_eq!([("north", 1), ("south", 2)].map(|(name, n)| kafka.create(name, n, &[])), [0, 0]);

    let refused = Member::join(&mut kafka, "m", &["south"]);
    assert_eq!(refused, Err(Error::TopicAuthorizationFailed.code()));
    let by_pattern = join_request("m", &[]).with_subscribed_topic_regex(Some(text(".*th")));
    Member::join_with(&mut kafka, by_pattern).unwrap().wait_for(&mut kafka, 1);

    for (secret, sees_topic) in [(secret, true), (visitor, false)] {
        let mut kafka = log_in(&node, &secret).unwrap();
        let names = vec![text("billing").into()];
        let old = kafka.call(5, DescribeGroupsRequest::default().with_groups(names.clone()));
        let new = kafka.call(1, ConsumerGroupDescribeRequest::default().with_group_ids(names));
        assert_eq!([old.groups[0].members.len(), new.groups[0].members.len()], [1, 1]);
        for response in [format!("{old:?}"), format!("{new:?}")] {
            assert_eq!(response.contains("north"), sees_topic, "{response}");
        }
    }
}

/// An assignment has only ids, so librdkafka asks for their names.
#[test]
fn a_plain_stream_is_found_by_its_id() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    run(&node, "stream create", &["plain"]);
    let mut kafka = Connection::to(&node);
    let mut member = Member::join(&mut kafka, "m", &["plain"]).unwrap();
    member.wait_for(&mut kafka, 1);
    node.kill();

    let node = start(&scratch, &[]);
    let by_id = MetadataRequestTopic::default().with_topic_id(member.assigned[0].topic_id);
    let request = MetadataRequest::default().with_topics(Some(vec![by_id.with_name(None)]));
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.call(12, request.clone()).topics[0].name, Some(topic("plain")));
    run(&node, "stream delete", &["plain"]);
    run(&node, "stream create", &["plain"]);
    assert_eq!(kafka.call(12, request).topics[0].error_code, Error::UnknownTopicId.code());
}

/// KEEPING-2.
#[test]
#[ignore = "slow"]
fn a_move_survives_a_handover_and_a_failover() {
    let mut cluster = Cluster::automatic(Loopback, &[KAFKA, PATIENT].concat());
    cluster.nodes.values().for_each(Node::wait_until_ready);
    ["a", "b"].into_iter().for_each(|name| create_topic(&cluster.nodes[&1], name));
    let beat_until = |cluster: &Cluster<Loopback>, mut member: Member, count: usize| {
        eventually("the assignment", || {
            member = at_coordinator(cluster, "a heartbeat", |kafka| member.beat(kafka));
            if member.count() == count { Ok(member.clone()) } else { Err(format!("{member:?}")) }
        })
    };
    let first = at_coordinator(&cluster, "a join", |kafka| Member::join(kafka, "1", &["a", "b"]));
    let first = beat_until(&cluster, first, 2);
    let second = at_coordinator(&cluster, "a join", |kafka| Member::join(kafka, "2", &["a", "b"]));
    let revoking = beat_until(&cluster, first, 1);

    let next = cluster.leader() % 3 + 1;
    cluster.lead(1, next);
    assert_eq!(at_coordinator(&cluster, "a heartbeat", |kafka| second.beat(kafka)), second);
    let first = beat_until(&cluster, revoking, 1);
    let second = beat_until(&cluster, second, 1);
    cluster.kill(next);
    for member in [first, second] {
        assert_eq!(at_coordinator(&cluster, "a heartbeat", |kafka| member.beat(kafka)), member);
    }
}

/// KEEPING-1. The offsets have gone back, so the members must read them again.
#[test]
#[ignore = "slow"]
fn members_join_again_after_a_restore() {
    let scratch = Scratch::new();
    let backup = scratch.path().join("backup");
    let node = start(&scratch, &["--backup-to", backup.to_str().unwrap()]);
    create_topic(&node, "a");
    let mut kafka = Connection::to(&node);
    let mut member = Member::join(&mut kafka, "m", &["a"]).unwrap();
    member.wait_for(&mut kafka, 1);
    assert_eq!(kafka.commit(("m", member.epoch), "a", 0), 0);
    node.stop();

    let restored = scratch.path().join("restored");
    stdout_of(cairnlog("restore", &restored).arg("--from").arg(&backup));
    let node = serve_directory(&restored, &KAFKA);
    let mut kafka = Connection::to(&node);
    assert_eq!(member.beat(&mut kafka), Err(Error::UnknownMemberId.code()));
    Member::join(&mut kafka, "m", &["a"]).unwrap().wait_for(&mut kafka, 1);
    assert_eq!(kafka.commit(("m", member.epoch), "a", 0), Error::StaleMemberEpoch.code());
    assert_eq!(kafka.committed("a"), Ok((0, "note".to_owned())));
}
