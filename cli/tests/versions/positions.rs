//! A reader may reconnect to any node, so every node must accept the event IDs and the offsets of
//! the others.

use crate::common::feed;
use crate::common::http::exchange;
use crate::common::releases::{release_of_format_8, release_of_format_9};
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

#[test]
#[ignore = "deep: needs release 0.1.3"]
fn an_old_node_accepts_the_event_ids_of_its_downtime() {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, release_of_format_8());
    cluster.start_all();
    cluster.leader();
    text(feed(&mut cluster.client("append --stream a --create", &[1, 2, 3]), b"one\n"));
    let of_old_node = read_events(&cluster, 3, "").unwrap();
    // A node reports its version before it confirms records.
    cluster.lead(1, 1);
    cluster.nodes.remove(&2).unwrap().stop();
    text(feed(&mut cluster.client("append --stream a", &[1]), b"two\n"));
    cluster.start(2);

    cluster.nodes.remove(&3).unwrap().stop();
    text(feed(&mut cluster.client("append --stream a", &[1, 2]), b"three\n"));
    let of_downtime = read_events(&cluster, 1, &of_old_node).unwrap();
    cluster.start(3);
    cluster.nodes[&3].wait_until_ready();
    read_events(&cluster, 3, &of_downtime);

    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.clear();
    cluster.start(3);
    eventually("an ID that names its history", || {
        let id = read_events(&cluster, 1, "").unwrap();
        if id.split(',').count() == 6 { Ok(()) } else { Err(id) }
    });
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
#[ignore = "deep: needs release 0.1.4"]
fn an_old_node_accepts_the_offset_of_an_uncommitted_append() {
    let mut cluster = Cluster::prepared(Loopback, &[]);
    cluster.programs.insert(3, release_of_format_9());
    cluster.start_all();
    cluster.leader();
    cluster.lead(1, 1);
    let http = &cluster.nodes[&1].http;
    let created = exchange(http, "PUT /v1/stream/a", "Content-Type: text/plain\r\n", "").unwrap();
    assert_eq!(created.status, 201, "{created:?}");
    cluster.wait_until_equal(1);
    for _ in 0..10 {
        let request = format!("GET /v1/stream/a?offset={}", append_buffered(&cluster, 1));
        cluster.wait_until_equal(1);
        let read = exchange(&cluster.nodes[&3].http, &request, "", "").unwrap();
        assert_eq!(read.status, 200, "{request}: {read:?}");
    }

    cluster.nodes.remove(&3).unwrap().stop();
    cluster.programs.clear();
    cluster.start(3);
    eventually("an offset that names its append", || {
        let offset = append_buffered(&cluster, 1);
        if offset.contains('-') { Ok(()) } else { Err(offset) }
    });
}
