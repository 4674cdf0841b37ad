//! Damages each kind of file of a server's directory in turn, in a log whose oldest segments are
//! gone. Each case starts from the same copy of the stopped servers.
//!
//! - A cluster serves throughout. The damaged node heals itself, unless it has lost its identity
//!   and its promises with its superblock: then it stops, and names the next step.
//! - A single server serves all records, or is not ready and names the file and the next step.
//!
//! `TEST_DAMAGED_FILES=watermark,.parity` runs only the cases with one of these texts.

mod kinds;
mod servers;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::thread;
use std::time::Duration;

use cairnlog_format::segment::file_name;
use serde_json::Value;

use crate::common::replicas::{Cluster, Loopback, newest_batches};
use crate::common::serving::{Node, eventually};
use crate::common::{NO_PACKING, Running, SEGMENT, assert_code, bare, cairnlog, feed};
use kinds::{Case, Content, Damage, cases_in};
use servers::{STREAMS, Servers, succeeds};

/// The node whose files are damaged.
const VICTIM: usize = 1;
/// Between repeated commands. The scrub has the lowest priority, and needs an idle processor.
const PAUSE: Duration = Duration::from_millis(300);

#[test]
#[ignore = "long"]
fn a_cluster_with_a_flipped_bit() {
    for_each_file(3, Damage::FlippedBit, check_cluster);
}

#[test]
#[ignore = "long"]
fn a_cluster_with_a_short_file() {
    for_each_file(3, Damage::CutShort, check_cluster);
}

#[test]
#[ignore = "long"]
fn a_cluster_with_a_missing_file() {
    for_each_file(3, Damage::Missing, check_cluster);
}

#[test]
#[ignore = "slow"]
fn a_single_server_with_a_flipped_bit() {
    for_each_file(1, Damage::FlippedBit, check_single_server);
}

#[test]
#[ignore = "long"]
fn a_single_server_with_a_short_file() {
    for_each_file(1, Damage::CutShort, check_single_server);
}

#[test]
#[ignore = "long"]
fn a_single_server_with_a_missing_file() {
    for_each_file(1, Damage::Missing, check_single_server);
}

/// The newest segment has no parity, and only sealed segments are repaired from other nodes.
#[test]
#[ignore = "slow"]
fn a_running_leader_reports_and_repairs_its_newest_segment() {
    let mut cluster = Cluster::automatic(Loopback, &[]);
    let mut append = cluster.client("append --ack all", &[1, 2, 3]);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    assert_code(&feed(&mut append, b"early\n"), 0);
    cluster.wait_until_equal(cluster.leader());
    // After a restart, the record is read from the disk.
    cluster.nodes.remove(&VICTIM).unwrap().stop();
    cluster.start(VICTIM);
    cluster.lead(1, VICTIM);
    assert_code(&feed(&mut append, b"late\n"), 0);
    let directory = cluster.directory(VICTIM);
    let (segment, _) = newest_batches(&directory);
    let at = fs::read(&segment).unwrap().windows(5).position(|bytes| bytes == b"early").unwrap();
    File::options().write(true).open(segment).unwrap().write_all_at(b"d", at as u64).unwrap();

    let reader = Running::start(&mut cluster.client("read", &[VICTIM]));
    cluster.nodes[&VICTIM].wait_for_log(&["segment_damaged"]);
    drop(reader);
    eventually("a repair", || {
        assert_code(&feed(&mut append, b"late\n"), 0);
        succeeds(&mut cairnlog("verify", &directory))
    });
    assert!(cluster.read(VICTIM).contains("early"));
}

/// No node can repair the segment, and it must not keep all later ones.
#[test]
#[ignore = "slow"]
fn a_damaged_segment_that_the_others_have_dropped_is_dropped() {
    // The test cuts a sealed segment short. A packed one could end before the cut.
    let mut cluster = Cluster::prepared(Loopback, &[SEGMENT, NO_PACKING].concat());
    let short_undo = ["--undo-seconds", "1s"];
    cluster.start_with(VICTIM, &["--undo-seconds", "1d"]);
    cluster.start_with(2, &short_undo);
    cluster.start_with(3, &short_undo);
    cluster.nodes.values().for_each(Node::wait_until_ready);
    for stream in ["scrap", "ledger"] {
        let mut append = cluster.client(&format!("append --create --stream {stream}"), &[2, 3]);
        assert_code(&feed(&mut append, servers::records_of(stream).as_bytes()), 0);
    }
    succeeds(&mut cluster.client("stream delete scrap", &[2, 3])).unwrap();
    let wait_for_drop = |cluster: &Cluster<Loopback>, number: usize| {
        eventually("a log without its oldest segments", || {
            // Followers keep what their leader keeps, and checkpoints need a log that grows.
            cluster.lead(1, 2);
            succeeds(&mut cluster.client("stream set ledger --keep-for 9d", &[2, 3]))?;
            let status = cluster.status(number);
            if status["first_lsn"].as_u64() > Some(200) { Ok(()) } else { Err(status.to_string()) }
        });
    };
    wait_for_drop(&cluster, 2);
    wait_for_drop(&cluster, 3);

    cluster.nodes.remove(&VICTIM).unwrap().stop();
    let directory = cluster.directory(VICTIM);
    let segment = File::options().write(true).open(directory.join(file_name(2))).unwrap();
    segment.set_len(8000).unwrap();
    cluster.start_with(VICTIM, &short_undo);
    wait_for_drop(&cluster, VICTIM);
    wait_until_verified(&directory);
    let ledger = succeeds(&mut cluster.client("read --stream ledger", &[VICTIM])).unwrap();
    assert!(ledger == servers::records_of("ledger"));
}

fn for_each_file(nodes: usize, damage: Damage, check: fn(&Servers, &Case)) {
    let servers = Servers::filled(nodes);
    let mut cases = cases_in(&servers.directory(VICTIM), nodes, damage);
    if let Ok(texts) = std::env::var("TEST_DAMAGED_FILES") {
        cases.retain(|case| texts.split(',').any(|text| format!("{case:?}").contains(text)));
    }
    for case in cases {
        println!("case {case:?}");
        servers.reset();
        case.apply();
        check(&servers, &case);
    }
}

fn check_cluster(servers: &Servers, case: &Case) {
    let [second, third] = [2, 3].map(|number| servers.start(number));
    let mut appended = 0;
    let victim = thread::scope(|scope| {
        let healing = scope.spawn(|| heal(servers, case));
        while appended == 0 || !healing.is_finished() {
            servers.append_and_read_back(&[2, 3], appended);
            appended += 1;
            thread::sleep(PAUSE);
        }
        healing.join().unwrap()
    });

    hand_over(servers, &[VICTIM, 2, 3], VICTIM, &victim);
    if case.has_votes() {
        // Without node 2, an election and an append need the healed node.
        second.stop();
        hand_over(servers, &[VICTIM, 3], 3, &third);
    }
    servers.append_and_read_back(&[VICTIM, 3], appended);
}

/// Makes `node`, which has this number, the leader of log 1.
fn hand_over(servers: &Servers, running: &[usize], number: usize, node: &Node) {
    let mut handover = servers.client_of(running, &format!("handover --to {number}"));
    eventually("a handover", || {
        if status_of(node)["role"] == "leader" {
            Ok(())
        } else {
            Err(format!("{:?}", handover.output()))
        }
    });
}

fn status_of(node: &Node) -> Value {
    serde_json::from_str(&node.status()).unwrap()
}

/// Starts the damaged node of a cluster, and waits until it is intact.
fn heal(servers: &Servers, case: &Case) -> Node {
    let mut victim = servers.start(VICTIM);
    if case.content == Content::Identity && case.damage != Damage::FlippedBit {
        let directory = case.directory();
        let next_step = format!("move {} aside", directory.display());
        victim.wait_for_log(&["superblock", &next_step]);
        assert!(readiness(&victim).is_err());
        drop(victim);
        fs::remove_dir_all(directory).unwrap();
        victim = servers.start(VICTIM);
    }
    eventually("a node that is ready", || readiness(&victim));
    wait_until_intact(servers, case);
    victim
}

fn check_single_server(servers: &Servers, case: &Case) {
    let server = servers.start(VICTIM);
    let is_refusal = |line: &String| case.is_named_in(line) && line.contains("cairnlog repair");
    let refusal = eventually("a server that is ready, or names the file and the next step", || {
        let Err(reason) = readiness(&server) else { return Ok(None) };
        let mut reasons = server.log_lines();
        reasons.retain(|line| line.contains(" error failed: "));
        reasons.push(reason.clone());
        reasons.into_iter().find(is_refusal).map(Some).ok_or(reason)
    });
    if let Some(refusal) = refusal {
        assert!(case.loses_data(), "{refusal}");
        return;
    }
    wait_until_intact(servers, case);
    servers.append_and_read_back(&[VICTIM], 0);
}

/// `Err` has the reason why a log of the node is not ready.
fn readiness(node: &Node) -> Result<String, String> {
    // This request costs less than the command.
    if let (503, reason) = node.get("/readyz")? {
        return Err(reason);
    }
    succeeds(bare("ready --all-logs --http").arg(&node.http))
}

/// Waits until the damaged node returns all records, and has repaired or replaced the file.
fn wait_until_intact(servers: &Servers, case: &Case) {
    for stream in STREAMS {
        let mut read = servers.client_of(&[VICTIM], &format!("read --stream {stream}"));
        let records = eventually("a read", || succeeds(&mut read));
        assert!(records == servers::records_of(stream), "other records in {stream}");
    }
    let backups = servers.directory(VICTIM).join("backups.json");
    eventually("a valid list of backups", || {
        let bytes = fs::read(&backups).map_err(|error| error.to_string())?;
        serde_json::from_slice::<Vec<String>>(&bytes).map_err(|error| error.to_string())
    });
    if case.content != Content::OfAnotherProgram {
        wait_until_verified(&servers.directory(VICTIM));
    }
}

fn wait_until_verified(directory: &Path) {
    eventually("a directory without damage", || {
        succeeds(&mut cairnlog("verify", directory)).inspect_err(|_| thread::sleep(PAUSE))
    });
}
