//! Row 10: the round of compaction that follows a restart, when nothing has died.
//!
//! The round begins during the start. So its cost is that of a start with compaction, minus that
//! of a start without.

use cairnlog_benches::{Result, approximate};

use super::SEGMENTS;
use crate::cost::Cost;
use crate::generator::{SHORT_SEGMENTS, aged_log, fill_segments};
use crate::server::{COMPACTING, Server};
use crate::setup::{Setup, Size};
use crate::table::Line;

/// Like [`COMPACTING`], without compaction.
const SCRUBBING: &str = "--scrub-bytes-per-second 100GB --parity off --compact off";

pub(super) fn measure(setup: &Setup) -> Result<Vec<Line>> {
    setup.for_each_size(|size| {
        // The generator computes no digests. New segments make the server store them.
        let server = Server::start(setup, &aged_log(setup, size)?, &[COMPACTING, SHORT_SEGMENTS])?;
        fill_segments(&server, 5)?;
        server.wait_for_compaction()?;
        server.settle()?;
        drop(server);
        // This round looks at the segments that no round has seen yet.
        let log_bytes = approximate(compact(setup, size)?.number("/log_bytes")?);
        let server = Server::start(setup, &aged_log(setup, size)?, &[SCRUBBING, SEGMENTS])?;
        server.settle()?;
        let start_cost = Cost::since_start(server.process)?;
        drop(server);
        let mut costs = Vec::new();
        let mut percents = Vec::new();
        for _ in 0..setup.rounds {
            let server = compact(setup, size)?;
            costs.push(Cost::since_start(server.process)?.minus(start_cost));
            percents.push(100.0 * segment_bytes_read(&server)? / log_bytes);
        }
        let work =
            format!("a round after a start that reads {:.0} MB", start_cost.read_bytes / 1e6);
        let mut line = Line::new(&work, size, costs);
        line.limit_values("bytes of segments read in % of the log", 1.0, percents);
        // In the smaller logs, one checkpoint is more than 1 %.
        if size >= Size::Tenth {
            line.limit("with all other files", 1.0, |cost| 100.0 * cost.read_bytes / log_bytes);
        }
        Ok(line)
    })
}

/// The metric also counts the checkpoints, which the scrub checks after each start.
fn segment_bytes_read(server: &Server<'_>) -> Result<f64> {
    let mut bytes = server.metric("cairnlog_scrubbed_bytes_total")?;
    for file in [server.files("checkpoint")?, server.files("segments")?].concat() {
        // A newer checkpoint may have replaced it.
        bytes -= approximate(file.metadata().map_or(0, |metadata| metadata.len()));
    }
    Ok(bytes.max(0.0))
}

fn compact(setup: &Setup, size: Size) -> Result<Server<'_>> {
    let server = Server::start(setup, &aged_log(setup, size)?, &[COMPACTING, SEGMENTS])?;
    server.wait_for_compaction()?;
    server.settle()?;
    Ok(server)
}
