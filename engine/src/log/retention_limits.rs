//! The limits of retention that can change while the log is open.

/// The current values of `Config::retain_bytes` and `Config::retain_seconds`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RetentionLimits {
    pub(super) retain_bytes: Option<u64>,
    pub(super) retain_seconds: Option<u64>,
}
