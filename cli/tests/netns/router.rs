//! Links with a delay, random loss and a bottleneck, for which many kernels have no `netem`.
//!
//! A thread takes over the forwarding in the hub of a [`Network`]. It receives each packet on a
//! packet socket, keeps it until it is due, and sends it on a raw socket. It carries UDP and TCP.
//! The rules of [`Network::set`] do not apply to its packets.
//!
//! Bounds: a bottleneck queues packets for [`QUEUE`], and drops further ones.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketType, eth, ipproto, recv, sendto, socket,
};

use crate::common::Random;
use crate::common::replicas::NODES;
use crate::common::serving::TIMEOUT;
use crate::netns::network::{Host, Network, network};

const QUEUE: Duration = Duration::from_millis(50);
/// The thread notices the end of the test within this time.
const SLEEP_MAX: Duration = Duration::from_millis(100);
/// Holds the packets that arrive while the thread has no processor.
const RECEIVE_BUFFER_BYTES: usize = 64 << 20;
/// After receiving this many packets, the thread sends those that are due.
const BURST_PACKETS: usize = 64;
const PACKET_BYTES_MAX: usize = 1500;
const HOSTS: usize = Host::ALL.len();

/// An IPv4 header without options, and its fields.
const HEADER_BYTES: usize = 20;
const PROTOCOL_AT: usize = 9;
const SOURCE_AT: usize = 12;
const DESTINATION_AT: usize = 16;
const TCP: u8 = 6;
const UDP: u8 = 17;
const TCP_CHECKSUM_AT: usize = HEADER_BYTES + 16;
const UDP_CHECKSUM_AT: usize = HEADER_BYTES + 6;

/// The path between two hosts. Loss and rate hold for each direction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub(crate) round_trip: Duration,
    pub(crate) loss_per_million: u64,
    /// The rate of a bottleneck that all connections between the two hosts share.
    pub(crate) bytes_per_second: Option<u64>,
}

impl Link {
    pub(crate) const PERFECT: Link =
        Link { round_trip: Duration::ZERO, loss_per_million: 0, bytes_per_second: None };
    pub(crate) const CUT: Link = Link { loss_per_million: 1_000_000, ..Link::PERFECT };
}

struct Packet {
    due: Instant,
    bytes: Vec<u8>,
}

/// One direction of a link. Its packets keep their order, also when the delay changes.
struct Direction {
    link: Link,
    packets: VecDeque<Packet>,
    /// When the bottleneck has passed all packets that it has accepted.
    busy_until: Instant,
    delivered_bytes: u64,
}

impl Direction {
    fn accept(&mut self, bytes: &[u8], random: &mut Random) {
        if random.below(1_000_000) < self.link.loss_per_million {
            return;
        }
        let mut passed = Instant::now();
        if let Some(rate) = self.link.bytes_per_second {
            if self.busy_until > passed + QUEUE {
                return;
            }
            let sending = Duration::from_nanos(bytes.len() as u64 * 1_000_000_000 / rate);
            passed = passed.max(self.busy_until) + sending;
            self.busy_until = passed;
        }
        let due = passed + self.link.round_trip / 2;
        self.packets.push_back(Packet { due, bytes: bytes.to_vec() });
    }

    /// Sends the packets that are due. Returns when the next one is due.
    fn deliver(&mut self, outgoing: &OwnedFd) -> Option<Instant> {
        while self.packets.front()?.due <= Instant::now() {
            let mut bytes = self.packets.pop_front()?.bytes;
            complete_checksum(&mut bytes);
            let destination = SocketAddrV4::new(address_at(&bytes, DESTINATION_AT), 0);
            // A packet for which the kernel has no space is lost, as in any router.
            if sendto(outgoing, &bytes, SendFlags::empty(), &destination).is_ok() {
                self.delivered_bytes += bytes.len() as u64;
            }
        }
        Some(self.packets.front()?.due)
    }
}

struct Shared {
    /// By [`index_of`].
    directions: Mutex<Vec<Direction>>,
    stop: AtomicBool,
}

impl Shared {
    fn forward(&self, incoming: &OwnedFd, outgoing: &OwnedFd) {
        // Which packets are lost depends on their timing, so a seed would repeat nothing.
        let mut random = Random::of(0);
        while !self.stop.load(Ordering::SeqCst) {
            let mut directions = self.directions.lock().unwrap();
            receive(incoming, &mut directions, &mut random);
            let due = directions.iter_mut().filter_map(|one| one.deliver(outgoing)).min();
            drop(directions);

            let sleep = due.map_or(SLEEP_MAX, |due| due.saturating_duration_since(Instant::now()));
            let sleep = Timespec::try_from(sleep).unwrap();
            let polled = poll(&mut [PollFd::new(incoming, PollFlags::IN)], Some(&sleep));
            assert!(matches!(polled, Ok(_) | Err(Errno::INTR)), "{polled:?}");
        }
    }
}

/// Forwards the packets of a network until it is dropped.
pub(crate) struct Router {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Router {
    /// Starts with perfect links.
    pub(crate) fn start(network: &Network) -> Router {
        let (incoming, outgoing) = network.take_over_hub(|| {
            let incoming = socket(AddressFamily::PACKET, SocketType::DGRAM, Some(eth::IP));
            let outgoing = socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW));
            (incoming.expect("this test needs packet sockets"), outgoing.unwrap())
        });
        set_socket_recv_buffer_size_force(&incoming, RECEIVE_BUFFER_BYTES).unwrap();
        let direction = |_| Direction {
            link: Link::PERFECT,
            packets: VecDeque::new(),
            busy_until: Instant::now(),
            delivered_bytes: 0,
        };
        let directions = Mutex::new((0..HOSTS * HOSTS).map(direction).collect());
        let shared = Arc::new(Shared { directions, stop: AtomicBool::new(false) });
        let forwarding = Arc::clone(&shared);
        let thread = std::thread::spawn(move || forwarding.forward(&incoming, &outgoing));
        Router { shared, thread: Some(thread) }
    }

    /// Changes the link between two hosts, in both directions.
    pub(crate) fn set(&self, one: Host, other: Host, link: Link) {
        let mut directions = self.shared.directions.lock().unwrap();
        directions[index_of(one.number(), other.number())].link = link;
        directions[index_of(other.number(), one.number())].link = link;
    }

    /// Changes the links between all nodes. Those of the clients stay as they are.
    pub(crate) fn set_between_nodes(&self, link: Link) {
        for one in 1..=NODES {
            for other in 1..one {
                self.set(Host::Node(one), Host::Node(other), link);
            }
        }
    }

    /// The bytes that have arrived in one direction, with the headers of their packets.
    pub(crate) fn delivered_bytes(&self, from: Host, to: Host) -> u64 {
        self.shared.directions.lock().unwrap()[index_of(from.number(), to.number())].delivered_bytes
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        let ended = self.thread.take().unwrap().join();
        assert!(ended.is_ok() || std::thread::panicking(), "the router has failed");
    }
}

fn index_of(from: usize, to: usize) -> usize {
    (from - 1) * HOSTS + to - 1
}

/// Passes the packets that have arrived to their directions.
fn receive(incoming: &OwnedFd, directions: &mut [Direction], random: &mut Random) {
    let mut buffer = [0; PACKET_BYTES_MAX];
    for _ in 0..BURST_PACKETS {
        let Ok((length, _)) = recv(incoming, &mut buffer[..], RecvFlags::DONTWAIT) else { return };
        let packet = &buffer[..length];
        let from = Host::number_at(address_at(packet, SOURCE_AT));
        let to = Host::number_at(address_at(packet, DESTINATION_AT));
        if let (Some(from), Some(to)) = (from, to) {
            directions[index_of(from, to)].accept(packet, random);
        }
    }
}

fn address_at(packet: &[u8], at: usize) -> Ipv4Addr {
    Ipv4Addr::new(packet[at], packet[at + 1], packet[at + 2], packet[at + 3])
}

/// A sender leaves the checksum to its device, and a virtual device never computes it.
fn complete_checksum(packet: &mut [u8]) {
    match packet[PROTOCOL_AT] {
        // Zero means that the packet has none.
        UDP => packet[UDP_CHECKSUM_AT..][..2].fill(0),
        TCP => {
            packet[TCP_CHECKSUM_AT..][..2].fill(0);
            let length = u16::try_from(packet.len() - HEADER_BYTES).unwrap();
            let protocol_and_length = u128::from(length.swap_bytes()) + (u128::from(TCP) << 8);
            // The two addresses end the header, and the segment follows them.
            let sum = (protocol_and_length + sum_of_words(&packet[SOURCE_AT..])) % 0xffff;
            let checksum = !u16::try_from(sum).unwrap();
            packet[TCP_CHECKSUM_AT..][..2].copy_from_slice(&checksum.to_le_bytes());
        }
        _ => {}
    }
}

/// A number that equals the sum of the little-endian 16-bit words, modulo `0xffff`.
fn sum_of_words(bytes: &[u8]) -> u128 {
    let (chunks, rest) = bytes.as_chunks::<16>();
    let mut last = [0; 16];
    last[..rest.len()].copy_from_slice(rest);
    chunks.iter().chain([&last]).map(|chunk| u128::from_le_bytes(*chunk) % 0xffff).sum()
}

#[test]
#[ignore = "needs root and network namespaces"]
fn a_link_delays_and_limits_a_connection() {
    const SENT_BYTES: usize = 100_001;
    let network = network();
    let router = Router::start(&network);
    let round_trip = Duration::from_millis(60);
    let link = Link { round_trip, bytes_per_second: Some(200_000), ..Link::PERFECT };
    router.set(Host::Client, Host::Node(2), link);
    let address = format!("{}:7000", Host::Node(2).address());
    let listener = network.at(Host::Node(2), || TcpListener::bind(&address)).unwrap();

    let start = Instant::now();
    let mut sender = network.at(Host::Client, || TcpStream::connect(&address)).unwrap();
    assert!(start.elapsed() >= round_trip);

    let sent: Vec<u8> = (0..=250).cycle().take(SENT_BYTES).collect();
    let mut received = vec![0; SENT_BYTES];
    let (mut receiver, _) = listener.accept().unwrap();
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| sender.write_all(&sent).unwrap());
        receiver.read_exact(&mut received).unwrap();
    });
    assert!(received == sent);
    assert!(start.elapsed() >= Duration::from_millis(500));
    assert!(router.delivered_bytes(Host::Client, Host::Node(2)) > SENT_BYTES as u64);
}

#[test]
#[ignore = "needs root and network namespaces"]
fn a_link_loses_its_share_of_packets() {
    let network = network();
    let router = Router::start(&network);
    router.set(Host::Client, Host::Node(2), Link { loss_per_million: 500_000, ..Link::PERFECT });
    let address = format!("{}:7000", Host::Node(2).address());
    let receiver = network.at(Host::Node(2), || UdpSocket::bind(&address)).unwrap();
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();
    let sender = network.at(Host::Client, || UdpSocket::bind("0.0.0.0:0")).unwrap();

    // Packets keep their order, so one of the last 30 ends the count.
    for number in 0..130_u8 {
        sender.send_to(&[number], &address).unwrap();
    }
    let next = || {
        let mut number = [0];
        receiver.recv(&mut number).unwrap();
        number[0]
    };
    let arrived = std::iter::repeat_with(next).take_while(|number| *number < 100).count();
    assert!((25..=75).contains(&arrived), "{arrived} of 100");
}
