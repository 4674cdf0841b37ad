//! Row 10: the round of compaction that follows a restart, when nothing has died.
//!
//! The round begins during the start. So its cost is that of a start with compaction, minus that
//! of a start without.

use cairnlog_benches::{Result, approximate};

use super::{SEGMENTS, start_generated};
use crate::cost::Cost;
use crate::generator::{SHORT_SEGMENTS, aged_log, fill_segments};
use crate::server::{COMPACTING, Server};
use crate::setup::{Setup, Size};
use crate::table::Line;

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
        let start_cost = Cost::since_start(start_generated(setup, size, "")?.process)?;
        let mut costs = Vec::new();
        let mut percents = Vec::new();
        for _ in 0..setup.rounds {
            let server = compact(setup, size)?;
            costs.push(Cost::since_start(server.process)?.minus(start_cost));
            percents.push(100.0 * server.metric("cairnlog_scrubbed_bytes_total")? / log_bytes);
        }
        let mut line = Line::new("a round after a restart", size, costs);
        line.limit_values("bytes of segments read in % of the log", 1.0, percents);
        // In the smaller logs, one checkpoint is more than 1 %.
        if size >= Size::Tenth {
            line.limit("with all other files", 1.0, |cost| 100.0 * cost.read_bytes / log_bytes);
        }
        Ok(line)
    })
}

fn compact(setup: &Setup, size: Size) -> Result<Server<'_>> {
    let server = Server::start(setup, &aged_log(setup, size)?, &[COMPACTING, SEGMENTS])?;
    server.wait_for_compaction()?;
    server.settle()?;
    Ok(server)
}
