//! A reader may reconnect to any node, so every node must accept the event IDs and the offsets of
//! the others.

use crate::common::feed;
use crate::common::http::exchange;
use crate::common::releases::released;
use crate::common::replicas::{Cluster, Loopback};
use crate::common::serving::{eventually, text};

/// Reads the events after `last_id` from a node, and returns the last new ID, if there is one.
fn read_events(cluster: &Cluster<Loopback>, number: usize, last_id: &str) -> Option<String> {
    let headers = format!("Accept: text/event-stream\r\nLast-Event-ID: {last_id}\r\n");
    let request = "GET /v1/streams/a/records?seq_num=0&count=99";
    let response = eventually("a node that serves the read", || {
        let response = exchange(&cluster.nodes[&number].http, request, &headers, "").unwrap();
        if response.status == 503 { Err(response.body) } else { Ok(response) }
    });
    assert_eq!(response.status, 200, "{response:?}");
    response.body.lines().rev().find_map(|line| line.strip_prefix("id: ")).map(str::to_owned)
}

/// Node 3 runs the last release, and leads.
fn mixed_cluster() -> Cluster<Loopback> {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, released());
    cluster.start_all();
    cluster.leader();
    cluster.lead(1, 3);
    cluster
}

#[test]
#[ignore = "needs the last release"]
fn the_event_ids_of_both_versions_name_their_history() {
    let cluster = mixed_cluster();
    text(feed(&mut cluster.client("append --stream a --create", &[1, 2, 3]), b"one\n"));
    cluster.wait_until_equal(cluster.leader());
    for (giver, taker) in [(1, 3), (3, 1)] {
        let id = read_events(&cluster, giver, "").unwrap();
        assert_eq!(id.split(',').count(), 6, "node {giver}: {id}");
        read_events(&cluster, taker, &id);
    }
}

/// Appends at `buffered`, so that the response precedes the commit. Returns the offset.
fn append_buffered(cluster: &Cluster<Loopback>, number: usize) -> String {
    let headers = "Content-Type: text/plain\r\nCairnlog-Ack: buffered\r\n";
    let http = &cluster.nodes[&number].http;
    let response = exchange(http, "POST /v1/stream/a", headers, "record").unwrap();
    let offset = response.head.lines().find_map(|line| line.strip_prefix("stream-next-offset: "));
    offset.unwrap_or_else(|| panic!("{response:?}")).to_owned()
}

#[test]
#[ignore = "needs the last release"]
fn the_offsets_of_both_versions_name_their_uncommitted_append() {
    let cluster = mixed_cluster();
    let http = &cluster.nodes[&3].http;
    let created = exchange(http, "PUT /v1/stream/a", "Content-Type: text/plain\r\n", "").unwrap();
    assert_eq!(created.status, 201, "{created:?}");
    for (giver, taker) in [(3, 1), (1, 3)] {
        cluster.lead(1, giver);
        let offset = eventually("an offset that names its append", || {
            let offset = append_buffered(&cluster, giver);
            if offset.contains('-') { Ok(offset) } else { Err(offset) }
        });
        cluster.wait_until_equal(giver);
        let request = format!("GET /v1/stream/a?offset={offset}");
        let read = exchange(&cluster.nodes[&taker].http, &request, "", "").unwrap();
        assert_eq!(read.status, 200, "{request}: {read:?}");
    }
}
