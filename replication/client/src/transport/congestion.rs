//! Congestion control: how many bytes a connection may have in flight.
//!
//! CUBIC takes every lost packet for a full queue. On a long link that loses packets at random, its
//! window therefore stays at a few dozen packets. [`CongestionControl::LossTolerant`] puts a
//! [`Floor`] under that window, which follows the share of lost packets instead of single losses.
//!
//! quinn's BBR is not offered. It estimates the bandwidth from the gap between two
//! acknowledgements, and never lowers that estimate, so it floods a narrow link.
//!
//! Invariants
//!  CONGESTION-1. Light loss does not lower the floor. Test: `light_loss_does_not_slow_down`.
//!  CONGESTION-2. On a narrow link, the floor settles near what the link holds, whatever bandwidth
//!      the settings state. Test: `the_floor_finds_the_capacity`.
//!
//! Units: bytes.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// A link that loses more than this share of a sample is congested.
const TOLERATED_LOSS_PERCENT: u64 = 5;
/// A smaller sample would often exceed the tolerated loss by chance.
const SAMPLE_PACKETS_MIN: u64 = 100;
/// The floor rises by this fraction of itself, and falls this far below what the link delivered.
const STEP_DIVISOR: u64 = 8;

/// How a node reacts to lost packets, on all QUIC connections on which it sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CongestionControl {
    /// CUBIC, as in TCP. It slows down at every lost packet, and shares a link fairly.
    #[default]
    Cubic,
    /// Keeps its rate while up to 5 % of the packets are lost. On a full link, it takes bandwidth
    /// from TCP.
    LossTolerant,
}

/// The sizes that a congestion window gets from the limits of its connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct WindowSizes {
    pub(super) initial_bytes: u64,
    /// Flow control allows no more in flight, so a higher floor would have no use.
    pub(super) floor_bytes_max: u64,
}

impl CongestionControl {
    pub(super) fn factory(self, sizes: WindowSizes) -> Arc<dyn ControllerFactory + Send + Sync> {
        let mut cubic = CubicConfig::default();
        cubic.initial_window(sizes.initial_bytes);
        let cubic = Arc::new(cubic);
        match self {
            CongestionControl::Cubic => cubic,
            CongestionControl::LossTolerant => Arc::new(LossTolerantFactory { cubic, sizes }),
        }
    }
}

struct LossTolerantFactory {
    cubic: Arc<CubicConfig>,
    sizes: WindowSizes,
}

impl ControllerFactory for LossTolerantFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        Box::new(LossTolerant {
            cubic: Arc::clone(&self.cubic).build(now, current_mtu),
            floor: Floor::new(self.sizes, current_mtu, now),
        })
    }
}

/// CUBIC above a floor.
struct LossTolerant {
    cubic: Box<dyn Controller>,
    floor: Floor,
}

impl Controller for LossTolerant {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
        // Not in `on_ack`: quinn reports the losses that an acknowledgement reveals after it.
        self.floor.adjust(now);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        self.floor.sample.count_delivered(now, sent, bytes);
        self.floor.sample.had_backlog |= !app_limited;
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        self.cubic.on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
        self.floor.sample.count_lost(sent, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.cubic.on_mtu_update(new_mtu);
        self.floor.packet_bytes = new_mtu.into();
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(self.floor.bytes)
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(LossTolerant { cubic: self.cubic.clone_box(), floor: self.floor.clone() })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// The least congestion window. It changes once for each [`Sample`].
#[derive(Clone, Debug)]
struct Floor {
    bytes: u64,
    bytes_max: u64,
    packet_bytes: u64,
    sample: Sample,
}

impl Floor {
    fn new(sizes: WindowSizes, packet_bytes: u16, now: Instant) -> Floor {
        Floor {
            bytes: sizes.initial_bytes,
            bytes_max: sizes.floor_bytes_max,
            packet_bytes: packet_bytes.into(),
            sample: Sample::new(now),
        }
    }

    /// If the sample is complete, moves the floor and begins the next sample.
    fn adjust(&mut self, now: Instant) {
        let total_bytes = self.sample.delivered_bytes + self.sample.lost_bytes;
        if !self.sample.spans_round_trip || total_bytes < SAMPLE_PACKETS_MIN * self.packet_bytes {
            return;
        }

        let loss_percent = (self.sample.lost_bytes * 100).div_ceil(total_bytes);
        if loss_percent > TOLERATED_LOSS_PERCENT {
            let delivered_bytes = self.bytes * (100 - loss_percent) / 100;
            // An outage loses everything, but says nothing about the capacity.
            self.bytes = (delivered_bytes - delivered_bytes / STEP_DIVISOR).max(self.bytes / 2);
        } else if self.sample.had_backlog {
            let step_bytes = (self.bytes / STEP_DIVISOR).max(self.packet_bytes);
            self.bytes = (self.bytes + step_bytes).min(self.bytes_max);
        }
        self.sample = Sample::new(now);
    }
}

/// The fate of the packets that were sent with the current floor. Earlier packets do not count:
/// their loss has lowered the floor already.
#[derive(Clone, Debug)]
struct Sample {
    began: Instant,
    first_delivery: Option<Instant>,
    /// Whether a packet that was sent after `first_delivery` has been delivered.
    spans_round_trip: bool,
    delivered_bytes: u64,
    lost_bytes: u64,
    /// Whether data had to wait for the window, or for the pacing that follows from it.
    had_backlog: bool,
}

impl Sample {
    fn new(now: Instant) -> Sample {
        Sample {
            began: now,
            first_delivery: None,
            spans_round_trip: false,
            delivered_bytes: 0,
            lost_bytes: 0,
            had_backlog: false,
        }
    }

    fn count_delivered(&mut self, now: Instant, sent: Instant, bytes: u64) {
        if sent >= self.began {
            self.delivered_bytes += bytes;
            let first_delivery = *self.first_delivery.get_or_insert(now);
            self.spans_round_trip |= sent >= first_delivery;
        }
    }

    fn count_lost(&mut self, sent: Instant, bytes: u64) {
        if sent >= self.began {
            self.lost_bytes += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SIZES: WindowSizes = WindowSizes { initial_bytes: 1_000_000, floor_bytes_max: 8_000_000 };
    const ROUND_TRIP: Duration = Duration::from_millis(50);

    /// A sender that has one window in flight in each round trip.
    struct Sender {
        floor: Floor,
        now: Instant,
        has_backlog: bool,
    }

    impl Sender {
        fn new() -> Sender {
            let now = Instant::now();
            Sender { floor: Floor::new(SIZES, 1400, now), now, has_backlog: true }
        }

        /// `lost_of` returns the bytes that the link loses of a window.
        fn run(&mut self, round_trips: u32, lost_of: impl Fn(u64) -> u64) {
            for _ in 0..round_trips {
                let sent = self.now;
                // CUBIC keeps two packets in flight.
                let window_bytes = self.floor.bytes.max(2 * self.floor.packet_bytes);
                let lost_bytes = lost_of(window_bytes);
                self.now += ROUND_TRIP;
                self.floor.sample.count_delivered(self.now, sent, window_bytes - lost_bytes);
                self.floor.sample.count_lost(sent, lost_bytes);
                self.floor.sample.had_backlog |= self.has_backlog;
                self.floor.adjust(self.now);
            }
        }
    }

    #[test]
    fn light_loss_does_not_slow_down() {
        let mut sender = Sender::new();
        sender.has_backlog = false;
        sender.run(40, |window| window / 25);
        assert_eq!(sender.floor.bytes, SIZES.initial_bytes, "an unused window does not grow");
        sender.has_backlog = true;
        sender.run(40, |window| window / 25);
        assert_eq!(sender.floor.bytes, SIZES.floor_bytes_max);
    }

    #[test]
    fn the_floor_finds_the_capacity() {
        let mut sender = Sender::new();
        for capacity in [200_000, 3_000_000, 20_000, 500_000] {
            let overflow = |window: u64| window.saturating_sub(capacity);
            sender.run(150, overflow);
            for _ in 0..50 {
                sender.run(1, overflow);
                let percent = sender.floor.bytes * 100 / capacity;
                assert!((80..=120).contains(&percent), "{percent} % of {capacity}");
            }
        }
    }

    #[test]
    fn heavy_loss_leaves_the_window_to_cubic_until_it_ends() {
        let mut sender = Sender::new();
        sender.run(2, |window| window);
        assert_eq!(sender.floor.bytes, SIZES.initial_bytes / 2);
        sender.run(3000, |window| window / 5);
        assert_eq!(sender.floor.bytes, 0);
        sender.run(700, |_| 0);
        assert_eq!(sender.floor.bytes, SIZES.floor_bytes_max);
    }

    #[test]
    fn losses_from_before_a_change_do_not_count_again() {
        let mut sender = Sender::new();
        let sent_before = sender.now;
        sender.run(2, |window| window / 4);
        let lowered_bytes = sender.floor.bytes;
        assert!(lowered_bytes < SIZES.initial_bytes);
        sender.floor.sample.count_lost(sent_before, lowered_bytes);
        sender.run(2, |_| 0);
        assert!(sender.floor.bytes > lowered_bytes);
    }
}
