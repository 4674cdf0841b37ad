//! Writes the events of the server to standard error, one per line.
//!
//! A thread of its own writes them, so a blocked terminal does not stop the server. If events are
//! lost, an event says how many.
//!
//! Text: `TIME LEVEL NAME: WORDS: FIELD=VALUE …`. JSON: one object with `time`, `level`, `event`,
//! `text`, and the fields. The last field is `node_id`, the node that writes: in many events `node`
//! is another one.
//!
//! The time is in UTC: `2026-01-31T23:59:59.999Z`. The journal of systemd adds a time of its own:
//! ours stays, so that copied lines keep it.
//!
//! Invariants
//!  L1. Every line of `serve` begins with its time, and names its node.
//!                                             test `every_line_has_a_time_and_a_node` in
//!                                             tests/server.rs
//!
//! Bounds: [`EVENTS_MAX`] waiting events.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use cairnlog_replication::NodeId;
use cairnlog_replication::events::queue::queue;
use cairnlog_replication::events::{
    Entry, Event, EventKind, EventSender, Level, Value, now_ms, utc,
};
use parking_lot::Mutex;
use serde_json::json;

use crate::args::Format;

/// Enough for any burst of events: a terminal is faster than a server that changes state all the
/// time.
const EVENTS_MAX: usize = 1024;
/// Time limit for writing the remaining events at the end.
const LAST_EVENTS_MAX: Duration = Duration::from_secs(1);

/// The thread that writes.
pub(super) struct EventLog {
    format: Format,
    least: Level,
    pub(super) sender: EventSender,
    ended: Receiver<()>,
    node: NodeId,
    pub(super) recent: Recent,
}

/// The newest events, as JSON for the page.
pub(super) type Recent = Arc<Mutex<VecDeque<serde_json::Value>>>;

/// Events that the page shows.
const RECENT_MAX: usize = 100;

impl EventLog {
    /// Starts the thread.
    pub(super) fn start(format: Format, least: Level, node: NodeId) -> io::Result<EventLog> {
        let (sender, receiver) = queue(EVENTS_MAX, least);
        let (ending, ended) = channel();
        let thread = std::thread::Builder::new().name("cairnlog-log".to_owned());
        let recent = Recent::default();
        let kept = Arc::clone(&recent);
        thread.spawn(move || {
            let _ending = ending;
            while let Some(entry) = receiver.recv() {
                keep(&kept, &entry);
                let event = with_node(entry.event, node);
                print(&line_of(&Entry { event, ..entry }, format));
            }
        })?;
        Ok(EventLog { format, least, sender, ended, node, recent })
    }

    /// Reports something about the command itself. Text has it at every `--log-level`, because
    /// scripts read the addresses there.
    pub(super) fn announce(&self, event: Event) {
        if self.format == Format::Text && event.kind.level() > self.least {
            print_now(with_node(event, self.node));
        } else {
            self.sender.send(event);
        }
    }

    /// Writes the remaining events, and stops.
    pub(super) fn end(self) {
        self.sender.close();
        // An error means that the thread has ended, or that the time is up.
        let _ = self.ended.recv_timeout(LAST_EVENTS_MAX);
    }
}

fn keep(recent: &Recent, entry: &Entry) {
    let event = &entry.event;
    let mut recent = recent.lock();
    if recent.len() == RECENT_MAX {
        recent.pop_front();
    }
    let name = event.kind.name();
    let level = event.kind.level().name();
    let text = words_of(event);
    let text = text.strip_prefix(&format!("{name}: ")).unwrap_or(&text);
    recent
        .push_back(json!({"time_ms": entry.time_ms, "level": level, "event": name, "text": text}));
}

/// Adds the node that writes the event.
fn with_node(event: Event, node: NodeId) -> Event {
    event.number("node_id", node.get())
}

/// Writes an event as text, without the thread.
fn print_now(event: Event) {
    print(&line_of(&Entry { time_ms: now_ms(), event }, Format::Text));
}

fn print(line: &str) {
    // An error on standard error cannot be reported anywhere.
    let _ = writeln!(io::stderr(), "{line}");
}

/// Writes why `serve` ends.
pub(crate) fn print_failure(reason: &str) {
    print_now(Event::new(EventKind::Failed).text("reason", reason));
}

/// The event without time and level. Events about the command itself are sentences, in which
/// scripts find the addresses.
fn words_of(event: &Event) -> String {
    let field = |name: &str| {
        let found = event.fields.iter().find(|(known, _)| *known == name);
        match found.map(|(_, value)| value) {
            Some(Value::Text(text)) => text.replace('\n', " "),
            Some(value) => value.to_string(),
            None => String::new(),
        }
    };
    let name = event.kind.name();
    match event.kind {
        EventKind::Starting => {
            let version = field("version");
            let node = field("node");
            let directory = field("directory");
            format!("{name}: cairnlog {version}, node {node}, log in {directory}")
        }
        EventKind::Serving => {
            let node = field("node");
            let quic = field("quic");
            let http = field("http");
            format!("{name}: node {node}, QUIC {quic}, HTTP http://{http}")
        }
        EventKind::Warning | EventKind::Failed => {
            let reason = format!("{name}: {}", field("reason"));
            // Without a number if the settings could not be read.
            match field("node_id") {
                node if node.is_empty() => reason,
                node => format!("{reason}: node_id={node}"),
            }
        }
        _ => event.to_string(),
    }
}

fn line_of(entry: &Entry, format: Format) -> String {
    let time = utc(entry.time_ms);
    let event = &entry.event;
    let level = event.kind.level().name();
    match format {
        Format::Text => format!("{time} {level} {}", words_of(event)),
        Format::Json => {
            let name = event.kind.name();
            let text = event.kind.text();
            let mut object = json!({"time": time, "level": level, "event": name, "text": text});
            for (name, value) in &event.fields {
                object[*name] = match value {
                    Value::Number(number) => json!(number),
                    Value::Text(text) => json!(text),
                };
            }
            object.to_string()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentences_stay_on_one_line() {
        let line = |event| line_of(&Entry { time_ms: 0, event }, Format::Text);
        let serving = Event::new(EventKind::Serving).number("node", 2).text("quic", "a:1");
        let expected = "1970-01-01T00:00:00.000Z info serving: node 2, QUIC a:1, HTTP http://b:2";
        assert_eq!(line(serving.text("http", "b:2")), expected);
        let failed = line(Event::new(EventKind::Failed).text("reason", "a \"b\"\nc"));
        assert_eq!(failed, "1970-01-01T00:00:00.000Z error failed: a \"b\" c");
        let node = NodeId::new(3).unwrap();
        let warning = Event::new(EventKind::Warning).text("reason", "a");
        assert!(line(with_node(warning, node)).ends_with(" warn warning: a: node_id=3"));
        let stopping = with_node(Event::new(EventKind::Stopping), node);
        assert!(line(stopping).ends_with(": node_id=3"));
    }

    #[test]
    fn a_line_has_time_level_and_fields() {
        let event =
            Event::new(EventKind::PromotionFailed).number("epoch", 3).text("reason", "a\nb");
        let entry = Entry { time_ms: 1_735_689_600_007, event };
        assert_eq!(
            line_of(&entry, Format::Text),
            "2025-01-01T00:00:00.007Z warn promotion_failed: this node did not become the leader: \
             epoch=3 reason=\"a\\nb\""
        );
        let line = line_of(&entry, Format::Json);
        assert!(!line.contains('\n'));
        let parsed: serde_json::Value = serde_json::from_str(&line).unwrap();
        let expected = json!({
            "time": "2025-01-01T00:00:00.007Z",
            "level": "warn",
            "event": "promotion_failed",
            "text": "this node did not become the leader",
            "epoch": 3,
            "reason": "a\nb",
        });
        assert_eq!(parsed, expected);
    }
}
