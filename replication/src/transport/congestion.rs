//! [`CongestionControl`]: how a connection adapts its sending rate to the network.

/// How a node adapts its sending rate to the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CongestionControl {
    /// Slows down at each lost packet, as TCP usually does.
    #[default]
    Cubic,
    /// Keeps its rate while the link loses a few packets.
    LossTolerant,
}
