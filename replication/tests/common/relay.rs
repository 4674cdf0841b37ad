//! A UDP relay that loses and delays packets.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::Mutex;

/// What happens to each packet.
#[derive(Clone, Debug)]
pub(crate) struct Weather {
    pub(crate) lost_per_mille: u64,
    pub(crate) delay_ms: Range<u64>,
}

impl Weather {
    /// Sends a packet after a delay, or drops it.
    fn send(&self, socket: &Arc<UdpSocket>, to: SocketAddr, packet: &[u8]) {
        if random(0..1000) < self.lost_per_mille {
            return;
        }
        let socket = Arc::clone(socket);
        let packet = packet.to_vec();
        let delay = Duration::from_millis(random(self.delay_ms.clone()));
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            // The receiver may be closed.
            let _ = socket.send_to(&packet, to).await;
        });
    }
}

fn random(range: Range<u64>) -> u64 {
    range.start + RandomState::new().hash_one(0) % (range.end - range.start)
}

/// Relays packets to this address, and the responses back. Returns the address of the relay.
pub(crate) async fn relay(to: SocketAddr, weather: Weather) -> SocketAddr {
    let any = "127.0.0.1:0";
    let front = UdpSocket::bind(any).await.unwrap();
    let back = UdpSocket::bind(any).await.unwrap();
    let front = Arc::new(front);
    let back = Arc::new(back);
    let own = front.local_addr().unwrap();
    // A relay has one client.
    let client = Arc::new(Mutex::new(None));
    let there = Arc::clone(&back);
    let asked = Arc::clone(&client);
    let same = weather.clone();
    let listening = Arc::clone(&front);
    tokio::spawn(async move {
        let mut packet = vec![0; 1 << 16];
        while let Ok((length, from)) = listening.recv_from(&mut packet).await {
            *asked.lock().await = Some(from);
            same.send(&there, to, &packet[..length]);
        }
    });
    tokio::spawn(async move {
        let mut packet = vec![0; 1 << 16];
        while let Ok((length, _)) = back.recv_from(&mut packet).await {
            if let Some(client) = *client.lock().await {
                weather.send(&front, client, &packet[..length]);
            }
        }
    });
    own
}
