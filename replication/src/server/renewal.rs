//! Loads renewed certificates while the server runs, and warns before certificates end.
//!
//! Owns the task that checks the folder, and its events. Connections end after a time, so that
//! callers must show a valid certificate again.
//!
//! Bounds: new files are loaded within [`LOOK`]. While the files do not match, the server uses the
//! old ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::events::{Event, EventKind};
use crate::node::Site;
use crate::transport::CertificateStatus;

const LOOK: Duration = Duration::from_secs(30);
/// Time between two warnings of the same certificate.
const REPEAT: Duration = Duration::from_secs(24 * 3600);

/// Starts the task.
pub(super) fn spawn(site: &Arc<Site>) {
    let Some(folder) = site.config.tls_folder.clone() else { return };
    let site = Arc::clone(site);
    tokio::spawn(async move {
        let mut ending = site.ending.subscribe();
        let mut told = String::new();
        let mut warnings = Warnings::default();
        loop {
            let reason = match site.endpoint.renew(folder.clone()).await {
                Ok(true) => {
                    site.event_sink.emit(Event::new(EventKind::CertificatesRenewed));
                    String::new()
                }
                Ok(false) => String::new(),
                Err(error) => error.to_string(),
            };
            if !reason.is_empty() && reason != told {
                let event = Event::new(EventKind::CertificatesUnusable);
                site.event_sink.emit(event.text("reason", reason.clone()));
            }
            told = reason;
            for event in warnings.due(&site.certificates(), Instant::now()) {
                site.event_sink.emit(event);
            }
            if tokio::time::timeout(LOOK, ending.wait_for(|ending| *ending)).await.is_ok() {
                break;
            }
        }
    });
}

/// The last warnings of certificates that end.
#[derive(Default)]
struct Warnings(BTreeMap<(String, EventKind), Instant>);

impl Warnings {
    /// The warnings to emit now: each once in [`REPEAT`].
    fn due(&mut self, certificates: &[CertificateStatus], now: Instant) -> Vec<Event> {
        self.0.retain(|_, at| now.duration_since(*at) < REPEAT);
        let warned = certificates.iter().filter_map(|one| {
            let event = match (one.warning()?, one.ends_in_days()) {
                (_, Some(days)) => Event::new(EventKind::CertificateEnds).number("days", days),
                (reason, None) => Event::new(EventKind::CertificateInvalid).text("reason", reason),
            };
            let told = (one.certificate.clone(), event.kind);
            if self.0.contains_key(&told) {
                return None;
            }
            self.0.insert(told, now);
            Some(event.text("certificate", &one.certificate))
        });
        warned.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_come_once_a_day() {
        let certificate = |name: &str, ends_ms| {
            let mut status = CertificateStatus::default();
            status.certificate = name.to_owned();
            status.ends_ms = ends_ms;
            status
        };
        let all =
            [certificate("own", 1), certificate("authority", u64::MAX), certificate("node-2", 1)];
        let mut warnings = Warnings::default();
        let start = Instant::now();
        let told = |warnings: &mut Warnings, hours: u64| {
            warnings.due(&all, start + Duration::from_secs(hours * 3600)).len()
        };
        assert_eq!(
            [0, 1, 23, 24, 25, 48].map(|hours| told(&mut warnings, hours)),
            [2, 0, 0, 2, 0, 2]
        );
    }
}
