//! Classifies every setting of `serve`, and checks that the nodes compare those that must agree.

use std::collections::{BTreeMap, BTreeSet};

use clap::{CommandFactory, Parser};

use super::settings_of;
use crate::args::{Args, Command};
use crate::commands::serve::configuration::build;

/// The settings that must be the same on all nodes: the key, and the flags of two nodes that differ
/// in it.
const MUST_AGREE: &[(&str, &str, &str)] = &[
    ("backup_interval_seconds", "--backup-to /b", "--backup-to /b --backup-interval-seconds 9"),
    ("backup_keep_for", "--backup-to /b", "--backup-to /b --backup-keep-for 9d"),
    ("backup_to", "", "--backup-to /b"),
    (
        "backup_verify_interval_seconds",
        "--backup-to /b",
        "--backup-to /b --backup-verify-interval-seconds 0",
    ),
    ("abort_hole_bytes_max", "", "--abort-hole-bytes-max 9MB"),
    ("client_ca", "", "--client-ca ca.pem"),
    ("coordination", "", "--coordination quorum"),
    ("degrade_after_ms", "", "--degrade-after-ms 9"),
    ("etcd_key", "--etcd http://127.0.0.1:1", "--etcd http://127.0.0.1:1 --etcd-key /other"),
    ("heartbeat_ms", "", "--heartbeat-ms 9"),
    ("kafka", "", "--kafka 127.0.0.1:1"),
    ("kafka_compact", "", "--kafka-compact off"),
    ("kafka_keep_for", "", "--kafka-keep-for 9d"),
    ("kafka_no_auto_create", "", "--kafka-no-auto-create"),
    ("kafka_partitions", "", "--kafka-partitions 9"),
    ("kafka_producers_max", "", "--kafka-producers-max 9"),
    ("kafka_session_timeout", "", "--kafka-session-timeout 9s"),
    ("kafka_timestamp_after_max", "", "--kafka-timestamp-after-max 9h"),
    ("kafka_transaction_timeout_max", "", "--kafka-transaction-timeout-max 9m"),
    ("level_max", "", "--level-max 9"),
    ("retain_bytes", "", "--retain-bytes 9GB"),
    ("retain_disk_bytes", "", "--retain-disk-bytes 9GB"),
    ("retain_seconds", "", "--retain-seconds 9d"),
    ("round_trip_ms", "", "--round-trip-ms 9"),
    ("segment_bytes", "", "--segment-bytes 1MiB"),
    ("token_file", "", "--token-file tokens.toml"),
    ("undo_seconds", "", "--undo-seconds 9"),
    ("witness", "", "--witness 3"),
];

/// The settings that describe one node, its machine or its network.
const MAY_DIFFER: &str = "adopt backend bandwidth_bytes_per_second catch_up_bytes_per_second
    client_memory_bytes compact compact_new config confirm_retention congestion_control dir etcd
    etcd_password_file etcd_tls_dir etcd_user from_snapshot gso http leader_priority listen
    log_format log_level node_id pack parity peer public_tls_dir retain_for_followers_bytes
    reuse_files scrub_bytes_per_second scrub_interval_seconds tls_dir trust_network window_bytes
    zone";

/// What a node with these flags reports to the others.
fn reported(flags: &str) -> BTreeMap<&'static str, String> {
    let arguments = ["cairnlog", "serve", "--dir", "x"].into_iter().chain(flags.split_whitespace());
    let Command::Serve(args) = Args::try_parse_from(arguments).unwrap().command else {
        panic!("it is `serve`")
    };
    let settings = build(&args).unwrap().shared_settings().into_iter().chain(settings_of(&args));
    settings.map(|(name, value)| (name.trim_end_matches("@2"), value)).collect()
}

#[test]
fn every_setting_is_classified() {
    let root = Args::command();
    let flags = root.find_subcommand("serve").unwrap().get_arguments();
    let mut unclassified: BTreeSet<String> =
        flags.filter_map(|flag| Some(flag.get_long()?.replace('-', "_"))).collect();
    for key in MUST_AGREE.iter().map(|(key, _, _)| *key).chain(MAY_DIFFER.split_whitespace()) {
        assert!(unclassified.remove(key), "`{key}` is no setting, or is classified twice");
    }
    assert!(unclassified.is_empty(), "add {unclassified:?} to MUST_AGREE or to MAY_DIFFER");
}

#[test]
#[cfg(all(feature = "etcd", feature = "kafka"))]
fn exactly_the_settings_that_must_agree_are_compared() {
    for (key, first, second) in MUST_AGREE {
        let (first, second) = (reported(first), reported(second));
        assert!(first.contains_key(key) && second.contains_key(key), "`{key}` is not reported");
        assert_ne!(first[key], second[key], "{key}");
        assert!(MAY_DIFFER.split_whitespace().all(|key| !second.contains_key(key)), "{second:?}");
    }
    assert_eq!(reported("--kafka a:1 --token-file a"), reported("--kafka b:2 --token-file b"));
    assert_ne!(reported("--kafka a:1"), reported("--kafka a:1,a:2"));
}

#[test]
fn equal_values_are_reported_alike() {
    assert_eq!(reported("--retain-bytes 1MiB"), reported("--retain-bytes 1048576"));
    assert_eq!(reported("--kafka-keep-for 2h"), reported("--kafka-keep-for 7200"));
    let defaults = "--backup-to file:///b/ --backup-interval-seconds 2000ms --heartbeat-ms 40 \
        --backup-verify-interval-seconds 30d --coordination manual --kafka-partitions 1 \
        --round-trip-ms 20 --segment-bytes 64MiB --etcd-key /unused";
    assert_eq!(reported(defaults), reported("--backup-to /b"));
    assert_eq!(reported("--undo-seconds 24h"), reported(""));
}

/// A backup shortens only the default undo window.
#[test]
fn a_configured_day_is_not_the_default_undo_window() {
    assert_ne!(reported("--backup-to /b --undo-seconds 24h"), reported("--backup-to /b"));
}

#[test]
fn the_manual_lists_the_settings_that_must_agree() {
    // The published crate may lack the page, and its other tests must still compile.
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/settings.md");
    let page = std::fs::read_to_string(path).unwrap();
    let rows: String = page.lines().filter(|line| line.starts_with("| `")).collect();
    for (key, _, _) in MUST_AGREE {
        assert!(rows.contains(&format!("`{key}`")), "{key}");
    }
}
