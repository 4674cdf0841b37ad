//! The connections of the probe: one QUIC stream, with bytes one way and acknowledgements back.
//!
//! An acknowledgement is the number of bytes of the stream that are durable, as a `u64`.

use std::net::{Ipv4Addr, SocketAddr};

use cairnlog_benches::Result;
use cairnlog_client::transport::{Limits, bare_endpoint};
use quinn::{Endpoint, RecvStream, SendStream, VarInt};

/// Longer than the default, because the probe does not reconnect.
const IDLE_MS: u64 = 20_000;

/// Listens on a port of 127.0.0.1, or on a free one for 0.
pub(super) fn bind(port: u16) -> Result<Endpoint> {
    Ok(bare_endpoint(port, &Limits { idle_ms: IDLE_MS, ..Limits::default() })?)
}

/// Opens a stream to the node on `port`.
pub(super) async fn connect(endpoint: &Endpoint, port: u16) -> Result<(SendStream, Acks)> {
    let connecting = endpoint.connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)), "probe")?;
    let connection = connecting.await?;
    let (sender, receiver) = connection.open_bi().await?;
    Ok((sender, Acks { receiver, partial: [0; 8], filled: 0 }))
}

/// Waits for the first bytes of a caller.
pub(super) async fn accept(endpoint: &Endpoint) -> Result<(SendStream, RecvStream)> {
    let incoming = endpoint.accept().await.ok_or("the endpoint is closed")?;
    let connection = incoming.await?;
    // The window is small until the caller is known.
    connection.set_receive_window(VarInt::from_u64(Limits::default().window_bytes())?);
    Ok(connection.accept_bi().await?)
}

/// The acknowledgements of a node.
pub(super) struct Acks {
    receiver: RecvStream,
    partial: [u8; 8],
    filled: usize,
}

impl Acks {
    /// Waits for the next one. Cancelling loses nothing.
    pub(super) async fn receive(&mut self) -> Result<u64> {
        while self.filled < self.partial.len() {
            let read = self.receiver.read(&mut self.partial[self.filled..]).await?;
            self.filled += read.ok_or("a node of the probe has stopped")?;
        }
        self.filled = 0;
        Ok(u64::from_le_bytes(self.partial))
    }
}
