//! Tests of the table of clients, and of their rates.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{ConnectionMeter, DEPARTED_MAX, Frontend, NAME_BYTES_MAX, RequestKind, Traffic};
use crate::events::queue::EventSink;

fn new_traffic() -> Arc<Traffic> {
    Arc::new(Traffic::new(Arc::new(EventSink::new(None))))
}

fn connect(traffic: &Arc<Traffic>, client_id: &str) -> ConnectionMeter {
    let address = Ipv4Addr::LOCALHOST.into();
    let mut meter = ConnectionMeter::new(Arc::clone(traffic), Frontend::Kafka, address);
    meter.set_client(Frontend::Kafka, Some("shop"), client_id);
    meter
}

fn append(meter: &ConnectionMeter, bytes: usize, arrived: Instant) {
    let started = meter.account().start(RequestKind::Append, 1, bytes, arrived);
    meter.account().finish(started, 0, 10);
}

#[test]
fn short_connections_add_up() {
    let traffic = new_traffic();
    let _quiet = connect(&traffic, &"€".repeat(1000));
    for _ in 0..3 {
        append(&connect(&traffic, "cron"), 100, Instant::now());
    }
    let clients = traffic.clients(7, 10).clients;
    let [cron, quiet] = &clients[..] else { panic!("{clients:?}") };
    assert_eq!((cron.node_id, cron.connections, cron.requests), (7, 0, 3));
    assert_eq!((cron.received_bytes, cron.sent_bytes), (300, 30));
    assert_eq!(quiet.client_id, "€".repeat(NAME_BYTES_MAX / 3));
    assert_eq!(traffic.clients(7, 1).omitted, 1);

    let counts = traffic.counts(Frontend::Kafka);
    assert_eq!((counts.connections, counts.requests[0].started), (1, 3));
    assert_eq!(counts.requests[0].latencies.iter().sum::<u64>(), 3);
}

#[test]
fn rates_follow_the_recent_requests() {
    let meter = connect(&new_traffic(), "steady");
    let start = Instant::now();
    let at = |second| start + Duration::from_secs(second);
    let report = |second| meter.account().report(meter.identity.as_ref().unwrap(), at(second));
    for second in 0..95 {
        append(&meter, if second < 50 { 9000 } else { 1000 }, at(second));
    }
    assert!((900.0..1100.0).contains(&report(95).received_bytes_per_second));
    assert_eq!(report(120).received_bytes_per_second, 0.0);
    assert_eq!(report(120).requests, 95);
}

/// TRAFFIC-1. A violation deadlocks.
#[test]
fn a_known_client_needs_no_lock_of_the_table() {
    let traffic = new_traffic();
    let mut meter = connect(&traffic, "known");
    let _table = traffic.table.lock();
    meter.set_client(Frontend::Kafka, Some("shop"), "known");
    append(&meter, 1, Instant::now());
}

/// TRAFFIC-2.
#[test]
fn a_flood_of_clients_leaves_the_connected_and_the_noisy() {
    let traffic = new_traffic();
    let _connected = connect(&traffic, "connected");
    append(&connect(&traffic, "noisy"), 1 << 30, Instant::now());
    for number in 0..10 * DEPARTED_MAX {
        drop(connect(&traffic, &number.to_string()));
        assert!(traffic.table.lock().accounts.len() <= 2 * (DEPARTED_MAX + 1));
    }
    assert_eq!(traffic.clients(1, 1).clients[0].client_id, "noisy");

    let mut table = traffic.table.lock();
    table.sweep(Instant::now() + Duration::from_secs(3600));
    let left: Vec<&str> = table.accounts.keys().map(|known| known.client_id.as_str()).collect();
    assert_eq!(left, ["connected"]);
}
