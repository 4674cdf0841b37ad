//! A server that starts while its killed predecessor still has an address or the directory.

use std::net::{TcpListener, UdpSocket};
use std::thread;
use std::time::Duration;

use cairnlog_engine::{Config, Log};

use crate::common::replicas::{Loopback, Placement};
use crate::common::serving::Node;
use crate::common::{Scratch, cairnlog};

/// How long the predecessor takes to end. It exceeds the engine's own wait for the lock.
const ENDING_TIME: Duration = Duration::from_millis(1300);

/// Starts a server with `flags`, and drops `held` while it starts.
fn assert_waits_for(held: impl Send, scratch: &Scratch, flags: &str) {
    thread::scope(|scope| {
        scope.spawn(move || {
            thread::sleep(ENDING_TIME);
            drop(held);
        });
        Node::start(&mut cairnlog(&format!("serve {flags}"), &scratch.log())).wait_until_ready();
    });
}

#[test]
fn a_server_waits_for_its_addresses() {
    let address = Loopback.addresses().remove(0);
    let flags = format!("--listen {address} --http 127.0.0.1:0");
    assert_waits_for(UdpSocket::bind(&address).unwrap(), &Scratch::new(), &flags);
    let flags = format!("--listen 127.0.0.1:0 --http {address}");
    assert_waits_for(TcpListener::bind(&address).unwrap(), &Scratch::new(), &flags);
}

#[cfg(feature = "kafka")]
#[test]
fn a_server_waits_for_its_kafka_address() {
    let address = Loopback.addresses().remove(0);
    let flags = format!("--listen 127.0.0.1:0 --http 127.0.0.1:0 --kafka {address}");
    assert_waits_for(TcpListener::bind(&address).unwrap(), &Scratch::new(), &flags);
}

#[test]
fn a_server_waits_for_its_directory() {
    let scratch = Scratch::new();
    let log = Log::open(scratch.log(), Config::default()).unwrap();
    assert_waits_for(log, &scratch, "--listen 127.0.0.1:0 --http 127.0.0.1:0");
}
