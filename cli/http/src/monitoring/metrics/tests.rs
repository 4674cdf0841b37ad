//! Tests of the metrics, and a status for the other tests of monitoring.

use std::collections::BTreeSet;

use cairnlog_client::{
    FollowerStatus, SlowConsumer, StreamsStatus, TieringStatus, TransactionStatus,
};
use cairnlog_replication::{Role, Status};

use super::to_text;

pub(crate) fn leader() -> Status {
    let follower = |node_id, connected| FollowerStatus {
        node_id,
        durable_lsn: 90,
        behind_bytes: 4096,
        behind_ms: 1500,
        in_service: true,
        connected,
        retained: connected,
        ..FollowerStatus::default()
    };
    Status {
        node_id: 1,
        role: Role::Leader,
        leader: Some(1),
        epoch: 7,
        members: vec![1, 2, 3],
        failover_ms: Some(250),
        first_lsn: 1,
        commit_lsn: 91,
        durable_lsn: 101,
        end_lsn: 102,
        at_risk_records: Some(11),
        at_risk_bytes: Some(4096),
        at_risk_ms: Some(1500),
        is_live: true,
        is_ready: true,
        log_bytes: 1 << 20,
        followers: vec![follower(2, true), follower(3, false)],
        counters: vec![("appends_total", "Appends that were acknowledged.", 12.0)],
        events: vec![("leads", 3), ("leader_lost", 0)],
        ..Status::default()
    }
}

#[test]
fn a_leader_has_numbers() {
    let text = to_text(&leader().into());
    for line in [
        "cairnlog_node_id 1",
        "cairnlog_role{role=\"leader\"} 1",
        "cairnlog_role{role=\"follower\"} 0",
        "cairnlog_ready 1",
        "cairnlog_degraded 0",
        "cairnlog_refuses 0",
        "cairnlog_commit_lsn 91",
        "cairnlog_log_bytes 1048576",
        "cairnlog_at_risk_records 11",
        "cairnlog_at_risk_bytes 4096",
        "cairnlog_at_risk_seconds 1.5",
        "cairnlog_failover_seconds 0.25",
        "cairnlog_follower_behind_seconds{node=\"2\"} 1.5",
        "cairnlog_follower_connected{node=\"3\"} 0",
        "# TYPE cairnlog_appends_total counter",
        "cairnlog_appends_total 12",
        "# TYPE cairnlog_events_total counter",
        "cairnlog_events_total{event=\"leads\"} 3",
        "cairnlog_events_total{event=\"leader_lost\"} 0",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
    }
}

#[test]
fn only_a_tiered_log_has_metrics_of_tiering() {
    assert!(!to_text(&leader().into()).contains("cairnlog_tiering_"));
    let tiering = TieringStatus { local_lsn: 40, full_in_ms: Some(1500), ..Default::default() };
    let text = to_text(&Status { tiering: Some(tiering), ..leader() }.into());
    for line in [
        "cairnlog_tiering_local_lsn 40",
        "cairnlog_tiering_full_in_seconds 1.5",
        "# TYPE cairnlog_tiering_downloads_total counter",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
    }
}

#[test]
fn consumers_with_colons_have_series_of_their_own() {
    let slow = |stream: &str, consumer: &str| SlowConsumer {
        stream: Some(stream.to_owned()),
        consumer: consumer.to_owned(),
        lag: 5,
    };
    let slowest_consumers = vec![slow("urn:x", "mail"), slow("urn", "x:mail")];
    let streams = StreamsStatus { slowest_consumers, ..StreamsStatus::default() };
    let mut status = leader();
    status.streams = Some(streams);
    let text = to_text(&status.into());
    for labels in [r#"stream="urn:x",name="mail""#, r#"stream="urn",name="x:mail""#] {
        let line = format!("slow_consumer_lag_records{{consumer=\"urn:x:mail\",{labels}}} 5\n");
        assert!(text.contains(&line), "{line} in\n{text}");
    }
}

#[test]
fn only_an_old_transaction_has_a_series_of_its_own() {
    for (age_ms, sample) in
        [(59_000, r#"{id="",waiting=""} 59"#), (60_000, r#"{id="pay",waiting="a,b"} 60"#)]
    {
        let mut status = leader();
        let streams = status.streams.get_or_insert_default();
        streams.oldest_transaction = Some(TransactionStatus {
            id: Some("pay".to_owned()),
            age_ms,
            waiting: Some(vec!["a".to_owned(), "b".to_owned()]),
        });
        let text = to_text(&status.into());
        assert!(text.contains(&format!("oldest_transaction_age_seconds{sample}\n")), "{text}");
    }
}

/// Each line is a comment, or a sample of the family in the comments before it.
#[test]
fn the_page_has_the_form() {
    let text = to_text(&leader().into());
    let samples: Vec<_> = text.lines().filter_map(|line| line.rsplit_once(' ')).collect();
    let names: BTreeSet<_> = samples.iter().map(|(name, _)| name).collect();
    assert_eq!(names.len(), samples.len(), "a sample is there twice: {text}");
    let mut family = String::new();
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# ") {
            let mut words = rest.splitn(3, ' ');
            let word = words.next().unwrap();
            let name = words.next().unwrap();
            assert!(word == "HELP" || (word == "TYPE" && name == family), "{line}");
            name.clone_into(&mut family);
            continue;
        }
        let (name, value) = line.rsplit_once(' ').unwrap();
        assert_eq!(name.split('{').next(), Some(&family[..]), "{line}");
        assert!(value.parse::<f64>().is_ok(), "{line}");
    }
    let mut alone = leader();
    alone.followers.clear();
    assert!(!to_text(&alone.into()).contains("follower_"));
}
