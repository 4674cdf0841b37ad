//! The power is cut while bundles are appended. Afterwards each acknowledged append is there, and
//! no append is there in part.

use std::error::Error;

use cairnlog_engine::Config;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::{Explorer, Scenario, SimDisk};
use cairnlog_engine::streams::{ProducerBatch, StreamError, StreamLog};

use super::{RECORDS, Sent};
use crate::common::{Random, config_of, sim};
use crate::streams::transactions::fixture::new_stream;

/// Each append takes one block, so these fill more than a segment.
const APPENDS: u32 = 16;

fn config() -> Config {
    let mut config = config_of(64 << 10);
    config.block_bytes = 4096;
    config
}

/// Each append has these records for the streams `a` and `b`.
struct Bundles(Sent);

impl Bundles {
    fn append(&self, log: &StreamLog, number: u32) -> Result<(), StreamError> {
        let batch = ProducerBatch::new(1, 0, number * RECORDS, RECORDS);
        log.append_all(&[self.0.to("a").with_batch(batch), self.0.to("b")]).map(drop)
    }

    fn write(&self, disk: &SimDisk, acknowledged: &mut u32) -> Result<(), Box<dyn Error>> {
        let log = StreamLog::open_on(sim(disk), config())?;
        log.append_all(&[new_stream("a"), new_stream("b")])?;
        log.close()?;
        Replica::open_on(sim(disk), config())?.0.raise_to_level_10()?;
        let log = StreamLog::open_on(sim(disk), config())?;
        for number in 0..APPENDS {
            self.append(&log, number)?;
            *acknowledged += 1;
        }
        Ok(log.close()?)
    }

    /// The number of appends that a stream has. Checks the records of the last two.
    fn appends_in(&self, log: &StreamLog, name: &str) -> Result<u32, Box<dyn Error>> {
        let end = log.info(name)?.sequences.end;
        let count = u32::try_from(end)? / RECORDS;
        let checked = count.min(2);
        let start = u64::from((count - checked) * RECORDS);
        let found = log.read(name, start)?.collect::<Result<Vec<_>, _>>()?;
        let sent = self.0.records.iter().cycle().take((checked * RECORDS) as usize);
        let sent = sent.map(|record| record.value.as_deref().unwrap_or_default());
        if !found.iter().map(|record| record.record.bytes()).eq(sent) {
            return Err(format!("stream {name} has wrong records in {start}..{end}").into());
        }
        Ok(count)
    }

    fn check_log(&self, disk: &SimDisk, acknowledged: u32) -> Result<(), Box<dyn Error>> {
        let log = StreamLog::open_on(sim(disk), config())?;
        if acknowledged == 0 && log.stream_count() == 0 {
            return Ok(());
        }
        let count = self.appends_in(&log, "a")?;
        if count != self.appends_in(&log, "b")? || count < acknowledged {
            return Err(format!("{count} appends are left of {acknowledged}").into());
        }
        // The table has to know the producer's last batch.
        self.append(&log, count)?;
        Ok(log.close()?)
    }
}

impl Scenario for Bundles {
    /// The number of acknowledged appends.
    type Evidence = u32;

    fn run(&self, disk: &SimDisk, _: u64) -> u32 {
        let mut acknowledged = 0;
        if self.write(disk, &mut acknowledged).is_err() {
            disk.kill_process();
        }
        acknowledged
    }

    fn recover(&self, disk: &SimDisk) {
        if let Ok(log) = StreamLog::open_on(sim(disk), config()) {
            let _ = log.close();
        }
    }

    fn check(&self, disk: &SimDisk, acknowledged: &u32) -> Result<(), String> {
        self.check_log(disk, *acknowledged).map_err(|error| error.to_string())
    }
}

#[test]
fn bundles_are_whole_after_a_power_cut() {
    let command = "cargo test -p cairnlog-engine --test all bundles_are_whole_after_a_power_cut";
    let stride = std::env::var("CAIRNLOG_STRIDE").map_or(3, |text| text.parse().unwrap());
    let explorer = Explorer::new(command).seeds(1..2).outcomes(3).cut_every(stride);
    let explored = explorer.explore(&Bundles(Sent::new(&mut Random(1), 1000)));
    let report = explored.unwrap_or_else(|failure| panic!("{failure}"));
    println!("{report}");
    assert!(report.distinct_states >= u64::from(APPENDS));
}
