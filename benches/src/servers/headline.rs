//! The first table of `README.md`: one line for each server, with its guarantee and its figures.

use cairnlog_benches::report::{Figures, Report, Unit};

use crate::workload::Kind;

/// The medians of one server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Line {
    pub(crate) kind: Kind,
    /// With many appends in flight.
    pub(crate) appends_per_second: f64,
    /// With many appends in flight.
    pub(crate) loaded_p99_ns: f64,
    /// With one append in flight.
    pub(crate) lone_p50_ns: f64,
    /// With one append in flight.
    pub(crate) lone_p99_ns: f64,
}

/// Combines the reports with one and with many appends in flight. A server without figures has no
/// line.
pub(crate) fn lines(lone: &Report, loaded: &Report) -> Vec<Line> {
    Kind::HEADLINE.into_iter().filter_map(|kind| line_of(kind, lone, loaded)).collect()
}

fn line_of(kind: Kind, lone: &Report, loaded: &Report) -> Option<Line> {
    let lone = medians_of(kind, lone)?;
    let loaded = medians_of(kind, loaded)?;
    Some(Line {
        kind,
        appends_per_second: loaded.value,
        loaded_p99_ns: loaded.p99_ns?,
        lone_p50_ns: lone.p50_ns?,
        lone_p99_ns: lone.p99_ns?,
    })
}

/// Redis has one line, with the faster of `WAIT` and `WAITAOF` in each workload.
fn medians_of(kind: Kind, report: &Report) -> Option<&Figures> {
    let medians = report.medians(kind.name())?;
    match report.medians(Kind::RedisWaitaof.name()) {
        Some(waitaof) if kind == Kind::Redis && waitaof.value > medians.value => Some(waitaof),
        _ => Some(medians),
    }
}

/// Formats the lines as a Markdown table.
pub(crate) fn markdown(lines: &[Line]) -> String {
    let mut table = "| three nodes of | an acknowledged record is | appends, 128 in flight | their p99 \
                     | latency, 1 in flight: p50 | p99 |\n| --- | --- | ---: | ---: | ---: | ---: |\n"
        .to_owned();
    for line in lines {
        let cells = [
            line.kind.name(),
            line.kind.guarantee(),
            &Unit::AppendsPerSecond.show(line.appends_per_second),
            &milliseconds(line.loaded_p99_ns),
            &milliseconds(line.lone_p50_ns),
            &milliseconds(line.lone_p99_ns),
        ];
        table += &format!("| {} |\n", cells.join(" | "));
    }
    table
}

/// All latencies have the same unit, so that a reader can compare them at a glance.
pub(crate) fn milliseconds(latency_ns: f64) -> String {
    let decimals = if latency_ns < 1e7 { 2 } else { 0 };
    format!("{:.decimals$} ms", latency_ns / 1e6)
}

#[cfg(test)]
mod tests {
    use cairnlog_benches::report::{Figures, Row, Summary};

    use super::*;

    fn report(value: f64, p50_ns: f64, p99_ns: f64) -> Report {
        let figures =
            Figures { value, p50_ns: Some(p50_ns), p99_ns: Some(p99_ns), ..Figures::default() };
        let summary = Ok(Summary::of(&[figures]));
        let row = Row { name: Kind::Cairnlog.name(), unit: Unit::AppendsPerSecond, summary };
        Report { title: "", goals: &[], rows: vec![row] }
    }

    #[test]
    fn redis_has_the_figures_of_its_faster_command() {
        let row =
            |kind: Kind, value| Row { name: kind.name(), ..report(value, 1.0, 1.0).rows.remove(0) };
        for [wait, waitaof] in [[1.0, 2.0], [2.0, 1.0]] {
            let rows = vec![row(Kind::Redis, wait), row(Kind::RedisWaitaof, waitaof)];
            let both = Report { title: "", goals: &[], rows };
            assert_eq!(medians_of(Kind::Redis, &both).map(|medians| medians.value), Some(2.0));
        }
    }

    #[test]
    fn each_column_comes_from_its_workload() {
        let lines = lines(&report(2e3, 5e5, 9e5), &report(9e4, 2e6, 12e6));
        let table = markdown(&lines);
        assert_eq!(table.lines().count(), 3);
        assert!(table.ends_with("| 90.0k/s | 12 ms | 0.50 ms | 0.90 ms |\n"), "{table}");
    }
}
