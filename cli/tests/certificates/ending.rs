//! Over QUIC, access ends with the CA or the validity of a certificate, also on open connections
//! (TRUST-1). `names` has the end of a name, and `kafka` the clients of `client_ca`.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use serde_json::Value;

use super::company::{Company, copy_files, single_node_names};
use super::{has_problem, wait_for_failed_handshake};
use crate::common::replicas::{Cluster, Loopback, NODES};
use crate::common::serving::{Node, eventually, serve};
use crate::common::{Running, Scratch, assert_code, feed};

#[test]
fn a_read_ends_with_the_ca_or_the_validity_of_its_certificate() {
    let (company, old) = (Company::new("Example"), Company::new("Old"));
    let scratch = Scratch::new();
    let own = company.issue("node-1", &["node-1.cairnlog"]);
    let both = [&company, &old].map(|ca| fs::read_to_string(ca.ca_file()).unwrap()).concat();
    fs::write(own.join("ca.pem"), &both).unwrap();
    fs::write(own.join("names.toml"), single_node_names("'cn:ops', 'cn:short'")).unwrap();
    let node = serve(&scratch, &["--tls-dir", own.to_str().unwrap()]);

    let (ops, of_old_ca) = (company.issue("ops", &[]), old.issue("ops", &[]));
    fs::write(of_old_ca.join("ca.pem"), both).unwrap();
    let append = |line: &[u8]| {
        assert_code(&feed(node.client("append").arg("--tls-dir").arg(&ops), line), 0);
    };
    append(b"public\n");
    let follow = |folder: &Path| {
        let mut reader = Running::start(node.client("read --follow").arg("--tls-dir").arg(folder));
        assert_eq!(reader.read_line(), "public\n");
        reader
    };
    let end = SystemTime::now() + Duration::from_secs(8);
    let expiring = follow(&company.issue_until("short", &[], &[ClientAuth], end));
    let (mut kept, removed) = (follow(&ops), follow(&of_old_ca));

    fs::copy(company.ca_file(), own.join("ca.pem")).unwrap();
    wait_for_failed_handshake(&node, "quic", "unknown_ca");
    wait_for_failed_handshake(&node, "quic", "expired");
    append(b"secret\n");
    assert_eq!(kept.read_line(), "secret\n");
    for mut reader in [expiring, removed] {
        reader.child.kill().unwrap();
        assert_eq!(reader.read_all(), "");
    }
}

/// Gives a node of [`Company::equip`] a new certificate.
fn renew(company: &Company, cluster: &Cluster<Loopback>, number: usize, end: SystemTime) {
    let holder = format!("node-{number}");
    let name = format!("log-{number}.example.com");
    let folder = company.issue_until(&holder, &[&name], &[ServerAuth, ClientAuth], end);
    copy_files(&folder, &cluster.certificates(&holder));
}

/// The earliest end among the certificates of a node and of its two peers.
fn first_end_ms(status: &Value) -> Option<u64> {
    let certificates = status["certificates"].as_array()?;
    let ends = certificates.iter().filter_map(|certificate| certificate["ends_ms"].as_u64());
    // `own`, `authority`, and the peers.
    ends.min().filter(|_| certificates.len() == 4)
}

/// Node 1 dials both others, and node 3 is dialed by both.
#[test]
#[ignore = "slow"]
fn nodes_replace_their_connections_after_a_renewal() {
    let company = Company::new("Example");
    let mut cluster = Cluster::prepared(Loopback, &[]);
    company.equip(&cluster);
    let end = SystemTime::now() + Duration::from_secs(3600);
    for number in [1, 3] {
        renew(&company, &cluster, number, end);
    }
    cluster.start_all();
    cluster.nodes.values().for_each(Node::wait_until_ready);
    cluster.add_log(2, "far/");

    let next_end = end + Duration::from_secs(365 * 86_400);
    for number in [1, 3] {
        renew(&company, &cluster, number, next_end);
    }
    let end_ms = u64::try_from(end.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis());
    let end_ms = end_ms.unwrap();
    for number in 1..=NODES {
        eventually("connections with the new certificates", || {
            let status = cluster.status(number);
            let mut logs = [&status, &status["logs"][0]].into_iter();
            let is_renewed = logs.all(|log| first_end_ms(log) > Some(end_ms));
            if is_renewed { Ok(()) } else { Err(status.to_string()) }
        });
    }

    assert_code(&feed(&mut cluster.client("append", &[1, 2, 3]), b"a\n"), 0);
    for node in cluster.nodes.values() {
        assert!(!has_problem(node, "certificate"), "{}", node.status());
    }
}
