//! Limits for the memory and time of connections, and their translation to quinn's settings.
//!
//! A *QUIC window* is the flow-control limit on bytes in flight.
//!
//! Invariants
//!  QUIC-LIMITS-1. Between nodes, a QUIC stream that is not read never blocks another stream on the
//!      same connection, because the connection's window is the sum of the streams' windows. The
//!      same holds for lanes from a node to a client; lanes to a node share a window. Test:
//!      `streams_do_not_share_windows`.
//!
//! Bounds: a connection between nodes buffers at most ([`DATA_STREAMS_MAX`] + 1) windows of
//! received bytes and one more of sent bytes. The server chooses how much it buffers for each
//! client. A client buffers one window for each lane.
//!
//! Units: bytes, milliseconds.

use std::sync::Arc;
use std::time::Duration;

use quinn::{AckFrequencyConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};

use super::congestion::{CongestionControl, WindowSizes};

/// The number of QUIC streams for log data that a node may have open to a peer: one in use, and
/// older ones that are being reset.
pub(super) const DATA_STREAMS_MAX: u32 = 3;
const WINDOW_BYTES_MIN: u64 = 4 << 20;
/// The minimum window of a client's connection. It also applies to any caller that has not
/// identified itself as a node.
pub const CLIENT_WINDOW_BYTES_MIN: u64 = 16 << 10;
/// More than any network needs, and less than a QUIC integer can hold.
const WINDOW_BYTES_MAX: u64 = 1 << 32;
/// The largest UDP payload, for jumbo frames and for loopback. MTU discovery finds out what the
/// path supports. Large packets are better, because a packet costs about the same at any size. But
/// quinn passes ten packets to the kernel in one call. With the headers of UDP, IPv6 and Ethernet,
/// they must stay below 64 KiB. Otherwise Linux splits them in software, at three times the cost,
/// and above 65,507 bytes they are dropped silently.
pub(super) const PACKET_BYTES_MAX: u16 = 6540;
/// The accepting side acknowledges after this many packets, or after [`ACK_DELAY`]. quinn's default
/// is every second packet.
const PACKETS_PER_ACK: u32 = 10;
const ACK_DELAY: Duration = Duration::from_millis(4);
/// quinn's default initial congestion window, which is less than two packets of the largest size.
const INITIAL_WINDOW_BYTES_MIN: u64 = 12_000;
/// Range for the round trip that a connection assumes before it has measured one. The upper end is
/// quinn's default, which is meant for the internet.
const INITIAL_ROUND_TRIP_MS_MIN: u64 = 10;
const INITIAL_ROUND_TRIP_MS_MAX: u64 = 333;
const IDLE_MS_MAX: u64 = 3_600_000;
/// The connections of logs other than log 1 send this many keep-alives within `Limits::idle_ms`.
const KEEP_ALIVES_PER_TIMEOUT: u64 = 3;
const HANDSHAKE_MS_MIN: u64 = 2000;
const LANES_MAX: u32 = 1 << 16;
/// Datagrams carry only heartbeats, which are under 100 bytes and soon stale, so a small buffer is
/// enough.
const DATAGRAM_BUFFER_BYTES: usize = 64 << 10;

/// Limits of connections. The defaults suit nodes in one data center on a gigabit network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Target throughput of a QUIC stream.
    pub bandwidth_bytes_per_second: u64,
    /// Expected round trip. The window of a QUIC stream is the product of bandwidth and round trip,
    /// and at least 4 MiB. Time limits follow from the round trip, too.
    pub round_trip_ms: u64,
    /// A node that has connected to another node sends a keep-alive after this much silence. For
    /// logs other than log 1, it waits at least a third of `idle_ms`.
    pub keep_alive_ms: u64,
    /// A client sends a keep-alive after this much silence. A node may have a thousand idle
    /// clients.
    pub client_keep_alive_ms: u64,
    /// A connection ends after this long without any packet. Between nodes, the connections of
    /// logs other than log 1 get a third more, because of their fewer keep-alives.
    pub idle_ms: u64,
    /// Maximum number of connected clients. Other nodes and operators have further slots.
    pub connections_max: usize,
    /// Maximum number of open lanes on a client's connection.
    pub lanes_max: u32,
    /// Requested buffer size for each direction of the socket.
    pub udp_buffer_bytes: usize,
    /// Use generic segmentation offload, which passes several packets to the kernel at once. Some
    /// networks do not support it.
    pub gso: bool,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            bandwidth_bytes_per_second: 125_000_000,
            round_trip_ms: 20,
            keep_alive_ms: 200,
            client_keep_alive_ms: 500,
            idle_ms: 1500,
            connections_max: 1024,
            lanes_max: 256,
            udp_buffer_bytes: 8 << 20,
            gso: true,
        }
    }
}

impl Limits {
    /// The window of one QUIC stream in bytes.
    #[must_use]
    pub fn window_bytes(&self) -> u64 {
        self.bandwidth_delay_bytes().clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
    }

    fn bandwidth_delay_bytes(&self) -> u64 {
        self.bandwidth_bytes_per_second.saturating_mul(self.round_trip_ms) / 1000
    }

    /// The initial congestion window: two fifths of the bandwidth-delay product.
    fn initial_window_bytes(&self) -> u64 {
        (self.bandwidth_delay_bytes() / 5 * 2).clamp(INITIAL_WINDOW_BYTES_MIN, self.window_bytes())
    }

    /// The timeout for a handshake, including the first message in which a node identifies itself.
    /// Without packet loss this takes three round trips; the timeout allows for at least six.
    pub(super) fn handshake_max(&self) -> Duration {
        let ms = self.round_trip_ms.saturating_mul(6).clamp(HANDSHAKE_MS_MIN, IDLE_MS_MAX);
        Duration::from_millis(ms)
    }

    /// The window of all streams of a connection together.
    pub(super) fn connection_window_bytes(&self) -> u64 {
        self.window_bytes() * (u64::from(DATA_STREAMS_MAX) + 1)
    }

    /// quinn's settings for connecting to a node as a node, for the log with this number.
    pub(super) fn peer_config(&self, log: u32, control: CongestionControl) -> Arc<TransportConfig> {
        let silence_ms = if log == 1 { 0 } else { self.further_log_silence_ms() };
        let keep_alive_ms = self.keep_alive_ms.max(silence_ms);
        let mut config =
            self.outgoing_config(keep_alive_ms, self.connection_window_bytes(), control);
        config.max_idle_timeout(Some(self.idle_timeout(silence_ms)));
        Arc::new(config)
    }

    /// How long the connections of a log other than log 1 may be silent on purpose. A server may
    /// have many idle logs, each with a connection to every other node.
    fn further_log_silence_ms(&self) -> u64 {
        self.idle_ms / KEEP_ALIVES_PER_TIMEOUT
    }

    /// The idle timeout: the longest stall that a connection must survive, plus `silence_ms`, for
    /// which it may already have been silent between two keep-alives.
    fn idle_timeout(&self, silence_ms: u64) -> IdleTimeout {
        let stall_ms = self.idle_ms.max(self.round_trip_ms.saturating_mul(3));
        IdleTimeout::from(var_int(stall_ms.saturating_add(silence_ms).clamp(1, IDLE_MS_MAX)))
    }

    /// quinn's settings for connecting to a node as a client.
    pub(super) fn client_config(&self, control: CongestionControl) -> Arc<TransportConfig> {
        // A slow reader must not block responses on other lanes.
        let window_bytes = self.window_bytes() * u64::from(self.lanes_max.clamp(1, LANES_MAX));
        Arc::new(self.outgoing_config(self.client_keep_alive_ms, window_bytes, control))
    }

    fn outgoing_config(
        &self,
        keep_alive_ms: u64,
        window_bytes: u64,
        control: CongestionControl,
    ) -> TransportConfig {
        // The node opens no bidirectional streams.
        let mut config = self.base_config(0, window_bytes, control);

        // Only the connecting side requests fewer acknowledgements. A node may have a small send
        // window for a client. If that client delayed its acknowledgements, the node would stall
        // after each window.
        let mut ack_frequency = AckFrequencyConfig::default();
        ack_frequency
            .ack_eliciting_threshold(VarInt::from_u32(PACKETS_PER_ACK))
            .max_ack_delay(Some(ACK_DELAY));
        config
            .ack_frequency_config(Some(ack_frequency))
            .keep_alive_interval(Some(Duration::from_millis(keep_alive_ms.max(1))));
        config
    }

    /// quinn's settings for accepting connections. The receive window is small until the caller has
    /// identified itself. Only the caller sends keep-alives.
    pub(super) fn server_config(&self, control: CongestionControl) -> Arc<TransportConfig> {
        let mut config = self.base_config(self.lanes_max.max(1), CLIENT_WINDOW_BYTES_MIN, control);
        // QUIC uses the shorter timeout of the two sides, so this lets the caller choose.
        config.max_idle_timeout(Some(self.idle_timeout(self.further_log_silence_ms())));
        Arc::new(config)
    }

    /// The settings that both sides use. The other side may open `streams_max` bidirectional
    /// streams, and send `receive_window` bytes on all of them.
    fn base_config(
        &self,
        streams_max: u32,
        receive_window: u64,
        control: CongestionControl,
    ) -> TransportConfig {
        let initial_round_trip_ms =
            self.round_trip_ms.clamp(INITIAL_ROUND_TRIP_MS_MIN, INITIAL_ROUND_TRIP_MS_MAX);

        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(PACKET_BYTES_MAX);
        let sizes = WindowSizes {
            initial_bytes: self.initial_window_bytes(),
            floor_bytes_max: self.window_bytes(),
        };

        let mut config = TransportConfig::default();
        config
            .congestion_controller_factory(control.factory(sizes))
            .mtu_discovery_config(Some(discovery))
            .max_concurrent_bidi_streams(VarInt::from_u32(streams_max))
            .max_concurrent_uni_streams(VarInt::from_u32(DATA_STREAMS_MAX))
            .stream_receive_window(var_int(self.window_bytes()))
            .receive_window(var_int(receive_window))
            // One extra window, because quinn counts a buffer against this limit until all of it is
            // acknowledged.
            .send_window(self.connection_window_bytes() + self.window_bytes())
            .max_idle_timeout(Some(self.idle_timeout(0)))
            // Determines when the first lost packet is sent again.
            .initial_rtt(Duration::from_millis(initial_round_trip_ms))
            .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
            .datagram_send_buffer_size(DATAGRAM_BUFFER_BYTES)
            .enable_segmentation_offload(self.gso);
        config
    }
}

fn var_int(value: u64) -> VarInt {
    VarInt::from_u64(value).expect("limits are clamped below 2^62")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_do_not_share_windows() {
        let mut limits = Limits::default();
        assert_eq!(limits.window_bytes(), 4 << 20, "2.5 MB are raised");
        limits.bandwidth_bytes_per_second = 1_250_000_000;
        assert_eq!(limits.window_bytes(), 25_000_000);
        assert_eq!(limits.initial_window_bytes(), 10_000_000);
        let data = limits.window_bytes() * u64::from(DATA_STREAMS_MAX);
        assert_eq!(limits.connection_window_bytes() - data, limits.window_bytes());
    }

    #[test]
    fn an_idle_log_survives_the_same_stall_as_log_1() {
        let limits = Limits { idle_ms: 2400, ..Limits::default() };
        let control = CongestionControl::default();
        for (config, setting) in [
            (limits.peer_config(1, control), "max_idle_timeout: Some(2400)"),
            (limits.client_config(control), "max_idle_timeout: Some(2400)"),
            (limits.peer_config(5, control), "keep_alive_interval: Some(800ms)"),
            (limits.peer_config(5, control), "max_idle_timeout: Some(3200)"),
            (limits.server_config(control), "max_idle_timeout: Some(3200)"),
        ] {
            // quinn has no getters for its settings.
            assert!(format!("{config:?}").contains(setting), "{setting} is not in {config:?}");
        }
    }

    #[test]
    fn ten_packets_and_their_headers_can_be_offloaded() {
        // UDP, IPv6, and Ethernet with a VLAN tag.
        let header_bytes: usize = [8, 40, 18].iter().sum();
        assert!(10 * usize::from(PACKET_BYTES_MAX) + header_bytes < (64 << 10));
    }

    #[test]
    fn no_limit_is_too_large() {
        let limits = Limits {
            bandwidth_bytes_per_second: u64::MAX,
            round_trip_ms: u64::MAX,
            idle_ms: u64::MAX,
            ..Limits::default()
        };
        let control = CongestionControl::LossTolerant;
        let _config = (limits.client_config(control), limits.server_config(control));
    }
}
