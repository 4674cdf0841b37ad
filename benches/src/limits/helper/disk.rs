//! Durable writes of one block, as in `peers::direct`. Only the write is timed.

use std::path::Path;
use std::time::Instant;

use cairnlog_benches::Result;
use cairnlog_benches::aligned::BLOCK_BYTES;
use cairnlog_benches::load::record_of;
use cairnlog_benches::peers::direct::Direct;
use cairnlog_benches::target::Target;

/// Responds to each line with the nanoseconds of one write.
pub(super) fn run(dir: &Path) -> Result<()> {
    let direct = Direct::open(dir)?;
    let mut writer = direct.durable(0)?;
    let block = record_of(BLOCK_BYTES);
    super::respond_to_lines(|_| {
        let started = Instant::now();
        writer.append(&block)?;
        Ok(started.elapsed().as_nanos().to_string())
    })
}
