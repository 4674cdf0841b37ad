//! [`QuotaMeter`]: measures the prefixes that have quotas, and passes the result to the table of
//! streams, which refuses the appends.
//!
//! Each quota is a note in log 1. A node reads the notes from its own replica, so they apply even
//! while log 1 has no leader. Followers measure too: for the status, for the other logs of their
//! node, and for a failover.
//!
//! Invariant QUOTAS-1. A new leader measures before it admits an append to streams, unless its last
//! scan took more than [`QUICK_SCAN`]. It then begins with the result of that scan. Test:
//! `a_quota_holds_from_the_first_append_after_a_restart` in cli/tests/kafka/quotas.rs.
//!
//! Bounds: a scan locks the table for a few hundred streams at a time, and scans take at most a
//! tenth of the time. Without quotas, there is no scan, task or timer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairnlog_engine::streams::server::{ConsumerFilter, Quota, ReplicaStreams, TEXT_NOTE};
use cairnlog_engine::streams::{StreamError, StreamInfo};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::ticks;

/// The stream of a quota has this name, followed by the quota's prefix.
pub(crate) const NOTES_PREFIX: &str = "__cairnlog/quotas/";
/// Far above the limit for quotas, which concurrent requests can exceed by a few.
const NOTES_MAX: usize = 1000;

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a scan is at least this many times as long as the scan.
const PAUSE_FACTOR: u32 = 9;
/// A failover waits for a scan that is at most this long.
const QUICK_SCAN: Duration = Duration::from_millis(20);

/// The text of a quota's note, as JSON.
#[derive(Serialize, Deserialize)]
pub(crate) struct QuotaNote {
    pub(crate) limit_bytes: u64,
}

/// A number of bytes for each prefix.
type BytesByPrefix = BTreeMap<String, u64>;

/// The quotas of a process, with what its logs have measured. It is never locked for long.
#[derive(Default)]
pub(crate) struct SharedQuotas(Mutex<Measured>);

#[derive(Default)]
struct Measured {
    limits: BytesByPrefix,
    /// Has an entry for each log whose table has quotas.
    used_by_log: BTreeMap<u32, BytesByPrefix>,
}

impl SharedQuotas {
    /// The quotas in the order of their prefixes, with their usage in all logs of this node.
    pub(crate) fn list(&self) -> Vec<Quota> {
        let measured = self.0.lock();
        let mut quotas = Vec::with_capacity(measured.limits.len());
        for (prefix, limit_bytes) in &measured.limits {
            let in_logs = measured.used_by_log.values().filter_map(|used| used.get(prefix));
            let used_bytes = in_logs.copied().fold(0, u64::saturating_add);
            quotas.push(Quota { prefix: prefix.clone(), limit_bytes: *limit_bytes, used_bytes });
        }
        quotas
    }

    /// Whether there are quotas, or this log still enforces deleted ones.
    fn concern(&self, log: u32) -> bool {
        let measured = self.0.lock();
        !measured.limits.is_empty() || measured.used_by_log.contains_key(&log)
    }

    fn prefixes(&self) -> Vec<String> {
        self.0.lock().limits.keys().cloned().collect()
    }

    /// Stores the result of a scan of one log, and the limits if that has read them.
    fn report(&self, log: u32, used: BytesByPrefix, limits: Option<BytesByPrefix>) {
        let mut measured = self.0.lock();
        if let Some(limits) = limits {
            measured.limits = limits;
        }
        if used.is_empty() {
            measured.used_by_log.remove(&log);
        } else {
            measured.used_by_log.insert(log, used);
        }
    }
}

/// Measures the prefixes in one log.
pub(crate) struct QuotaMeter {
    log: u32,
    shared: Arc<SharedQuotas>,
    schedule: Mutex<Schedule>,
    /// Held during a scan.
    turn: Mutex<()>,
    /// Set while a new leader has to measure first (QUOTAS-1).
    holds_appends: AtomicBool,
}

struct Schedule {
    has_quotas: bool,
    has_measured: bool,
    due: Instant,
    last_duration: Duration,
}

impl QuotaMeter {
    pub(super) fn new(log: u32, shared: Arc<SharedQuotas>) -> QuotaMeter {
        let schedule = Schedule {
            has_quotas: false,
            has_measured: false,
            due: Instant::now(),
            last_duration: Duration::ZERO,
        };
        QuotaMeter {
            log,
            shared,
            schedule: Mutex::new(schedule),
            turn: Mutex::new(()),
            holds_appends: AtomicBool::new(false),
        }
    }

    /// Makes appends to streams wait for the next [`QuotaMeter::update`]. Call it before the table
    /// begins to lead.
    pub(super) fn hold_appends(&self) {
        self.holds_appends.store(true, Ordering::Release);
    }

    pub(super) fn holds_appends(&self) -> bool {
        self.holds_appends.load(Ordering::Acquire)
    }

    /// Reads the limits from log 1 after a start. Call it before the list of logs is published: the
    /// other logs open then, and may lead at once.
    pub(super) fn measure_at_start(&self, streams: &ReplicaStreams) {
        if self.log != 1 || self.schedule.lock().has_measured {
            return;
        }
        self.measure(streams);
    }

    /// Finds out whether the log needs scans, and releases the appends of a new leader. Call it
    /// after each update of the table, in a thread that may wait for the disk.
    pub(super) fn update(&self, streams: &ReplicaStreams) {
        let has_quotas = self.shared.concern(self.log)
            || (self.log == 1 && read_notes(streams, 1).is_ok_and(|notes| !notes.is_empty()));
        let mut schedule = self.schedule.lock();
        schedule.has_quotas = has_quotas;
        if !self.holds_appends() {
            return;
        }
        schedule.due = Instant::now();
        let is_quick = schedule.last_duration <= QUICK_SCAN;
        drop(schedule);
        if has_quotas && is_quick {
            self.measure(streams);
        }
        self.holds_appends.store(false, Ordering::Release);
    }

    pub(super) fn is_due(&self) -> bool {
        let schedule = self.schedule.lock();
        schedule.has_quotas && Instant::now() >= schedule.due
    }

    /// Scans the prefixes, and makes the table enforce their quotas. Call it in a thread that may
    /// wait for the disk.
    pub(crate) fn measure(&self, streams: &ReplicaStreams) {
        let _turn = self.turn.lock();
        let began = Instant::now();
        // If the notes cannot be read, the known limits stay in force.
        let limits = if self.log == 1 { read_limits(streams).ok() } else { None };
        let prefixes: Vec<String> = match &limits {
            Some(limits) => limits.keys().cloned().collect(),
            None => self.shared.prefixes(),
        };
        let used = streams.begin_quota_scan(&prefixes);
        self.shared.report(self.log, prefixes.iter().cloned().zip(used).collect(), limits);
        // Log 1 may have added a quota meanwhile, which this scan has not measured.
        let mut quotas = self.shared.list();
        quotas.retain(|quota| prefixes.contains(&quota.prefix));
        streams.finish_quota_scan(quotas);

        let duration = began.elapsed();
        let mut schedule = self.schedule.lock();
        schedule.has_measured = true;
        schedule.last_duration = duration;
        schedule.due = ticks::next(SCAN_INTERVAL).max(Instant::now() + duration * PAUSE_FACTOR);
    }
}

fn read_notes(streams: &ReplicaStreams, max: usize) -> Result<Vec<StreamInfo>, StreamError> {
    let (page, _) = streams.list_page_with(NOTES_PREFIX, None, max, &ConsumerFilter::None)?;
    Ok(page.streams)
}

/// The limits in the table of log 1.
fn read_limits(streams: &ReplicaStreams) -> Result<BytesByPrefix, StreamError> {
    let mut limits = BytesByPrefix::new();
    for info in read_notes(streams, NOTES_MAX)? {
        if let Some(prefix) = info.name.strip_prefix(NOTES_PREFIX)
            && let Some(text) = info.options.notes.get(TEXT_NOTE)
            && let Ok(note) = serde_json::from_str::<QuotaNote>(text)
        {
            limits.insert(prefix.to_owned(), note.limit_bytes);
        }
    }
    Ok(limits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_uses_the_sum_of_its_logs() {
        let bytes = |count: u64| BytesByPrefix::from([("a/".to_owned(), count)]);
        let shared = SharedQuotas::default();
        assert!(!shared.concern(1));
        shared.report(1, bytes(3), Some(bytes(10)));
        shared.report(2, bytes(4), None);
        let quota = Quota { prefix: "a/".to_owned(), limit_bytes: 10, used_bytes: 7 };
        assert_eq!(shared.list(), [quota]);

        shared.report(1, BytesByPrefix::new(), Some(BytesByPrefix::new()));
        assert!(!shared.concern(1));
        assert!(shared.concern(2), "its table still has the deleted quota");
    }
}
