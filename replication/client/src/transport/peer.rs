//! A connection between two nodes.
//!
//! Heartbeats and their responses are datagrams. Log data uses a *data stream*, a unidirectional
//! QUIC stream. There is one data stream for each flow, which is one numbered transfer of the log
//! to the peer. A newer flow supersedes the previous one. All other messages use the bidirectional
//! *control stream*.
//!
//! Invariants
//!  PEER-CONNECTION-1. Heartbeats and control messages never wait for log data: they have
//!      a higher priority and separate windows, and are read first.
//!      Test: `heartbeats_overtake_a_large_batch` in `tests/quic.rs`.
//!  PEER-CONNECTION-2. Control messages arrive in order, and so do the batches of one flow.
//!      Test: `messages_keep_their_order` in `tests/quic.rs`.
//!  PEER-CONNECTION-3. The connection is closed after a malformed message.
//!
//! Bounds: one frame of at most `FRAME_BYTES_MAX` is assembled or decompressed per stream. The rest
//! stays in quinn's windows until it is received, which slows the sender. The replication protocol
//! limits what is queued for sending.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;
use quinn::{Connection, ConnectionError, RecvStream, SendDatagramError, SendStream, VarInt};
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio::task::{JoinError, JoinHandle, spawn_blocking};

use super::authorizer::{Authorized, chain_of};
use super::error::TransportError;
use super::frames::{FrameReader, STEP_BYTES, Step, await_optional};
use super::security::digest_of_chain;
use super::trust::Grant;
use super::validity::CertificateStatus;
use super::writer::{ONLY_FLOW, Writer};
use super::{greeting, log_data};
use crate::wire::compressed::{Compression, Part};
use crate::wire::frame::{self, Fault, LENGTH_BYTES};

/// The priority of the control stream; others have 0.
const CONTROL_PRIORITY: i32 = 1;

/// On a path that carries larger packets, lz4 costs more CPU time than it saves.
const SMALL_PACKET_BYTES_MAX: u16 = 3000;

/// Error code for closing a connection without a fault.
const CLOSED: VarInt = VarInt::from_u32(0);
/// Error code for closing a connection after a malformed message.
const FAULT: VarInt = VarInt::from_u32(2);

/// Error code for refusing a server whose node number is already used by a connected server. The
/// close reason contains the address of that connected server.
const NUMBER_TAKEN: VarInt = VarInt::from_u32(3);

/// What a node has measured on its connection to another node. The counts begin with the
/// connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerLink {
    /// The number of the other node.
    pub node_id: u64,
    /// The smoothed round trip.
    pub round_trip: Duration,
    /// The packets that this node has sent.
    pub sent_packets: u64,
    /// Those of them that were lost. Probes for a larger MTU do not count.
    pub lost_packets: u64,
    /// The bytes that congestion control allows in flight.
    pub congestion_window_bytes: u64,
}

/// A connection between two nodes. Clones share it. Dropping the last one closes it, and data in
/// flight is lost.
#[derive(Clone, Debug)]
pub struct PeerConnection {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    connection: Connection,
    peer: NodeId,
    /// The protocol version of the other node.
    version: u8,
    control: Arc<Writer>,
    data: Arc<Writer>,
    receiving: Mutex<Receiving>,
    /// `None` without certificates.
    authorized: Option<Arc<Authorized>>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.connection.close(CLOSED, b"the connection is no longer needed");
    }
}

#[derive(Debug)]
struct Receiving {
    control: FrameReader,
    /// The newest data stream. The other side has reset the older ones.
    data: Option<FrameReader>,
    /// The next log data, while another thread decompresses it.
    decompressing: Option<JoinHandle<Result<Message, Fault>>>,
}

impl PeerConnection {
    pub(super) fn new(
        connection: Connection,
        peer: NodeId,
        version: u8,
        send: SendStream,
        receive: RecvStream,
        authorized: Option<Arc<Authorized>>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> PeerConnection {
        // Fails only if the connection has ended.
        let _ = send.set_priority(CONTROL_PRIORITY);
        let receiving =
            Receiving { control: FrameReader::new(receive, 0), data: None, decompressing: None };
        let inner = Inner {
            control: Writer::start(connection.clone(), Some(send)),
            data: Writer::start(connection.clone(), None),
            receiving: Mutex::new(receiving),
            connection,
            peer,
            version,
            authorized,
            _permit: permit,
        };
        PeerConnection { inner: Arc::new(inner) }
    }

    /// The number of the log that the connection is for.
    pub fn log(&self) -> u32 {
        greeting::log_of(&self.inner.connection)
    }

    /// The protocol version of the other node.
    pub fn version(&self) -> u8 {
        self.inner.version
    }

    /// The other node.
    #[must_use]
    pub fn peer(&self) -> NodeId {
        self.inner.peer
    }

    /// The validity period of the other node's certificate. `None` if it has no certificate that
    /// names a node.
    pub fn certificate(&self) -> Option<CertificateStatus> {
        let grant = self.grant()?;
        Some(grant.path.period.named(format!("node-{}", grant.holder.node?)))
    }

    /// What the other node's certificate was admitted as. `None` without certificates.
    pub fn grant(&self) -> Option<Arc<Grant>> {
        Some(Arc::clone(&self.inner.authorized.as_ref()?.grant))
    }

    /// A digest of the certificates that the other node has presented. It equals that node's
    /// `Security::chain_digest` when this connection began.
    pub fn chain_digest(&self) -> String {
        digest_of_chain(&chain_of(&self.inner.connection))
    }

    /// Queues a message without blocking. After the connection has ended, messages are dropped.
    /// Batches of a newer flow cancel the previous flow.
    pub fn send(&self, mut message: Message) {
        match message {
            Message::Batches { ref mut bytes, .. } => {
                let bytes = std::mem::take(bytes).into();
                self.send_batches(message, vec![Part { bytes, compression: Compression::None }]);
            }
            _ if message.is_datagram() => self.send_datagram(&message),
            _ => self.inner.control.send(ONLY_FLOW, vec![frame::encode(&message).into()]),
        }
    }

    /// Queues log data. `head` is a `Message::Batches` whose `bytes` are empty, and `parts` has
    /// these bytes. The parts are not copied, and are kept until the other node has received them.
    pub fn send_batches(&self, head: Message, parts: Vec<Part>) {
        let Message::Batches { flow, .. } = head else {
            unreachable!("the caller passes only `Batches`")
        };
        let is_worth_compressing = |part: &Part| match &part.compression {
            Compression::None => false,
            Compression::Fast(lz4) => {
                !lz4.has_failed() && self.packet_bytes() <= SMALL_PACKET_BYTES_MAX
            }
            Compression::Packed(_) => true,
        };
        if parts.iter().any(is_worth_compressing) {
            self.inner.data.send_result_of(flow, move || log_data::encode_compressed(&head, parts));
        } else {
            self.inner.data.send(flow, log_data::encode_plain(&head, parts));
        }
    }

    fn send_datagram(&self, message: &Message) {
        let frame = frame::encode(message);
        // A datagram needs no length prefix.
        match self.inner.connection.send_datagram(frame[LENGTH_BYTES..].to_vec().into()) {
            Ok(()) | Err(SendDatagramError::ConnectionLost(_)) => {}
            // The datagram is too large, or datagrams are not supported.
            Err(_) => self.inner.control.send(ONLY_FLOW, vec![frame.into()]),
        }
    }

    /// The next message. Only one task may call this. Cancel-safe: dropping the future loses
    /// nothing.
    ///
    /// # Errors
    /// [`TransportError::Closed`] if the connection has ended; [`TransportError::Frame`] after a
    /// malformed message, which also closes it.
    pub async fn receive(&self) -> Result<Message, TransportError> {
        let mut receiving = self.inner.receiving.lock().await;
        let received = receiving.next(&self.inner.connection).await;
        if let Err(TransportError::Frame(fault)) = &received {
            self.inner.connection.close(FAULT, fault.to_string().as_bytes());
        }
        received
    }

    /// Closes the connection at once. Data in flight is lost.
    pub fn close(&self) {
        self.inner.connection.close(CLOSED, b"closed");
    }

    /// Closes the connection, because another server with the same number is connected from this
    /// address.
    pub fn refuse_number(&self, connected: SocketAddr) {
        self.inner.connection.close(NUMBER_TAKEN, connected.to_string().as_bytes());
    }

    /// If the other side refused this node because its number is already in use, returns the
    /// address of the server that uses the number.
    pub fn number_taken_by(&self) -> Option<String> {
        match self.inner.connection.close_reason()? {
            ConnectionError::ApplicationClosed(close) if close.error_code == NUMBER_TAKEN => {
                Some(String::from_utf8_lossy(&close.reason).into_owned())
            }
            _ => None,
        }
    }

    /// How many packets the other side has sent on this connection.
    pub fn packets_received(&self) -> u64 {
        self.inner.connection.stats().udp_rx.datagrams
    }

    /// The address of the other side.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.inner.connection.remote_address()
    }

    /// Whether the connection is open, as far as this side knows.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.inner.connection.close_reason().is_none()
    }

    /// The current path MTU, in bytes.
    #[must_use]
    pub fn packet_bytes(&self) -> u16 {
        self.inner.connection.stats().path.current_mtu
    }

    /// How often quinn has detected that the path drops large packets. It then uses small packets
    /// for a minute.
    #[must_use]
    pub fn black_holes(&self) -> u64 {
        self.inner.connection.stats().path.black_holes_detected
    }

    /// The measured round trip to the other node.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        self.inner.connection.rtt()
    }

    /// What has been measured on the path to the peer.
    pub fn link(&self) -> PeerLink {
        let path = self.inner.connection.stats().path;
        PeerLink {
            node_id: self.inner.peer.get(),
            round_trip: path.rtt,
            sent_packets: path.sent_packets,
            lost_packets: path.lost_packets,
            congestion_window_bytes: path.cwnd,
        }
    }
}

impl Receiving {
    async fn next(&mut self, connection: &Connection) -> Result<Message, TransportError> {
        loop {
            tokio::task::consume_budget().await;
            let may_read_data = self.decompressing.is_none();
            // `biased` polls in this order, so that log data is read last.
            tokio::select! {
                biased;
                datagram = connection.read_datagram() => {
                    let datagram = datagram.map_err(TransportError::of_connection)?;
                    return decode_datagram(&datagram);
                }
                step = self.control.read_some() => match step? {
                    Step::More => {}
                    Step::Frame(frame) => return decode_control(&frame.body),
                    Step::End => {
                        return Err(TransportError::Closed("the other node ended it".to_owned()));
                    }
                },
                opened = connection.accept_uni() => {
                    let opened = opened.map_err(TransportError::of_connection)?;
                    self.data = Some(FrameReader::new(opened, log_data::HEAD_BYTES));
                }
                decoded = await_optional(self.decompressing.as_mut()) => {
                    self.decompressing = None;
                    let stopped = |error: JoinError| TransportError::Closed(error.to_string());
                    return Ok(decoded.map_err(stopped)??);
                }
                step = await_optional(self.data.as_mut().map(read_data)), if may_read_data => match step {
                    Ok(Step::More) => {}
                    Ok(Step::Frame(frame)) if log_data::is_compressed(&frame) => {
                        self.decompressing = Some(spawn_blocking(|| log_data::decode(frame)));
                    }
                    Ok(Step::Frame(frame)) => return Ok(log_data::decode(frame)?),
                    Ok(Step::End) => self.data = None,
                    // The other side has reset the stream.
                    Err(TransportError::Closed(_)) if connection.close_reason().is_none() => {
                        self.data = None;
                    }
                    Err(error) => return Err(error),
                },
            }
        }
    }
}

/// Reads several packets of log data, so that the other channels are not polled for each packet.
async fn read_data(reader: &mut FrameReader) -> Result<Step, TransportError> {
    reader.read_part(STEP_BYTES).await
}

fn decode_control(frame: &[u8]) -> Result<Message, TransportError> {
    match frame::decode(frame)? {
        Message::Batches { .. } => Err(unexpected_kind_error(frame)),
        message => Ok(message),
    }
}

fn decode_datagram(datagram: &[u8]) -> Result<Message, TransportError> {
    match frame::decode(datagram)? {
        message if message.is_datagram() => Ok(message),
        _ => Err(unexpected_kind_error(datagram)),
    }
}

/// The error for a message of a kind that is not allowed on the channel where it arrived.
fn unexpected_kind_error(frame: &[u8]) -> TransportError {
    TransportError::Frame(Fault::Kind(frame.first().copied().unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Lsn;
    use cairnlog_engine::replica::LogPosition;

    use super::*;

    #[test]
    fn messages_come_only_their_own_way() {
        let ready = frame::encode(&Message::Ready { flow: 1 });
        let (after, end, commit_lsn) = ((1, 2).into(), LogPosition::START, Lsn::new(9));
        let batches = frame::encode(&Message::Batches {
            flow: 8,
            after,
            end,
            commit_lsn,
            bytes: vec![0; 10],
        });
        assert!(decode_datagram(&ready[LENGTH_BYTES..]).is_err());
        assert!(decode_control(&batches[LENGTH_BYTES..]).is_err());
    }
}
