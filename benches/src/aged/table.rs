//! The lines of the table, with their goals.

use std::fmt;

use cairnlog_benches::report::{Unit, median};

use crate::cost::Cost;
use crate::setup::{Setup, Size};

pub(crate) fn head(setup: &Setup) -> String {
    let calls = if setup.uses_perf { "system calls" } else { "read and write calls" };
    format!(
        "| row | work | log | CPU | bytes read | from the device | {calls} | goals |\n\
         | --- | --- | --- | ---: | ---: | ---: | ---: | --- |"
    )
}

/// One kind of work on one log.
pub(crate) struct Line {
    work: String,
    pub(crate) size: Size,
    /// One for each round.
    costs: Vec<Cost>,
    goals: Vec<Goal>,
}

struct Goal {
    name: &'static str,
    /// One for each round.
    values: Vec<f64>,
    max: f64,
}

impl Line {
    pub(crate) fn new(work: &str, size: Size, costs: Vec<Cost>) -> Line {
        Line { work: work.to_owned(), size, costs, goals: Vec::new() }
    }

    pub(crate) fn median(&self, figure: impl Fn(&Cost) -> f64) -> f64 {
        median(self.costs.iter().map(figure).collect()).expect("there is a round")
    }

    /// Adds the goal that the median of `values` is at most `max`.
    pub(crate) fn limit_values(&mut self, name: &'static str, max: f64, values: Vec<f64>) {
        self.goals.push(Goal { name, values, max });
    }

    /// Adds a goal for a figure that follows from the cost.
    pub(crate) fn limit(&mut self, name: &'static str, max: f64, figure: impl Fn(&Cost) -> f64) {
        self.limit_values(name, max, self.costs.iter().map(figure).collect());
    }

    /// Adds a goal for the CPU time, as a multiple of that of `base`.
    pub(crate) fn limit_cpu(&mut self, name: &'static str, max: f64, base: &Line) {
        let base_ns = base.median(|cost| cost.cpu_ns);
        self.limit(name, max, |cost| cost.cpu_ns / base_ns);
    }

    /// The name of such a goal begins with "bytes".
    #[cfg(test)]
    pub(crate) fn always_misses_a_goal_for_bytes(&self) -> bool {
        let mut goals = self.goals.iter().filter(|goal| goal.name.starts_with("bytes"));
        goals.any(|goal| !goal.values.iter().any(|value| *value <= goal.max))
    }
}

impl fmt::Display for Line {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let goals: Vec<String> = self.goals.iter().map(Goal::to_string).collect();
        write!(
            formatter,
            "| {} | {} | {} | {:.0} | {:.0} | {:.1} | {} |",
            self.work,
            self.size.name(),
            Unit::Nanoseconds.show(self.median(|cost| cost.cpu_ns)),
            self.median(|cost| cost.read_bytes),
            self.median(|cost| cost.device_bytes),
            self.median(|cost| cost.calls),
            goals.join("; "),
        )
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Goal { name, values, max } = self;
        let value = median(values.clone()).expect("there is a round");
        let verdict = if value <= *max { "met" } else { "**missed**" };
        let decimals = if *max < 100.0 { 2 } else { 0 };
        write!(formatter, "{name}: {value:.decimals$}, at most {max}, {verdict}")
    }
}
