//! How clients find topics and coordinators, and learn what the server does not have.

use std::time::{Duration, Instant};

use kafka_protocol::error::ResponseError as Error;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::delete_topics_request::DeleteTopicState;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    CreateAclsRequest, CreateTopicsRequest, DeleteAclsRequest, DeleteTopicsRequest,
    DescribeAclsRequest, FindCoordinatorRequest, MetadataRequest,
};
use rustix::process::Signal;

use super::client::{Connection, fetch_request, record, records_in, text, topic};
use super::{run, start};
use crate::common::Scratch;

fn use_of(name: &str) -> MetadataRequest {
    let wanted = MetadataRequestTopic::default().with_name(Some(topic(name)));
    MetadataRequest::default().with_topics(Some(vec![wanted])).with_allow_auto_topic_creation(true)
}

/// TOPICID-1.
#[test]
fn topics_have_stable_ids() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let new = CreatableTopic::default().with_name(topic("a"));
    let new = new.with_num_partitions(2).with_replication_factor(1);
    let id =
        kafka.call(7, CreateTopicsRequest::default().with_topics(vec![new])).topics[0].topic_id;
    let other_id = kafka.call(12, use_of("b")).topics[0].topic_id;
    assert!(!id.is_nil() && !other_id.is_nil() && id != other_id);
    assert_eq!(kafka.produce("a", 0, &record("x")), (0, 0));
    drop(kafka);
    node.stop();

    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let listed: Vec<_> = kafka.metadata(None).topics.iter().map(|one| one.topic_id).collect();
    assert_eq!(listed, [id, other_id]);
    let wanted = MetadataRequestTopic::default().with_name(None).with_topic_id(id);
    let describe = MetadataRequest::default().with_topics(Some(vec![wanted]));
    assert_eq!(kafka.call(12, describe.clone()).topics[0].name, Some(topic("a")));
    let fetched = kafka.call(12, fetch_request(&id.to_string(), &[0], 1)).responses.remove(0);
    assert_eq!(fetched.topic, topic(&id.to_string()));
    assert_eq!(records_in(&fetched.partitions[0]).len(), 1);

    let wanted = DeleteTopicState::default().with_name(None).with_topic_id(id);
    let delete = DeleteTopicsRequest::default().with_topics(vec![wanted]);
    assert_eq!(kafka.call(6, delete.clone()).responses[0].error_code, 0);
    assert_eq!(kafka.create("a", 2, &[]), 0);
    assert_eq!(kafka.call(6, delete).responses[0].error_code, Error::UnknownTopicId.code());
    let unknown = kafka.call(12, describe).topics.remove(0);
    assert_eq!((unknown.error_code, unknown.topic_id), (Error::UnknownTopicId.code(), id));
}

#[test]
fn a_fetch_by_id_finds_topics_and_plain_streams_but_no_successor() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);
    run(&node, "stream create plain", &[]);
    let requests = ["a", "plain"].map(|name| {
        assert_eq!(kafka.produce(name, 0, &record("x")), (0, 0));
        let mut request = fetch_request("", &[0], 1 << 20);
        request.topics[0].topic_id = kafka.metadata(Some(name)).topics[0].topic_id;
        request
    });
    node.kill();

    // This process has not handed out the ids, like another node of a cluster.
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    for request in &requests {
        let fetched = kafka.call(13, request.clone()).responses.remove(0);
        assert_eq!(fetched.topic_id, request.topics[0].topic_id);
        assert_eq!(records_in(&fetched.partitions[0]).len(), 1);
    }
    kafka
        .call(5, DeleteTopicsRequest::default().with_topic_names(vec![topic("a"), topic("plain")]));
    assert_eq!(kafka.create("a", 1, &[]), 0);
    for request in requests {
        let code = kafka.call(13, request).responses[0].partitions[0].error_code;
        assert_eq!(code, Error::UnknownTopicId.code());
    }
}

#[test]
fn a_topic_that_is_being_deleted_lacks_no_partition() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let mut admin = Connection::to(&node);
    let deleting = std::thread::spawn(move || {
        for _ in 0..30 {
            assert_eq!(admin.create("a", 4, &[]), 0);
            admin.call(5, DeleteTopicsRequest::default().with_topic_names(vec![topic("a")]));
        }
    });
    while !deleting.is_finished() {
        let described = kafka.metadata(Some("a")).topics.remove(0);
        assert!(described.partitions.iter().all(|one| one.error_code == 0), "{described:?}");
    }
    deleting.join().unwrap();
}

#[test]
fn creation_by_use_can_be_turned_off() {
    let scratch = Scratch::new();
    let node = start(&scratch, &["--kafka-no-auto-create"]);
    let mut kafka = Connection::to(&node);
    let unknown = Error::UnknownTopicOrPartition.code();
    assert_eq!(kafka.call(12, use_of("a")).topics[0].error_code, unknown);
    assert_eq!(kafka.produce("a", 0, &record("x")).0, unknown);
    assert_eq!(Connection::to(&node).create("a", 1, &[]), 0);
}

#[test]
fn each_group_of_a_request_gets_its_coordinator() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let request =
        FindCoordinatorRequest::default().with_coordinator_keys(vec![text("a"), text("b")]);
    let coordinators = Connection::to(&node).call(4, request).coordinators;
    let found: Vec<_> = coordinators.iter().map(|one| (one.key.as_str(), one.node_id.0)).collect();
    assert_eq!(found, [("a", 1), ("b", 1)]);
}

#[test]
fn acls_are_refused() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    let disabled = Error::SecurityDisabled.code();
    assert_eq!(kafka.call(3, DescribeAclsRequest::default()).error_code, disabled);
    let create = CreateAclsRequest::default().with_creations(vec![AclCreation::default()]);
    assert_eq!(kafka.call(3, create).results[0].error_code, disabled);
    let delete = DeleteAclsRequest::default().with_filters(vec![DeleteAclsFilter::default()]);
    assert_eq!(kafka.call(3, delete).filter_results[0].error_code, disabled);
}

/// A server whose log is closed knows no leader, but must not wait for an election.
#[test]
#[ignore = "alone: bounds the time of a request"]
fn a_stopped_server_keeps_no_client_waiting() {
    let scratch = Scratch::new();
    let node = start(&scratch, &[]);
    let mut kafka = Connection::to(&node);
    assert_eq!(kafka.create("a", 1, &[]), 0);

    node.signal(Signal::TERM);
    let mut sent_at = Instant::now();
    while kafka.try_call(11, use_of("a")).is_some() {
        sent_at = Instant::now();
    }
    let waited = sent_at.elapsed();
    assert!(waited < Duration::from_secs(1), "the last request has waited {waited:?}");
    drop(kafka);
    assert_eq!(node.wait(), Some(0));
}
