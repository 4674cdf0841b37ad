//! Aggregates the numeric status fields of several logs into totals for a node or a cluster.

use std::collections::BTreeMap;

use cairnlog_client::Status;

/// The sum of a field; `None` if no status contains the field.
pub fn sum(statuses: &[&Status], field: fn(&Status) -> Option<u64>) -> Option<u64> {
    statuses.iter().copied().filter_map(field).reduce(u64::saturating_add)
}

/// The highest value of a field; `None` if no status contains the field. Latencies cannot be added
/// up.
pub fn highest(statuses: &[&Status], field: fn(&Status) -> Option<f64>) -> Option<f64> {
    statuses.iter().copied().filter_map(field).reduce(f64::max)
}

/// Tracks the increase of a per-log counter, such as the commit LSN.
#[derive(Debug, Default)]
pub struct Growth {
    previous_by_log: BTreeMap<u32, u64>,
}

impl Growth {
    /// Returns the total growth of all logs since the last call. A log counts only if it is present
    /// in both calls: otherwise all its records would count as new when it is opened.
    pub fn advance(&mut self, by_log: BTreeMap<u32, u64>) -> u64 {
        let mut growth: u64 = 0;
        for (log, current) in &by_log {
            if let Some(previous) = self.previous_by_log.get(log) {
                growth = growth.saturating_add(current.saturating_sub(*previous));
            }
        }
        self.previous_by_log = by_log;
        growth
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_that_come_and_go_are_no_growth() {
        let mut growth = Growth::default();
        assert_eq!(growth.advance([(1, 50)].into()), 0);
        assert_eq!(growth.advance([(1, 60), (2, 9000)].into()), 10);
        assert_eq!(growth.advance([(1, 61), (2, 9004)].into()), 5);
        assert_eq!(growth.advance([(1, 63)].into()), 2);
    }
}
