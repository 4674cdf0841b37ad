//! Opens the UDP socket of an endpoint.
//!
//! Its buffers are large. If the system grants smaller ones, transfers are slower, and the server
//! warns.

#[cfg(target_os = "linux")]
mod linux;

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use quinn::AsyncUdpSocket;
use socket2::{Domain, Protocol, Socket, Type};

/// A buffer size that every system grants.
const BUFFER_BYTES_MIN: usize = 64 << 10;

/// Opens a socket on an address. Also returns warnings, for example if its buffers are too small.
pub(super) fn open(
    address: SocketAddr,
    buffer_bytes: usize,
) -> io::Result<(UdpSocket, Vec<String>)> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    let mut warnings = Vec::new();
    if address.is_ipv6() && address.ip().is_unspecified() && socket.set_only_v6(false).is_err() {
        warnings.push("cannot enable IPv4 on the IPv6 socket, so it accepts only IPv6".to_owned());
    }
    if let Err(error) = set_largest(buffer_bytes, |bytes| socket.set_recv_buffer_size(bytes)) {
        warnings.push(format!("cannot set the size of the UDP receive buffer: {error}"));
    }
    if let Err(error) = set_largest(buffer_bytes, |bytes| socket.set_send_buffer_size(bytes)) {
        warnings.push(format!("cannot set the size of the UDP send buffer: {error}"));
    }
    let granted = socket.recv_buffer_size()?.min(socket.send_buffer_size()?);
    // Linux adds its own overhead and reports twice the size.
    let granted = if cfg!(target_os = "linux") { granted / 2 } else { granted };
    if granted < buffer_bytes {
        let limits = if cfg!(target_os = "macos") {
            // This limit includes the overhead of the kernel.
            format!("kern.ipc.maxsockbuf={}", 2 * buffer_bytes)
        } else {
            format!("net.core.rmem_max={buffer_bytes} net.core.wmem_max={buffer_bytes}")
        };
        warnings.push(format!(
            "the UDP buffers are limited to {} KiB instead of the requested {} KiB, which slows \
             transfers down: run `sysctl -w {limits}`, and restart the server",
            granted >> 10,
            buffer_bytes >> 10
        ));
    }
    socket.bind(&address.into())?;
    Ok((socket.into(), warnings))
}

/// Sets the size of a buffer, and halves it while the system refuses it. Linux lowers a size above
/// its limit by itself, but macOS may return an error.
fn set_largest(mut bytes: usize, set: impl Fn(usize) -> io::Result<()>) -> io::Result<()> {
    loop {
        match set(bytes) {
            Err(_) if bytes / 2 >= BUFFER_BYTES_MIN => bytes /= 2,
            result => return result,
        }
    }
}

/// Registers a socket with the current tokio runtime.
#[cfg(target_os = "linux")]
pub(super) fn register(socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    Ok(Arc::new(linux::QuicSocket::new(socket)?))
}

/// Registers a socket with the current tokio runtime.
#[cfg(not(target_os = "linux"))]
pub(super) fn register(socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
    quinn::Runtime::wrap_udp_socket(&quinn::TokioRuntime, socket)
}
