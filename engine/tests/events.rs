//! The events for `tracing`. This test is a program of its own, because `tracing` caches for the
//! whole process whether an event has a subscriber.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fmt::Debug;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};

use cairnlog_engine::sim::{OperationKind, SimDisk};
use cairnlog_engine::{Config, Log, Lsn};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

/// Collects the engine's events, each as a line.
#[derive(Default)]
struct Collector {
    lines: Mutex<Vec<String>>,
}

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == "cairnlog_engine"
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            line.push_str(&format!(" {field}={value:?}"));
        });
        self.lines.lock().unwrap().push(line);
    }

    // The engine has no spans.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[test]
fn changes_and_failures_are_reported_once() {
    let collector = Arc::new(Collector::default());
    tracing::subscriber::set_global_default(Arc::clone(&collector)).unwrap();

    let disk = SimDisk::new(1);
    let (log, _) =
        Log::open_on(Arc::new(disk.clone()), Config::with_segment_bytes(64 << 10)).unwrap();
    for _ in 0..20 {
        log.append(b"one block").unwrap();
    }
    log.trim(Lsn::new(20)).unwrap();
    log.truncate(Lsn::new(19)).unwrap();
    disk.fail_nth(OperationKind::Write, 1, ErrorKind::Other);
    log.append(b"fails").unwrap_err();
    log.append(b"fails too").unwrap_err();
    drop(log);

    let lines = collector.lines.lock().unwrap().clone();
    let expected = [
        "INFO message=opened the log directory=",
        "DEBUG message=sealed a segment",
        "INFO message=deleted the oldest segment",
        "WARN message=truncated the log",
        "ERROR message=the log has failed",
        "ERROR message=closing the log failed",
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, start) in lines.iter().zip(expected) {
        assert!(line.starts_with(start), "{lines:#?}");
    }
    assert!(lines[3].contains("lsn=19 end_lsn=21"), "{lines:#?}");
}
