//! Records with a key, two headers and a timestamp (whole), beside bodies of the same total
//! length (plain). Also an append session beside the Rust client, and beside s2-lite.
//!
//! `src/limits/records` has the loads. All figures are records per second.

use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::report::{Goal, Report, Unit::AppendsPerSecond};

use crate::records::Protocol::{Json, Session};
use crate::records::{self, Sample, Shape, Way};
use crate::row::{Experiment, Figure, Row};
use crate::setup::Setup;

pub(super) const ONE_NODE: Row = Row {
    name: "records-single-1",
    title: "160 B, one record in each append, one node",
    cases: CASES,
    goals: GOALS,
    has_one_round: false,
    prepare: |setup| Ok(whole_and_plain(setup, 1, 1)),
};

pub(super) const THREE_NODES: Row = Row {
    name: "records-single-3",
    title: "160 B, one record in each append, three nodes",
    cases: CASES.split_at(6).0,
    goals: GOALS.split_at(4).0,
    has_one_round: false,
    prepare: |setup| Ok(whole_and_plain(setup, 3, 1)),
};

pub(super) const BATCHES_ONE_NODE: Row = Row {
    name: "records-batches-1",
    title: "160 B, 100 records in each append, one node",
    prepare: |setup| Ok(whole_and_plain(setup, 1, BATCH_RECORDS)),
    ..ONE_NODE
};

pub(super) const BATCHES_THREE_NODES: Row = Row {
    name: "records-batches-3",
    title: "160 B, 100 records in each append, three nodes",
    prepare: |setup| Ok(whole_and_plain(setup, 3, BATCH_RECORDS)),
    ..THREE_NODES
};

pub(super) const S2_LITE: Row = Row {
    name: "records-s2-lite",
    title: "160 B with key, headers and timestamp, one node",
    cases: &[
        &[rate("session")],
        &[rate("s2-lite: session")],
        &[rate("session, 100 records in each append")],
        &[rate("s2-lite: session, 100 records in each append")],
        &[rate("JSON")],
        &[rate("s2-lite: JSON")],
    ],
    goals: &[],
    has_one_round: false,
    prepare: |setup| Ok(beside_s2_lite(setup)),
};

const BATCH_RECORDS: usize = 100;

/// `StreamLog` is last here and in [`GOALS`], because the rows of three nodes leave it out.
const CASES: &[&[Figure]] = &[
    &[rate("session: whole")],
    &[rate("session: plain")],
    &[rate("Rust client: whole")],
    &[rate("Rust client: plain")],
    &[rate("JSON: whole")],
    &[rate("JSON: plain")],
    &[rate("`StreamLog`: whole")],
    &[rate("`StreamLog`: plain")],
];

const GOALS: &[Goal] = &[
    Goal {
        of: "the Rust client",
        value: |report, row| Some(report.value(row)? / report.value("Rust client: plain")?),
        ..Goal::ratio_at_least(0.6, "session: plain")
    },
    nearly_as_fast_as_plain("session: whole"),
    nearly_as_fast_as_plain("Rust client: whole"),
    nearly_as_fast_as_plain("JSON: whole"),
    nearly_as_fast_as_plain("`StreamLog`: whole"),
];

const fn rate(name: &'static str) -> Figure {
    Figure { name, unit: AppendsPerSecond }
}

const fn nearly_as_fast_as_plain(row: &'static str) -> Goal {
    let value = |report: &Report, row: &str| {
        Some(report.value(row)? / report.value(&row.replace("whole", "plain"))?)
    };
    Goal { of: "plain", value, ..Goal::ratio_at_least(0.85, row) }
}

/// The loads in the order of [`CASES`].
fn whole_and_plain(setup: &Setup, nodes: usize, records: usize) -> Box<dyn Experiment> {
    let ways = [
        Way::Http { nodes, protocol: Session },
        Way::Client { nodes },
        Way::Http { nodes, protocol: Json },
        Way::Embedded,
    ];
    let samples = [Shape::Whole, Shape::Plain].map(|shape| Sample { shape, records });
    let loads = ways.into_iter().flat_map(|way| samples.map(|sample| (way, sample)));
    Box::new(Loads { setup: setup.clone(), loads: loads.collect() })
}

/// The loads in the order of the cases of [`S2_LITE`].
fn beside_s2_lite(setup: &Setup) -> Box<dyn Experiment> {
    let mut loads = Vec::new();
    for (protocol, records) in [(Session, 1), (Session, BATCH_RECORDS), (Json, 1)] {
        let sample = Sample { shape: Shape::Whole, records };
        loads.push((Way::Http { nodes: 1, protocol }, sample));
        loads.push((Way::S2Lite { protocol }, sample));
    }
    Box::new(Loads { setup: setup.clone(), loads })
}

struct Loads {
    setup: Setup,
    /// One for each case.
    loads: Vec<(Way, Sample)>,
}

impl Experiment for Loads {
    fn measure(&mut self, case: usize, duration: Duration) -> Result<Vec<f64>> {
        let (way, sample) = self.loads[case];
        Ok(vec![records::measure(&self.setup, way, sample, duration)?])
    }
}
