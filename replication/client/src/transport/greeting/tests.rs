//! Tests of the bytes of the greeting, and of VERSION-1 beside a bare QUIC endpoint that greets as
//! another release does.

use super::*;
use crate::transport::{Endpoint, Limits, Security, bare_endpoint};
use crate::wire::version::NODE_UPGRADE_STEP;

const OTHER: NodeId = NodeId::FIRST;

fn greeting_of(version: u8) -> [u8; GREETING_BYTES] {
    encode(&(OTHER.get(), MAGIC, version))
}

fn current_endpoint() -> Endpoint {
    let security = Security::throw_away().unwrap();
    Endpoint::bind("127.0.0.1:0".parse().unwrap(), &security, &Limits::default()).unwrap()
}

/// Starts a node that responds to one caller with this version, and returns its address.
fn node_of_version(version: u8) -> String {
    let node = bare_endpoint(0, &Limits::default()).unwrap();
    let address = node.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let connection = node.accept().await.unwrap().await.unwrap();
        let (protocol, _) = protocol_of(&connection).unwrap();
        let (mut send, _receive) = if protocol == PEER_PROTOCOL {
            let (send, receive) = connection.accept_bi().await.unwrap();
            (send, Some(receive))
        } else {
            (connection.open_uni().await.unwrap(), None)
        };
        send.write_all(&greeting_of(version)).await.unwrap();
        connection.closed().await;
    });
    address
}

#[test]
fn greetings_come_back() {
    for node in [None, NodeId::new(1), NodeId::new(u64::MAX)] {
        assert_eq!(parse_greeting(greeting(node)), Ok(Greeting { node, version: VERSION }));
    }
    // All but the version.
    let front = greeting(NodeId::new(0x0102_0304_0506_0708))[..15].to_vec();
    crate::golden_tests::assert_kept("greeting", [("Greeting", front)]);
    let mut other = greeting(None);
    other[14] += 1;
    assert_eq!(parse_greeting(other), Err(Fault::Field));
}

#[tokio::test]
async fn k10_the_previous_and_a_newer_version_are_accepted() {
    let endpoint = current_endpoint();
    let own = NodeId::new(2).unwrap();
    for version in [VERSION_MIN, VERSION + 1] {
        let peer = endpoint.connect_peer(own, OTHER, &[node_of_version(version)]).await.unwrap();
        assert_eq!(peer.version(), version);
        endpoint.connect_server(&node_of_version(version)).await.unwrap();
    }
}

#[tokio::test]
async fn a_node_or_client_that_calls_an_old_node_is_told_the_upgrade_step() {
    let endpoint = current_endpoint();
    let own = NodeId::new(2).unwrap();
    let as_node = endpoint.connect_peer(own, OTHER, &[node_of_version(VERSION_MIN - 1)]).await;
    let as_client = endpoint.connect_server(&node_of_version(VERSION_MIN - 1)).await;
    for error in [as_node.unwrap_err(), as_client.unwrap_err()] {
        assert!(matches!(error, TransportError::TooOld), "{error}");
        assert!(error.to_string().ends_with(NODE_UPGRADE_STEP), "{error}");
    }
}

#[tokio::test]
async fn an_old_node_that_calls_is_told_the_upgrade_step() {
    let endpoint = current_endpoint();
    let old_node = bare_endpoint(0, &Limits::default()).unwrap();
    let connection = old_node.connect(endpoint.local_addr(), "node").unwrap().await.unwrap();
    let (mut send, _receive) = connection.open_bi().await.unwrap();
    send.write_all(&greeting_of(VERSION_MIN - 1)).await.unwrap();
    let reason = connection.closed().await.to_string();
    assert!(reason.contains(NODE_UPGRADE_STEP), "{reason}");
}
