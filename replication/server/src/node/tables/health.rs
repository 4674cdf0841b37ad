//! Reports that the tables of producers and of streams cannot be loaded or updated. Such a node is
//! not ready, and leaves the leadership to other nodes.

use std::time::{Duration, Instant};

use cairnlog_engine::streams::StreamError;

use crate::driver::event::Event as LoopEvent;
use crate::events::{Event, EventKind};
use crate::node::Log;

/// An update can fail once because a snapshot or a truncation changes the log at that moment. So
/// tables that have worked count as failed only after this time.
const TOLERANCE: Duration = Duration::from_millis(900);

/// The outcome of the recent updates of the tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Health {
    #[default]
    Loading,
    Working,
    FailingSince(Instant),
    Failed,
}

impl Health {
    pub(super) fn handle_success(&mut self, log: &Log) {
        if *self == Health::Failed {
            log.appends.set_table_error(None);
            log.handle.send(LoopEvent::TablesFailed(false));
            log.context.event_sink.emit(Event::new(EventKind::TablesLoaded));
        }
        *self = Health::Working;
    }

    pub(super) fn handle_error(&mut self, log: &Log, error: &(dyn std::error::Error + 'static)) {
        match *self {
            Health::Working => *self = Health::FailingSince(Instant::now()),
            Health::FailingSince(since) if since.elapsed() < TOLERANCE => {}
            Health::Loading | Health::FailingSince(_) => {
                let reason = explain(log, error);
                log.appends.set_table_error(Some(reason.clone()));
                log.handle.send(LoopEvent::TablesFailed(true));
                log.context
                    .event_sink
                    .emit(Event::new(EventKind::TablesFailed).text("reason", reason));
                *self = Health::Failed;
            }
            Health::Failed => log.appends.set_table_error(Some(explain(log, error))),
        }
    }
}

/// Logs the damage that the engine has found in checkpoints since the last call.
pub(super) fn report_damaged_checkpoints(log: &Log) {
    for reason in log.replica().take_checkpoint_damage() {
        log.context
            .event_sink
            .emit(Event::new(EventKind::CheckpointDamaged).text("reason", reason));
    }
}

/// The message for operators and clients: the error, and what to do about it.
fn explain(log: &Log, error: &(dyn std::error::Error + 'static)) -> String {
    if let Some(StreamError::Newer { lsn, .. }) = error.downcast_ref::<StreamError>() {
        // The reason may quote names from the operation, and `/readyz` needs no token.
        return format!(
            "this node cannot load its streams and producers: the stream operation at LSN {lsn} is \
             not supported: open this log with a newer version"
        );
    }
    let next_step = if log.membership.is_only_replica() {
        "Stop the server, and run `cairnlog repair` on the directory of this log. If that fails, \
         restore a backup"
    } else {
        "The node fetches what it lacks from the other nodes: check that they are running. Restore \
         a backup only if no node becomes ready"
    };
    format!("this node cannot load its streams and producers: {error}. {next_step}")
}
