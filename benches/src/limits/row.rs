//! The model of a workload of `limits`.
//!
//! A workload has cases. Each case has one turn per round, and returns its figures. Each figure is
//! a row of the table.

use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::report::{Goal, Unit};

use crate::setup::Setup;

/// Size of the records, unless a workload states another.
pub(crate) const RECORD_BYTES: usize = 1024;
/// Appends in flight, in workloads with many.
pub(crate) const IN_FLIGHT: usize = 128;
/// Load before the clock starts.
pub(crate) const WARM_UP: Duration = Duration::from_millis(500);

/// A measured value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Figure {
    pub(crate) name: &'static str,
    pub(crate) unit: Unit,
}

/// One workload: a group of rows in the table.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) title: &'static str,
    /// The figures of each case.
    pub(crate) cases: &'static [&'static [Figure]],
    pub(crate) goals: &'static [Goal],
    /// Whether it has only one round.
    pub(crate) has_one_round: bool,
    /// Starts nodes and helpers.
    pub(crate) prepare: fn(&Setup) -> Result<Box<dyn Experiment>>,
}

/// A prepared workload. Dropping it stops its nodes.
pub(crate) trait Experiment {
    /// Runs one turn of a case, with loads of `duration`. Returns the figures of the case.
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>>;
}
