//! The power is cut at every operation of random work on streams. Afterwards every acknowledged
//! operation is there, and an append to several streams is in all of them or in none. The work
//! includes envelopes, commands and the batches of producers.

use cairnlog_engine::Config;
use cairnlog_engine::sim::{Explorer, Scenario, SimDisk};
use cairnlog_engine::streams::{StreamError, StreamLog};

use super::model::Model;
use crate::common::{Random, config, sim};

fn states_wanted() -> u64 {
    let asked = std::env::var("CAIRNLOG_STATES").ok().and_then(|text| text.parse().ok());
    asked.unwrap_or(if cfg!(debug_assertions) { 600 } else { 5000 })
}

struct Streams;

impl Streams {
    fn config(seed: u64) -> Config {
        // Without it, batches are read from the disk.
        let mut config = config();
        config.hot_bytes_max = if seed.is_multiple_of(2) { 0 } else { 64 << 10 };
        config
    }

    fn run_process(
        model: &mut Model,
        disk: &SimDisk,
        seed: u64,
        random: &mut Random,
    ) -> Result<(), StreamError> {
        let log = StreamLog::open_on(sim(disk), Streams::config(seed))?;
        for _ in 0..12 + random.below(12) {
            model.step(&log, random)?;
            if random.below(4) == 0 {
                model.produce(&log)?;
            }
        }
        match random.below(2) {
            0 => log.close(),
            _ => {
                disk.kill_process();
                Ok(())
            }
        }
    }
}

/// What a run has written, and with which seed.
struct Written {
    seed: u64,
    model: Model,
}

impl Scenario for Streams {
    type Evidence = Written;

    fn run(&self, disk: &SimDisk, seed: u64) -> Written {
        let mut model = Model::new();
        let mut random = Random(seed);
        for _ in 0..3 {
            if Streams::run_process(&mut model, disk, seed, &mut random).is_err() {
                disk.kill_process();
                break;
            }
        }
        Written { seed, model }
    }

    fn recover(&self, disk: &SimDisk) {
        if let Ok(log) = StreamLog::open_on(sim(disk), config()) {
            let _ = log.close();
        }
    }

    fn check(&self, disk: &SimDisk, evidence: &Written) -> Result<(), String> {
        let Written { seed, model } = evidence;
        let mut model = model.clone();
        let mut random = Random(*seed);
        for _ in 0..2 {
            let log = StreamLog::open_on(sim(disk), Streams::config(*seed));
            let log = log.map_err(|error| error.to_string())?;
            model.check(&log)?;
            model.retry_last_batch(&log)?;
            for _ in 0..4 {
                model.step(&log, &mut random).map_err(|error| error.to_string())?;
            }
            model.check(&log)?;
            log.close().map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

/// STREAM-LOG-1, S3.
#[test]
fn an_append_is_whole_after_a_power_cut() {
    let options = if cfg!(debug_assertions) { "" } else { "--release " };
    let test = "an_append_is_whole_after_a_power_cut";
    let command = format!("cargo test {options}-p cairnlog-engine --test all {test}");
    let explorer = Explorer::new(&command).seeds(1..10_000).outcomes(6).second_cuts(1);
    let spread = if states_wanted() < 50_000 { 7 } else { 1 };
    let explored = explorer.states_wanted(states_wanted()).cut_every(spread).explore(&Streams);
    let report = explored.unwrap_or_else(|failure| panic!("{failure}"));
    println!("{report}");
    assert!(
        report.distinct_states >= states_wanted()
            || std::env::var_os(cairnlog_engine::sim::REPLAY_VARIABLE).is_some()
    );
}
