//! The list of logs on several replicas.

use std::sync::Arc;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::server::{ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{LogEntry, LogList, StreamAppend, StreamSettings};

use super::Random;
use crate::common::replicas::{LOG, Node};

fn submit(streams: &ReplicaStreams, epoch: u64, append: StreamAppend<'_>) {
    let mut appends = [append];
    streams.prepare(&mut appends).expect("nothing fails");
    let submitted = streams.submit(Epoch::new(epoch), &appends, None).expect("it leads");
    let StreamSubmission::New(ticket, _) = submitted else { panic!("{submitted:?}") };
    ticket.wait().expect("nothing fails");
}

#[test]
fn followers_get_the_level_with_the_first_batch() {
    let leader = Node::new(1, LOG);
    let follower = Node::new(2, LOG);
    leader.lead(1);
    follower.promise_to(&leader);
    let [streams, followed] =
        [&leader, &follower].map(|node| ReplicaStreams::open(&node.replica).expect("a log"));
    let level = |node: &Node| node.disk.read_file("superblock")[4..8].to_vec();
    let mut random = Random(1);
    ReplicaStreams::switch_on(&leader.replica).expect("there is space");
    streams.lead(Epoch::new(1)).expect("readable");
    submit(&streams, 1, StreamAppend::to("a").creating(StreamSettings::default()));
    follower.catch_up(&leader, &mut random);
    assert_eq!((level(&leader), level(&follower)), (vec![4, 0, 9, 0], vec![4, 0, 9, 0]));

    let folder = Some("debug/".to_owned());
    let number = 2;
    let log_id = 7;
    let first = 2;
    let count = 1;
    let entry =
        LogEntry { number, log_id, folder, first, count, retain_seconds: None, retain_bytes: None };
    let list = LogList { version: 1, logs: vec![entry] };
    submit(&streams, 1, StreamAppend::set_logs(1, &list));
    assert_eq!(streams.logs(), Arc::default(), "it is not committed");
    follower.catch_up(&leader, &mut random);
    for (node, streams) in [(&leader, &streams), (&follower, &followed)] {
        node.replica.set_commit_lsn(leader.log().durable_lsn());
        streams.follow().expect("readable");
        assert_eq!(*streams.logs(), list);
        assert!(streams.has_newest_logs());
    }
}

/// Another log with this name may exist.
#[test]
fn a_log_beside_others_begins_with_a_list() {
    let leader = Node::new(1, LOG);
    leader.lead(1);
    let streams = ReplicaStreams::open(&leader.replica).expect("a log");
    ReplicaStreams::switch_on(&leader.replica).expect("there is space");
    streams.expect_logs();
    streams.lead(Epoch::new(1)).expect("readable");
    assert!(!streams.has_newest_logs());
    let create = [StreamAppend::to("a").creating(StreamSettings::default())];
    streams.submit(Epoch::new(1), &create, None).expect_err("it has no list");
    let list = LogList { version: 1, logs: Vec::new() };
    submit(&streams, 1, StreamAppend::set_logs(1, &list));
    let [create] = create;
    submit(&streams, 1, create);
    assert!(streams.has_newest_logs());
}
