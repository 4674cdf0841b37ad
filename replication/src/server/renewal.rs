//! Loads renewed certificates while the server runs, and warns before certificates expire.
//!
//! A background task rereads the certificate folder periodically. Existing connections are not
//! affected, but they have a limited lifetime, after which callers must present a valid certificate
//! again.
//!
//! Bounds: new files are loaded within [`CHECK_INTERVAL`]. While the files are inconsistent, for
//! example in the middle of a renewal, the server keeps using the old certificates.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::events::{Event, EventKind};
use crate::node::Site;
use crate::transport::CertificateStatus;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Time between two warnings about the same certificate.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Spawns the renewal task, if the server has certificates.
pub(super) fn spawn(site: &Arc<Site>) {
    if let Some(folder) = site.config.tls_folder.clone() {
        tokio::spawn(check_until_shutdown(Arc::clone(site), folder));
    }
}

async fn check_until_shutdown(site: Arc<Site>, folder: PathBuf) {
    let mut ending = site.ending.subscribe();
    let mut last_failure = None;
    let mut warnings = Warnings::default();
    loop {
        match site.endpoint.renew(folder.clone()).await {
            Ok(has_changed) => {
                if has_changed {
                    site.event_sink.emit(Event::new(EventKind::CertificatesRenewed));
                }
                last_failure = None;
            }
            Err(error) => {
                let reason = error.to_string();
                // Report a persistent failure once, not at every check.
                if last_failure.as_ref() != Some(&reason) {
                    let event = Event::new(EventKind::CertificatesUnusable);
                    site.event_sink.emit(event.text("reason", reason.clone()));
                }
                last_failure = Some(reason);
            }
        }

        for event in warnings.take_due(&site.certificates(), Instant::now()) {
            site.event_sink.emit(event);
        }
        if tokio::time::timeout(CHECK_INTERVAL, ending.wait_for(|ending| *ending)).await.is_ok() {
            return;
        }
    }
}

/// Limits how often the server warns about expiring or invalid certificates.
#[derive(Default)]
struct Warnings {
    /// When each kind of warning was last emitted, by the name of the certificate.
    emitted_at: BTreeMap<(String, EventKind), Instant>,
}

impl Warnings {
    /// Returns the warnings to emit now, and records them, so that each is emitted at most once per
    /// [`WARNING_INTERVAL`].
    fn take_due(&mut self, certificates: &[CertificateStatus], now: Instant) -> Vec<Event> {
        self.emitted_at.retain(|_, at| now.duration_since(*at) < WARNING_INTERVAL);

        let mut events = Vec::new();
        for status in certificates {
            let Some(reason) = status.warning() else { continue };
            let event = match status.ends_in_days() {
                Some(days) => Event::new(EventKind::CertificateEnds).number("days", days),
                None => Event::new(EventKind::CertificateInvalid).text("reason", reason),
            };
            let key = (status.certificate.clone(), event.kind);
            if let Entry::Vacant(entry) = self.emitted_at.entry(key) {
                entry.insert(now);
                events.push(event.text("certificate", &status.certificate));
            }
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_come_once_a_day() {
        let certificate = |name: &str, ends_ms| CertificateStatus {
            certificate: name.to_owned(),
            starts_ms: 0,
            ends_ms,
        };
        let all =
            [certificate("own", 1), certificate("authority", u64::MAX), certificate("node-2", 1)];
        let mut warnings = Warnings::default();
        let start = Instant::now();
        let told = |warnings: &mut Warnings, hours: u64| {
            warnings.take_due(&all, start + Duration::from_secs(hours * 3600)).len()
        };
        assert_eq!(
            [0, 1, 23, 24, 25, 48].map(|hours| told(&mut warnings, hours)),
            [2, 0, 0, 2, 0, 2]
        );
    }
}
