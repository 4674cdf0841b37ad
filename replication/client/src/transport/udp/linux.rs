//! A UDP socket that replaces the one in quinn. quinn's socket makes more system calls, which cost
//! 6% of the latency of a single append. The differences:
//!
//! - This socket normally polls only for readability. quinn's also polls for writability, so each
//!   sent packet wakes the thread.
//! - A read that returns fewer packets than there are buffers has emptied the socket. quinn's
//!   socket reads once more to find out. This needs `recvmmsg`, so other systems use quinn's.

use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A UDP socket for quinn that is registered for writability only after a send has blocked.
#[derive(Debug)]
pub(super) struct QuicSocket {
    /// Registered for readability.
    socket: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// A duplicate of the socket that is registered for writability. It is set by the first send
    /// that returns `WouldBlock`.
    writer: OnceLock<AsyncFd<UdpSocket>>,
    /// The descriptor for `writer`. It is duplicated up front, because the process may be out of
    /// file descriptors later.
    spare: Mutex<Option<UdpSocket>>,
}

impl QuicSocket {
    /// Requires a tokio runtime.
    pub(super) fn new(socket: UdpSocket) -> io::Result<QuicSocket> {
        let state = UdpSocketState::new((&socket).into())?;
        let spare = Mutex::new(Some(socket.try_clone()?));
        let socket = register_with_runtime(socket, Interest::READABLE)?;
        Ok(QuicSocket { socket, state, writer: OnceLock::new(), spare })
    }

    /// From now on, sending waits until the socket is writable.
    fn register_writer(&self) -> io::Result<()> {
        if let Some(spare) = self.spare.lock().take() {
            let _ = self.writer.set(register_with_runtime(spare, Interest::WRITABLE)?);
        }
        Ok(())
    }
}

#[allow(deprecated, reason = "its successor is unsafe; a std socket keeps its descriptor open")]
fn register_with_runtime(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(WritablePoller { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let send = |socket: &UdpSocket| self.state.send(socket.into(), transmit);
        if let Some(writer) = self.writer.get() {
            return writer.try_io(Interest::WRITABLE, send);
        }
        let sent = send(self.socket.get_ref());
        if sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.register_writer()?;
        }
        sent
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut ready = ready!(self.socket.poll_read_ready(context))?;
            match self.state.recv(self.socket.get_ref().into(), buffers, meta) {
                Ok(packets) => {
                    // A short read has drained the socket, so skip the read that would block.
                    if packets < buffers.len().min(meta.len()) {
                        ready.clear_ready();
                    }
                    return Poll::Ready(Ok(packets));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => ready.clear_ready(),
                // The error concerns one packet. If it were returned, quinn would end all
                // connections.
                Err(_) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// Waits until the socket is writable, for one connection.
struct WritablePoller {
    socket: Arc<QuicSocket>,
    waiting: Option<Pin<Box<dyn Future<Output = io::Result<()>> + Send + Sync>>>,
}

impl std::fmt::Debug for WritablePoller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WritablePoller").finish_non_exhaustive()
    }
}

impl UdpPoller for WritablePoller {
    fn poll_writable(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.socket.writer.get().is_none() {
            return Poll::Ready(Ok(()));
        }
        let socket = Arc::clone(&self.socket);
        let waiting = self.waiting.get_or_insert_with(|| {
            Box::pin(async move {
                let writer = socket.writer.get().expect("writer stays set");
                writer.writable().await.map(drop)
            })
        });
        let waited = ready!(waiting.as_mut().poll(context));
        self.waiting = None;
        Poll::Ready(waited)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    async fn receive(socket: &QuicSocket) -> Vec<u8> {
        let mut bytes = [0; 100];
        let mut meta = [RecvMeta::default(); 2];
        let (first, second) = bytes.split_at_mut(50);
        let mut buffers = [IoSliceMut::new(first), IoSliceMut::new(second)];
        let received = poll_fn(|context| socket.poll_recv(context, &mut buffers, &mut meta)).await;
        assert_eq!(received.unwrap(), 1);
        bytes[..meta[0].len].to_vec()
    }

    #[tokio::test]
    async fn packets_arrive_one_by_one() {
        let socket = QuicSocket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        for packet in [&b"one"[..], b"two", b"three"] {
            sender.send_to(packet, socket.local_addr().unwrap()).unwrap();
            assert_eq!(receive(&socket).await, packet);
        }
    }

    #[tokio::test]
    async fn a_full_socket_reports_capacity() {
        let socket = QuicSocket::new(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
        let socket = Arc::new(socket);
        let mut poller = socket.clone().create_io_poller();
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        let destination = receiver.local_addr().unwrap();
        let transmit =
            Transmit { destination, ecn: None, contents: b"one", segment_size: None, src_ip: None };
        for _ in 0..2 {
            poll_fn(|context| poller.as_mut().poll_writable(context)).await.unwrap();
            socket.try_send(&transmit).unwrap();
            assert_eq!(receiver.recv(&mut [0; 10]).unwrap(), 3);
            // As after a send that would block.
            socket.register_writer().unwrap();
        }
        assert!(socket.writer.get().is_some());
    }
}
