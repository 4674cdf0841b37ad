//! What commands say about servers that they cannot reach.

use std::io::{BufRead, BufReader};
use std::net::UdpSocket;
use std::time::{Duration, Instant};

use crate::common::serving::serve;
use crate::common::{Scratch, assert_code, bare, complaint};

/// Every command says after a second that a server does not respond, and goes on.
#[test]
fn a_silent_server_is_reported_early() {
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let backup = Scratch::new();
    let backup = backup.path().join("backup").display().to_string();
    let commands: [(&[&str], u64); 7] = [
        (&["append"], 30),
        (&["read"], 30),
        (&["bench", "--writers", "3"], 30),
        (&["backup", "--to", &backup], 30),
        (&["status"], 5),
        (&["promote"], 5),
        (&["member", "add", "4"], 5),
    ];
    let start = |arguments: &[&str]| {
        let mut command = bare(arguments[0]);
        command.args(&arguments[1..]).args(["--server", &address]).spawn().unwrap()
    };
    let began = Instant::now();
    let running = commands.map(|(arguments, seconds)| (arguments, seconds, start(arguments)));
    for (arguments, seconds, mut child) in running {
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let said = stderr.lines().map(Result::unwrap).find(|line| line.contains("no response"));
        child.kill().unwrap();
        child.wait().unwrap();
        let expected =
            format!("cairnlog: no response from {address} yet; retrying for up to {seconds} s");
        assert_eq!(said, Some(expected), "{arguments:?}");
    }
    assert!(began.elapsed() >= Duration::from_secs(1), "{:?}", began.elapsed());
}

#[test]
fn an_address_that_cannot_work_is_refused_at_once() {
    for (address, expected) in [
        ("http://127.0.0.1:7400", "`http://127.0.0.1:7400` is a URL: write `127.0.0.1:7400`"),
        // No resolver is asked for such a name.
        ("-nosuchhost:7400", "cannot reach -nosuchhost:7400: the host name does not exist"),
    ] {
        let began = Instant::now();
        let output = bare("read").arg(format!("--server={address}")).output().unwrap();
        assert_code(&output, 2);
        assert!(complaint(&output).contains(expected), "{output:?}");
        assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
    }
}

#[test]
fn the_port_of_another_protocol_gets_advice() {
    // The test owns the address, and takes the first of these ports that is free.
    let silent = (9092..=9099).find_map(|port| UdpSocket::bind(("127.0.0.1", port)).ok()).unwrap();
    let address = silent.local_addr().unwrap();
    for command in ["read", "append", "topic list"] {
        let mut child = bare(command).arg(format!("--server={address}")).spawn().unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let said = stderr.lines().map(Result::unwrap).find(|line| line.contains("Kafka clients"));
        child.kill().unwrap();
        child.wait().unwrap();
        let said = said.unwrap();
        for part in [&format!("port {}", address.port()), "CAIRNLOG_SERVER", "UDP", "7400"] {
            assert!(said.contains(part), "{command}: {said}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_node_that_is_down_is_no_wrong_address() {
    let scratch = Scratch::new();
    let node = serve(&scratch, &[]);
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let servers = format!("{},{}", node.quic, silent.local_addr().unwrap());
    let output = bare("status").args(["--server", &servers]).output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(said.contains("does not answer") && !said.contains("--server"), "{said}");
}
