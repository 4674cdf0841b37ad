//! Loads renewed certificates and permitted names while the server runs, and warns of their faults.
//!
//! A background task rereads the files periodically. A new certificate does not affect existing
//! connections, but those have a limited lifetime, after which callers must present a valid
//! certificate again.
//!
//! Bounds: new files are loaded within [`CHECK_INTERVAL`]. While the files are inconsistent, for
//! example in the middle of a renewal, the server keeps using the old ones.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;

use crate::events::{Event, EventKind};
use crate::node::NodeContext;
use crate::status::settings::SharedSettings;
use crate::transport::{CertificateStatus, TransportError};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two warnings about the same certificate.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Spawns the renewal task, if the server has certificates.
pub(super) fn spawn(context: &Arc<NodeContext>) {
    if context.config.tls_folder.is_some() || context.config.listener_tls.is_some() {
        share_names(context);
        tokio::spawn(check_until_shutdown(Arc::clone(context)));
    }
}

async fn check_until_shutdown(context: Arc<NodeContext>) {
    let mut ending = context.ending.subscribe();
    let mut node_files = ReloadReports::default();
    let mut listener_files = ReloadReports::default();
    let mut warnings = Warnings::default();
    let mut name_warnings = Vec::new();
    loop {
        let mut events = warnings.take_due(&context.certificates(), Instant::now());
        let previous = std::mem::replace(&mut name_warnings, warnings_about_names(&context));
        for text in name_warnings.iter().filter(|text| !previous.contains(text)) {
            events.push(Event::new(EventKind::Warning).text("reason", text));
        }
        events.into_iter().for_each(|event| context.event_sink.emit(event));
        if tokio::time::timeout(CHECK_INTERVAL, ending.wait_for(|ending| *ending)).await.is_ok() {
            return;
        }

        let mut events = Vec::new();
        if let Some(folder) = context.config.tls_folder.clone() {
            let (has_changed, failure) = context.endpoint.reload(folder).await;
            events.extend(node_files.events_for(has_changed, failure));
            share_names(&context);
        }
        if let Some(listeners) = context.config.listener_tls.clone() {
            let node = context.endpoint.security();
            // Joining fails only if the runtime shuts down.
            let reloaded = spawn_blocking(move || listeners.reload(&node)).await;
            let (has_changed, failure) = reloaded.unwrap_or_default();
            events.extend(listener_files.events_for(has_changed, failure));
        }
        events.into_iter().for_each(|event| context.event_sink.emit(event));
    }
}

/// Lets the other nodes compare their permitted names with those of this node.
fn share_names(context: &NodeContext) {
    if let Some(digest) = context.endpoint.security().names_digest() {
        context.peers.share_settings(vec![(SharedSettings::NAMES, digest)]);
    }
}

fn warnings_about_names(context: &NodeContext) -> Vec<String> {
    let mut warnings = context.endpoint.security().name_warnings();
    if let Some(listeners) = &context.config.listener_tls {
        for address in context.config.advertised.get(SharedSettings::KAFKA).into_iter().flatten() {
            warnings.extend(listeners.warning_for_kafka(address));
        }
    }
    warnings
}

/// Turns the reloads of some files into events.
#[derive(Default)]
struct ReloadReports {
    /// Why the last reload has failed.
    failure: Option<String>,
    is_failure_reported: bool,
}

impl ReloadReports {
    /// A failure is reported once, when it repeats. A single one may come from the middle of a
    /// renewal, and must not raise an alert.
    fn events_for(&mut self, has_changed: bool, failure: Option<TransportError>) -> Vec<Event> {
        let mut events = Vec::new();
        if has_changed {
            events.push(Event::new(EventKind::CertificatesRenewed));
        }
        let failure = failure.map(|error| error.to_string());
        // Some reasons contain a time.
        let without_digits = failure.as_ref().map(|text| text.replace(char::is_numeric, ""));
        if without_digits != self.failure {
            *self = ReloadReports { failure: without_digits, is_failure_reported: false };
        } else if let Some(reason) = failure
            && !self.is_failure_reported
        {
            self.is_failure_reported = true;
            events.push(Event::new(EventKind::CertificatesUnusable).text("reason", reason));
        }
        events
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
    fn a_failure_is_reported_once_if_it_lasts() {
        let mut reports = ReloadReports::default();
        let reasons =
            ["half written", "", "expired 1 s ago", "expired 6 s ago", "expired 11 s ago"];
        let counts = reasons.map(|reason| {
            let failure = (!reason.is_empty()).then(|| TransportError::Making(reason.to_owned()));
            reports.events_for(false, failure).len()
        });
        assert_eq!(counts, [0, 0, 0, 1, 0]);
    }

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
