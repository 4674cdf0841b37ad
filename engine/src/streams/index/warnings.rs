//! Collects warnings for operators about the index, and about records that readers have missed.
//!
//! Bounds: [`WARNINGS_MAX`] warnings in [`REPEAT_INTERVAL_MS`].

use std::collections::VecDeque;

use crate::disk::Disk;
use crate::events::event;

const WARNINGS_MAX: usize = 64;
/// Clients retry their reads, so the same warning is left out for this long.
const REPEAT_INTERVAL_MS: u64 = 600_000;

/// The recent warnings, oldest first.
#[derive(Debug, Default)]
pub(in crate::streams) struct Warnings(VecDeque<Warning>);

#[derive(Debug)]
struct Warning {
    text: String,
    added_ms: u64,
    is_reported: bool,
}

impl Warnings {
    pub(in crate::streams) fn add(&mut self, disk: &dyn Disk, text: String) {
        let now_ms = disk.elapsed_ms();
        self.0.retain(|warning| now_ms.saturating_sub(warning.added_ms) < REPEAT_INTERVAL_MS);
        if self.0.len() < WARNINGS_MAX && self.0.iter().all(|warning| warning.text != text) {
            event!(WARN, disk, "a read of streams found damage", reason = text);
            self.0.push_back(Warning { text, added_ms: now_ms, is_reported: false });
        }
    }

    /// The warnings since the last call.
    pub(in crate::streams) fn take(&mut self) -> Vec<String> {
        let mut texts = Vec::new();
        for warning in self.0.iter_mut().filter(|warning| !warning.is_reported) {
            warning.is_reported = true;
            texts.push(warning.text.clone());
        }
        texts
    }
}
