//! Reloads the certificates, and the names that may connect (`names.toml`), while the server runs.
//! Warns if these files are invalid, or a certificate is about to expire.
//!
//! A background task rereads the files periodically. `transport` decides which of them to use, and
//! ends the connections that they no longer permit.
//!
//! Bounds: new files are loaded within [`CHECK_INTERVAL`]. While the files are inconsistent, for
//! example in the middle of a renewal, the server keeps using the old ones.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairnlog_client::status::settings::SharedSettings;
use cairnlog_client::transport::{CertificateStatus, ServerNeeds, TransportError};
use tokio::task::spawn_blocking;

use super::Process;
use crate::events::{Event, EventKind};
use crate::node::NodeContext;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two warnings about the same certificate.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// A fixed text, because the real error may quote the token file, and anyone can read the status.
const TOKEN_FILE_REFUSED: &str = "the token file is invalid or cannot be read, so the previous \
                                  tokens stay in use, also those that it revokes";

/// Spawns the renewal task, if the server has certificates.
pub(super) fn spawn(process: &Arc<Process>) {
    let context = &process.node.context;
    if context.config.tls_folder.is_some() || context.config.listener_tls.is_some() {
        share_files(context);
        tokio::spawn(check_until_shutdown(Arc::clone(process)));
    }
}

async fn check_until_shutdown(process: Arc<Process>) {
    let context = &process.node.context;
    let mut ending = context.ending.subscribe();
    let mut node_files = ReloadReports::default();
    let mut listener_files = ReloadReports::default();
    let mut warnings = Warnings::default();
    let mut file_warnings = Vec::new();
    loop {
        let mut events = warnings.take_due(&context.certificates(), Instant::now());
        let previous = std::mem::replace(&mut file_warnings, warnings_about_files(context));
        for text in file_warnings.iter().filter(|text| !previous.contains(text)) {
            events.push(Event::new(EventKind::Warning).text("reason", text));
        }
        events.into_iter().for_each(|event| context.event_sink.emit(event));
        if tokio::time::timeout(CHECK_INTERVAL, ending.wait_for(|ending| *ending)).await.is_ok() {
            return;
        }

        let mut events = Vec::new();
        if let Some(folder) = context.config.tls_folder.clone() {
            let needs = needs_of(&process);
            let (has_changed, failure) = context.endpoint.reload(folder, Some(needs)).await;
            events.extend(node_files.events_for(has_changed, failure));
            share_files(context);
        }
        if let Some(listeners) = context.config.listener_tls.clone() {
            let node = context.endpoint.security();
            let hosts = listeners.needed_hosts(kafka_addresses(context));
            // Joining fails only if the runtime shuts down.
            let reloaded = spawn_blocking(move || listeners.reload(&node, &hosts)).await;
            let (has_changed, failure) = reloaded.unwrap_or_default();
            events.extend(listener_files.events_for(has_changed, failure));
        }
        let reasons = node_files.reported.iter().chain(&listener_files.reported);
        *context.refused_files.lock() = reasons.cloned().collect();
        events.into_iter().for_each(|event| context.event_sink.emit(event));
    }
}

/// What the running server needs of the files in its `tls_dir`.
fn needs_of(process: &Process) -> ServerNeeds {
    let context = &process.node.context;
    let mut needs = context.config.needs_at_start();
    needs.connected = context.peers.present_grants();
    if let Some(log) = process.node.log() {
        needs.voters.extend(log.protocol_status().members);
        needs.voters.extend(context.config.witness);
    } else {
        // A node without a log, such as a witness, does not know the members.
        needs.voters.extend(context.peers.connected_nodes());
    }
    for log in process.logs.nodes().iter().filter_map(|node| node.log()) {
        needs.voters.extend(log.protocol_status().members);
    }
    if let Some(listeners) = &context.config.listener_tls
        && listeners.uses_node_certificate()
    {
        needs.hosts = listeners.needed_hosts(kafka_addresses(context));
    }
    needs
}

/// Tells the other nodes which certificate and which permitted names this node uses.
fn share_files(context: &NodeContext) {
    let security = context.endpoint.security();
    if let Some(digest) = security.names_digest() {
        context.peers.share_settings(vec![(SharedSettings::NAMES, digest)]);
    }
    if !security.is_throw_away() {
        context.peers.share_certificate(&security.chain_digest());
    }
}

fn kafka_addresses(context: &NodeContext) -> &[String] {
    context.config.advertised.get(SharedSettings::KAFKA).map_or(&[], Vec::as_slice)
}

/// The faults in the files that the server reloads.
pub(super) fn refused_files(process: &Process) -> Vec<String> {
    let mut reasons = process.node.context.refused_files.lock().clone();
    if let Some(tokens) = &*process.token_file.lock()
        && tokens.is_refused.load(Ordering::Relaxed)
    {
        reasons.push(TOKEN_FILE_REFUSED.to_owned());
    }
    reasons
}

/// A warning if the certificate in use lacks a host that is advertised to Kafka's clients, which
/// would then refuse it.
pub(super) fn missing_host(context: &NodeContext) -> Option<String> {
    context.config.listener_tls.as_ref()?.missing_host(kafka_addresses(context))
}

fn warnings_about_files(context: &NodeContext) -> Vec<String> {
    let mut warnings = Vec::from_iter(missing_host(context));
    if let Some(folder) = &context.config.tls_folder {
        warnings.extend(context.endpoint.security().warnings(folder));
    }
    if let Some(listeners) = &context.config.listener_tls {
        warnings.extend(listeners.client_ca_warnings());
    }
    warnings
}

/// Turns the reloads of some files into events.
#[derive(Default)]
struct ReloadReports {
    /// Why the last reload has failed, without digits, so that repeats compare equal.
    failure: Option<String>,
    is_failure_reported: bool,
    /// The reason in the last event, until a reload succeeds.
    reported: Option<String>,
}

impl ReloadReports {
    /// The events for one reload. A failure is reported once, when it occurs for the second time in
    /// a row. A single one may come from the middle of a renewal, and must not raise an alert.
    fn events_for(&mut self, has_changed: bool, failure: Option<TransportError>) -> Vec<Event> {
        let mut events = Vec::new();
        if has_changed {
            events.push(Event::new(EventKind::CertificatesRenewed));
        }
        let failure = failure.map(|error| error.to_string());
        if failure.is_none() {
            self.reported = None;
        }
        // Some reasons contain a time.
        let without_digits = failure.as_ref().map(|text| text.replace(char::is_numeric, ""));
        if without_digits != self.failure {
            self.failure = without_digits;
            self.is_failure_reported = false;
        } else if let Some(reason) = failure
            && !self.is_failure_reported
        {
            self.is_failure_reported = true;
            self.reported = Some(reason.clone());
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
