//! Exact durations for people, in the spelling that the flags of `cairnlog` accept.

const UNITS_MS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// A duration such as `90d`, `2h30m` or `1s500ms`.
#[must_use]
pub fn format_ms(ms: u64) -> String {
    let mut parts = Vec::new();
    let mut rest_ms = ms;
    for (unit, unit_ms) in UNITS_MS {
        if rest_ms >= unit_ms {
            parts.push(format!("{}{unit}", rest_ms / unit_ms));
            rest_ms %= unit_ms;
        }
    }
    if parts.is_empty() { "0s".to_owned() } else { parts.concat() }
}

/// Like [`format_ms`], for seconds.
#[must_use]
pub fn format_seconds(seconds: u64) -> String {
    format_ms(seconds.saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_only_the_units_that_it_needs() {
        assert_eq!([0, 1500].map(format_ms), ["0s", "1s500ms"]);
        assert_eq!([59, 9000, 7_776_000].map(format_seconds), ["59s", "2h30m", "90d"]);
    }
}
