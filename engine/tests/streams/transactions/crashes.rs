//! The power is cut at every operation of random transactions. Afterwards each transaction is
//! whole, open or absent, together with its offsets, and an open one can still end.

use cairnlog_engine::sim::{Explorer, REPLAY_VARIABLE, Scenario, SimDisk};
use cairnlog_engine::streams::server::TransactionOutcome;
use cairnlog_engine::streams::{StreamError, StreamLog};

use super::fixture::Writer;
use super::model::{IDS, Model, pick, views_of};
use crate::common::{Random, config, sim};

struct Transactions;

struct Written {
    acknowledged: Model,
    /// Also has the append that was in flight.
    attempted: Model,
    /// The id that this append may concern.
    last_id: &'static str,
}

impl Written {
    fn run_process(&mut self, disk: &SimDisk, random: &mut Random) -> Result<(), StreamError> {
        let log = StreamLog::open_on(sim(disk), config())?;
        for step in 0..30 {
            self.last_id = pick(random, &IDS);
            log.attempt(self.attempted.step(self.last_id, random))?;
            self.acknowledged = self.attempted.clone();
            if step == 20 {
                log.checkpoint()?;
            }
        }
        log.close()
    }
}

impl Scenario for Transactions {
    type Evidence = Written;

    fn run(&self, disk: &SimDisk, seed: u64) -> Written {
        let mut written = Written {
            acknowledged: Model::default(),
            attempted: Model::default(),
            last_id: IDS[0],
        };
        let mut random = Random(seed);
        if (0..2).try_for_each(|_| written.run_process(disk, &mut random)).is_err() {
            disk.kill_process();
        }
        written
    }

    fn recover(&self, disk: &SimDisk) {
        if let Ok(log) = StreamLog::open_on(sim(disk), config()) {
            let _ = log.close();
        }
    }

    fn check(&self, disk: &SimDisk, written: &Written) -> Result<(), String> {
        let log = StreamLog::open_on(sim(disk), config()).map_err(|error| error.to_string())?;
        let is_attempted = views_of(&log) == written.attempted.views();
        let mut model =
            if is_attempted { &written.attempted } else { &written.acknowledged }.clone();
        compare(&log, &model)?;

        // Readers cannot see every request about an id, so the last one needs a new instance.
        let mut ends = vec![model.init(written.last_id)];
        for id in model.open_ids.clone() {
            ends.push(model.end(id, TransactionOutcome::Commit));
        }
        ends.into_iter().try_for_each(|end| log.attempt(end)).map_err(|error| error.to_string())?;
        compare(&log, &model)
    }
}

fn compare(log: &StreamLog, model: &Model) -> Result<(), String> {
    let found = views_of(log);
    let expected = model.views();
    if found == expected { Ok(()) } else { Err(format!("{found:?} instead of {expected:?}")) }
}

/// ENDING-1.
#[test]
fn a_power_cut_tears_no_transaction() {
    let asked = std::env::var("CAIRNLOG_STATES").ok().and_then(|text| text.parse().ok());
    let states_wanted: u64 = asked.unwrap_or(if cfg!(debug_assertions) { 600 } else { 5000 });
    let command = "cargo test -p cairnlog-engine --test all a_power_cut_tears_no_transaction";
    let explorer = Explorer::new(command).seeds(1..10_000).outcomes(3).second_cuts(0);
    let explored = explorer.states_wanted(states_wanted).explore(&Transactions);
    let report = explored.unwrap_or_else(|failure| panic!("{failure}"));
    println!("{report}");
    assert!(report.distinct_states >= states_wanted || std::env::var_os(REPLAY_VARIABLE).is_some());
}
