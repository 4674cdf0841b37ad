//! The disk space of a new log and of a new server with default settings, as `du` counts it.

use std::fs;
use std::thread;
use std::time::Duration;

use cairnlog_benches::cluster::{ClusterConfig, command};
use cairnlog_benches::machine::allocated_bytes;
use cairnlog_benches::report::{Bound, Goal, Unit::Bytes};
use cairnlog_benches::{Result, approximate};

use crate::row::{Experiment, Figure, Row};
use crate::setup::Setup;

pub(super) const LOG: Row = Row {
    name: "space-log",
    title: "disk space of a log",
    cases: &[&[Figure { name: ONE_RECORD, unit: Bytes }]],
    goals: &[Goal::value(Bound::AtMost(8.0 * MIB), Bytes, ONE_RECORD)],
    has_one_round: true,
    prepare: |setup| Ok(Box::new(NewLog(setup.clone()))),
};

pub(super) const SERVER: Row = Row {
    name: "space-server",
    title: "disk space of a server",
    cases: &[&[Figure { name: NEW_SERVER, unit: Bytes }]],
    goals: &[Goal::value(Bound::AtMost(16.0 * MIB), Bytes, NEW_SERVER)],
    has_one_round: true,
    prepare: |setup| Ok(Box::new(NewServer(setup.clone()))),
};

const ONE_RECORD: &str = "with one record";
const NEW_SERVER: &str = "new, while it runs";
const MIB: f64 = 1_048_576.0;
const CONFIG: ClusterConfig = ClusterConfig { name: "space", nodes: 1, retain: None, elects: true };

struct NewLog(Setup);

impl Experiment for NewLog {
    fn measure(&mut self, _case: usize, _duration: Duration) -> Result<Vec<f64>> {
        let setup = &self.0;
        let input = setup.write_lines("one-line", 1, 1)?;
        let dir = setup.supervisor.make_dir("one-record")?;
        let mut append = command(&setup.cairnlog);
        setup.supervisor.run(append.args(["append", "--input", &input, "--dir"]).arg(&dir))?;

        let bytes = allocated_bytes(&dir)?;
        fs::remove_dir_all(&dir)?;
        Ok(vec![approximate(bytes)])
    }
}

struct NewServer(Setup);

impl Experiment for NewServer {
    fn measure(&mut self, _case: usize, duration: Duration) -> Result<Vec<f64>> {
        let cluster = self.0.cluster(CONFIG)?;
        // The server prepares files in the background.
        thread::sleep(duration);
        Ok(vec![approximate(allocated_bytes(&cluster.dir_of(1))?)])
    }
}
