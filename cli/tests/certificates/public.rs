//! The certificate of `--public-tls-dir`, and the failed handshakes of HTTPS.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

use super::company::{Company, chain_in};
use super::wait_for_failed_handshake;
use crate::common::serving::{eventually, serve};
use crate::common::{Scratch, assert_code, bare, complaint, stdout_of};

const DAY: Duration = Duration::from_secs(86_400);

/// Lets `mounted` show the certificate in `folder`, as Kubernetes does with a secret: its files are
/// links through one link, which is replaced.
fn mount(folder: &Path, mounted: &Path) {
    if !mounted.exists() {
        fs::create_dir(mounted).unwrap();
        symlink("..data/cert.pem", mounted.join("tls.crt")).unwrap();
        symlink("..data/key.pem", mounted.join("tls.key")).unwrap();
    }
    symlink(folder, mounted.join("..next")).unwrap();
    fs::rename(mounted.join("..next"), mounted.join("..data")).unwrap();
}

#[test]
fn a_public_certificate_is_renewed_beside_that_of_the_node() {
    let company = Company::new("Example");
    let scratch = Scratch::new();
    let (tls, public) = (scratch.path().join("tls"), scratch.path().join("public"));
    stdout_of(bare("cert create --nodes 1 --out").arg(&tls));
    let first =
        company.issue_until("a", &["localhost"], &[ServerAuth], SystemTime::now() + 17 * DAY / 2);
    mount(&first, &public);
    let own = tls.join("node-1");
    let flags = ["--tls-dir", own.to_str().unwrap(), "--public-tls-dir", public.to_str().unwrap()];
    let node = serve(&scratch, &flags);
    assert_eq!(company.chain_at(&node.http).unwrap(), chain_in(&first));
    node.wait_for_log(&["certificate_ends", "days=8 certificate=public"]);
    assert!(node.status().contains("the certificate in `public_tls_dir` expires in 8 days"));
    let (_, metrics) = node.get("/metrics").unwrap();
    assert!(metrics.contains("cairnlog_certificate_end_seconds{certificate=\"public\"}"));

    let second = company.issue_for_localhost("b", ServerAuth);
    mount(&second, &public);
    node.wait_for_log(&["certificates_renewed"]);
    assert_eq!(company.chain_at(&node.http).unwrap(), chain_in(&second));
    assert!(!node.status().contains("expires in"));

    // QUIC keeps the certificate of the node, and never trusts the public CA.
    stdout_of(node.client("status").arg("--tls-dir").arg(tls.join("client")));
    let stranger = company.issue("stranger", &["client.cairnlog"]);
    fs::copy(own.join("ca.pem"), stranger.join("ca.pem")).unwrap();
    let mut refused = node.client("status").arg("--tls-dir").arg(&stranger).spawn().unwrap();
    wait_for_failed_handshake(&node, "quic", "unknown_ca");
    refused.kill().unwrap();
    refused.wait().unwrap();
}

/// LISTENERS-1. The servers have no `--tls-dir`, and wait for their reloads side by side.
#[test]
fn a_wrong_public_certificate_is_refused() {
    let company = Company::new("Example");
    let good = company.issue_for_localhost("good", ServerAuth);
    let cut = |holder: &str, length_of: fn(&str) -> usize| {
        let folder = company.issue_for_localhost(holder, ServerAuth);
        let chain = fs::read_to_string(folder.join("cert.pem")).unwrap();
        fs::write(folder.join("cert.pem"), &chain[..length_of(&chain)]).unwrap();
        folder
    };
    let before_intermediate: fn(&str) -> usize = |chain| chain.rfind("-----BEGIN").unwrap();
    let other = Company::new("Other");
    let with_intermediate = |holder: &str, intermediate: &str| {
        let folder = other.issue_for_localhost(holder, ServerAuth);
        let chain = fs::read_to_string(folder.join("cert.pem")).unwrap();
        let own = &chain[..before_intermediate(&chain)];
        fs::write(folder.join("cert.pem"), format!("{own}{intermediate}")).unwrap();
        folder
    };
    let past = SystemTime::now() - DAY;
    let mistakes = [
        (cut("half", |chain| chain.len() - 99), "tls.crt: the file is incomplete"),
        (cut("leaf", before_intermediate), "lacks the intermediate"),
        (with_intermediate("none", ""), "lacks the intermediate"),
        (with_intermediate("wrong", &company.intermediate_until(past + 9 * DAY)), "lacks the"),
        (with_intermediate("expired", &other.intermediate_until(past)), "CA has expired"),
        (company.issue_for_localhost("client", ClientAuth), "lacks server authentication"),
        (company.issue_until("old", &["localhost"], &[], past), "expired"),
        (good.join("missing"), "tls.key: No such file"),
    ];
    let servers = mistakes.map(|(wrong, cause)| {
        let scratch = Scratch::new();
        let public = scratch.path().join("public");
        mount(&good, &public);
        let node = serve(&scratch, &["--public-tls-dir", public.to_str().unwrap()]);
        mount(&wrong, &public);
        (node, scratch, cause)
    });
    for (node, _scratch, cause) in &servers {
        node.wait_for_log(&["certificates_unusable", cause]);
        assert_eq!(company.chain_at(&node.http).unwrap(), chain_in(&good), "{cause}");
    }
}

/// Such as an old cross-signed root.
#[test]
fn an_expired_certificate_above_the_issuer_does_not_count() {
    let company = Company::new("Example");
    let public = company.issue_for_localhost("public", ServerAuth);
    let expired = Company::new("Other").intermediate_until(SystemTime::now() - DAY);
    let chain = fs::read_to_string(public.join("cert.pem")).unwrap();
    fs::write(public.join("cert.pem"), chain + &expired).unwrap();
    let checked = bare("config check --dir x --public-tls-dir").arg(&public).output().unwrap();
    assert_code(&checked, 0);
    assert_eq!(checked.stderr, b"");
}

#[test]
#[cfg(feature = "kafka")]
fn the_settings_of_the_listeners_are_checked() {
    let company = Company::new("Example");
    let public = company.issue_for_localhost("public", ServerAuth);
    let check = |flags: &str| {
        let mut command = bare(&format!("config check --dir x {flags}"));
        command.current_dir(public.parent().unwrap()).output().unwrap()
    };
    assert_eq!(check("--public-tls-dir public --kafka 0.0.0.0:1=localhost:1").stderr, b"");
    let elsewhere = check("--public-tls-dir public --kafka 0.0.0.0:1=kafka.example.com:1");
    assert_code(&elsewhere, 0);
    assert!(complaint(&elsewhere).contains("is not valid for kafka.example.com"));

    stdout_of(bare("cert create --nodes 1 --out").arg(public.with_file_name("tls")));
    company.issue_until("old", &["localhost"], &[], SystemTime::now() - DAY);
    for (flags, cause) in [
        ("--public-tls-dir old", "expired"),
        ("--public-tls-dir public --client-ca root.pem", "requires --token-file"),
        ("--public-tls-dir public --client-ca public/key.pem --token-file t", "no PEM certificate"),
        (
            "--tls-dir tls/node-1 --client-ca root.pem --token-file t",
            "names.toml: `client_ca` requires",
        ),
    ] {
        let output = check(flags);
        assert_code(&output, 2);
        assert!(complaint(&output).contains(cause), "{output:?}");
    }
}

#[test]
fn failed_handshakes_are_counted_but_port_probes_are_not() {
    let (company, other) = (Company::new("Example"), Company::new("Other"));
    let public = company.issue_for_localhost("public", ServerAuth);
    let scratch = Scratch::new();
    let node = serve(&scratch, &["--public-tls-dir", public.to_str().unwrap()]);
    drop(TcpStream::connect(&node.http).unwrap());
    company.chain_at(&node.http).unwrap();
    for _ in 0..5 {
        other.chain_at(&node.http).unwrap_err();
    }
    wait_for_failed_handshake(&node, "http", "server_not_trusted");
    let mut garbage = TcpStream::connect(&node.http).unwrap();
    garbage.write_all(b"\x16\x03\x01\x00\x04\x02\x00\x00\x00").unwrap();
    let _ = garbage.read_to_end(&mut Vec::new());
    wait_for_failed_handshake(&node, "http", "protocol");

    eventually("six failures", || {
        let (_, metrics) = node.get("/metrics")?;
        let series = metrics.lines().filter(|line| line.starts_with("cairnlog_tls_handshake_"));
        let counts = series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
        if counts.sum::<u64>() == 6 { Ok(()) } else { Err(metrics) }
    });
    let events = node.log_lines().into_iter().filter(|line| line.contains("handshake_failed"));
    assert_eq!(events.count(), 2);

    let plain_scratch = Scratch::new();
    let plain = serve(&plain_scratch, &[]);
    company.chain_at(&plain.http).unwrap_err();
    wait_for_failed_handshake(&plain, "http", "no_server_certificate");
}
