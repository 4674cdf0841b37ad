//! The first bytes of a connection, by which both sides identify each other.
//!
//! After the TLS handshake, a calling node opens the control stream and sends its number and
//! version; the other node answers with the same. A client gets the number on a stream of its own.
//! The caller waits for this answer, which shows that it was accepted.
//!
//! Invariants
//!  R1. With certificates, the number in the certificate counts. A different number in the greeting
//!      is refused.
//!                                                    test `a_node_cannot_impersonate_another` in
//!                                                    tests/quic.rs
//!  R2. Only the holder of a node's certificate can connect as a node.
//!                                          test `a_client_cannot_connect_as_a_node` in
//!                                          tests/quic.rs
//!
//! Bounds: [`GREETING_BYTES`] are read. Without certificates, only the greeting identifies a node.

use std::sync::Arc;

use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, ReadExactError, RecvStream, VarInt};
use rustls::pki_types::CertificateDer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::client::ClientConnection;
use super::endpoint::Accepted;
use super::error::TransportError;
use super::peer::PeerConnection;
use super::security::{CLIENT_PROTOCOL, PEER_PROTOCOL, node_of, split_protocol};
use crate::layout::{Decoder, encode};
use crate::protocol::node_id::NodeId;
use crate::wire::frame::Fault;

/// Error code for closing a connection that is not accepted.
const REFUSED: VarInt = VarInt::from_u32(1);
/// Follows the node's number; the version comes next.
const MAGIC: [u8; 7] = *b"cairnlg";
/// The protocol version of this build. The newer of two nodes speaks the older version, so that a
/// cluster can be upgraded node by node. It refuses versions that are too old.
const VERSION: u8 = 9;
const VERSION_MIN: u8 = 4;
const GREETING_BYTES: usize = 16;

/// The greeting: number (8 bytes, 0 for none), magic, version.
fn greeting(node: Option<NodeId>) -> [u8; GREETING_BYTES] {
    encode(&(node.map_or(0, NodeId::get), MAGIC, VERSION))
}

/// Parses a greeting into number and version.
fn parse(bytes: [u8; GREETING_BYTES]) -> Result<(Option<NodeId>, u8), Fault> {
    let (number, magic, version): (_, [u8; 7], u8) = Decoder::new(&bytes).take()?;
    let is_known = magic == MAGIC && version >= VERSION_MIN;
    if is_known { Ok((NodeId::new(number), version)) } else { Err(Fault::Field) }
}

async fn read_greeting(stream: &mut RecvStream) -> Result<(Option<NodeId>, u8), TransportError> {
    let mut bytes = [0; GREETING_BYTES];
    stream.read_exact(&mut bytes).await.map_err(|error| match error {
        ReadExactError::FinishedEarly(_) => TransportError::Frame(Fault::Short),
        ReadExactError::ReadError(error) => TransportError::of_read(error),
    })?;
    Ok(parse(bytes)?)
}

/// The other side's certificate.
pub(super) fn certificate_of(connection: &Connection) -> Option<CertificateDer<'static>> {
    let shown = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    shown.into_iter().next()
}

/// The protocol of a connection, and the number of its log.
pub(super) fn protocol_of(connection: &Connection) -> Option<(Vec<u8>, u32)> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>().ok()?;
    split_protocol(&data.protocol?)
}

/// The node named in the other side's certificate.
fn certified(connection: &Connection) -> Option<NodeId> {
    certificate_of(connection).as_ref().and_then(node_of)
}

fn refuse(connection: &Connection, why: &str) -> TransportError {
    connection.close(REFUSED, why.as_bytes());
    TransportError::Closed(why.to_owned())
}

/// The calling side, between nodes.
pub(super) async fn call_peer(
    connection: Connection,
    is_throw_away: bool,
    own: NodeId,
    wanted: NodeId,
) -> Result<PeerConnection, TransportError> {
    let not_that = |found| {
        connection.close(REFUSED, b"another node was called");
        TransportError::NotThatNode { wanted, found }
    };
    if !is_throw_away {
        let found = certified(&connection);
        if found != Some(wanted) {
            return Err(not_that(found));
        }
    }
    let streams = connection.open_bi().await.map_err(TransportError::of_connection);
    let (mut send, mut receive) = streams?;
    send.write_all(&greeting(Some(own))).await.map_err(TransportError::of_write)?;
    let (found, version) = read_greeting(&mut receive).await?;
    match found {
        // A node with a throw-away certificate may not know its own number, and then sends none.
        None if is_throw_away => {}
        Some(found) if found == wanted => {}
        found => return Err(not_that(found)),
    }
    Ok(PeerConnection::new(connection, (wanted, version), send, receive, None))
}

/// The calling side of a client.
pub(super) async fn call_server(
    connection: Connection,
) -> Result<ClientConnection, TransportError> {
    let mut stream = connection.accept_uni().await.map_err(TransportError::of_connection)?;
    let (_, version) = read_greeting(&mut stream).await?;
    Ok(ClientConnection::new(connection, version, None))
}

/// The accepting side. `own` is its number, if known. A peer gets windows of this many bytes.
pub(super) async fn answer(
    connection: Connection,
    is_throw_away: bool,
    own: Option<NodeId>,
    peer_window_bytes: u64,
    (permit, clients): (OwnedSemaphorePermit, Arc<Semaphore>),
) -> Result<Accepted, TransportError> {
    let protocol = protocol_of(&connection).map(|(protocol, _)| protocol);
    match protocol.as_deref() {
        Some(PEER_PROTOCOL) => {
            let window = VarInt::from_u64(peer_window_bytes).unwrap_or(VarInt::MAX);
            connection.set_receive_window(window);
            answer_peer(connection, is_throw_away, own, permit).await
        }
        Some(CLIENT_PROTOCOL) => match clients.try_acquire_owned() {
            Ok(client) => answer_client(connection, own, (permit, client)).await,
            Err(_) => Err(refuse(&connection, "there are too many clients")),
        },
        _ => Err(refuse(&connection, "neither a node nor a client calls")),
    }
}

async fn answer_peer(
    connection: Connection,
    is_throw_away: bool,
    own: Option<NodeId>,
    permit: OwnedSemaphorePermit,
) -> Result<Accepted, TransportError> {
    let certified = certified(&connection);
    if !is_throw_away && certified.is_none() {
        return Err(refuse(&connection, "this is not the certificate of a node"));
    }
    let streams = connection.accept_bi().await.map_err(TransportError::of_connection);
    let (mut send, mut receive) = streams?;
    let caller = match read_greeting(&mut receive).await {
        Ok((Some(caller), version)) if is_throw_away || Some(caller) == certified => {
            (caller, version)
        }
        Ok(_) => return Err(refuse(&connection, "the certificate is of another node")),
        Err(error) => {
            refuse(&connection, "this is no greeting");
            return Err(error);
        }
    };
    send.write_all(&greeting(own)).await.map_err(TransportError::of_write)?;
    // The control stream is the only bidirectional one.
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(1));
    Ok(Accepted::Peer(PeerConnection::new(connection, caller, send, receive, Some(permit))))
}

async fn answer_client(
    connection: Connection,
    own: Option<NodeId>,
    permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
) -> Result<Accepted, TransportError> {
    let mut stream = connection.open_uni().await.map_err(TransportError::of_connection)?;
    let written = stream.write_all(&greeting(own)).await;
    written.map_err(TransportError::of_write)?;
    // Fails only if the client does not read it.
    let _not_heard = stream.finish();
    Ok(Accepted::Client(ClientConnection::new(connection, 0, Some(permits))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greetings_come_back() {
        for node in [None, NodeId::new(1), NodeId::new(u64::MAX)] {
            assert_eq!(parse(greeting(node)), Ok((node, VERSION)));
        }
        // All but the version.
        let front = greeting(NodeId::new(0x0102_0304_0506_0708))[..15].to_vec();
        crate::golden_tests::assert_kept("greeting", [("Greeting", front)]);
        let mut other = greeting(None);
        other[14] += 1;
        assert_eq!(parse(other), Err(Fault::Field));
    }

    /// K10: a greeting of a newer version is accepted, and one of a version that is too old is
    /// refused.
    #[test]
    fn k10_a_newer_node_is_heard_and_one_too_old_is_not() {
        let of_version = |version| {
            let mut bytes = greeting(NodeId::new(7));
            bytes[15] = version;
            parse(bytes)
        };
        assert_eq!(of_version(VERSION + 1), Ok((NodeId::new(7), VERSION + 1)));
        assert_eq!(of_version(VERSION_MIN - 1), Err(Fault::Field));
    }
}
