//! How this process was started to treat signals.

/// Whether this process was started with the signal of this number ignored, as `nohup` and
/// background jobs of scripts do. Only Linux tells.
pub(crate) fn is_ignored(number: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    // Signal 1 is the lowest bit.
    ignored.is_some_and(|mask| mask >> (number - 1) & 1 == 1)
}
