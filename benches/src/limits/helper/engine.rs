//! An engine without a network, with the load of a leader: one thread with many durable appends in
//! flight.

use std::path::Path;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::engine::Engine;
use cairnlog_benches::load::{Load, drive, record_of};
use cairnlog_benches::target::Target;

use crate::row::{IN_FLIGHT, RECORD_BYTES, WARM_UP};

/// Each line is a number of seconds. Responds with appends per second.
pub(super) fn run(dir: &Path) -> Result<()> {
    let engine = Engine::open_recycling(dir)?;
    let record = record_of(RECORD_BYTES);
    let load = Load::InFlight { depth: IN_FLIGHT };
    super::respond_to_lines(|seconds| {
        let duration = Duration::from_secs_f64(seconds.parse()?);
        drive(&engine, load, &record, WARM_UP, 0, &mut || ())?;
        let outcome = drive(&engine, load, &record, duration, 0, &mut || ())?;
        Ok(outcome.figures().value.to_string())
    })?;
    Box::new(engine).close()
}
