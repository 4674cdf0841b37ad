//! The workloads of `limits`, in the order of the table.

mod catch_up;
mod disk_space;
mod http_appends;
mod large_records;
mod local;
mod logs;
mod many_in_flight;
mod one_in_flight;
mod quiet_prefix;
mod reading;
mod restart;
mod stopped_follower;
mod stream_appends;
mod whole_records;

use crate::row::Row;

pub(crate) const ROWS: &[Row] = &[
    http_appends::ROW,
    stream_appends::COMMAND,
    stream_appends::CLIENT,
    whole_records::ONE_NODE,
    whole_records::THREE_NODES,
    whole_records::BATCHES_ONE_NODE,
    whole_records::BATCHES_THREE_NODES,
    whole_records::S2_LITE,
    quiet_prefix::ROW,
    disk_space::LOG,
    disk_space::SERVER,
    one_in_flight::ROW,
    many_in_flight::ROW,
    large_records::ROW,
    local::ROW,
    catch_up::ROW,
    stopped_follower::ROW,
    reading::ROW,
    restart::ROW,
    logs::IDLE,
    logs::NEW_STREAMS,
    logs::RETENTION,
];

pub(crate) fn needs_s2_lite(row: &Row) -> bool {
    row.name == whole_records::S2_LITE.name
}

#[cfg(test)]
mod tests {
    use cairnlog_benches::report::{Figures, Report, Row as ReportRow, Summary};

    use super::*;

    #[test]
    fn every_goal_has_its_figures() {
        for row in ROWS {
            let figures = row.cases.iter().flat_map(|figures| figures.iter());
            let rows = figures.map(|figure| ReportRow {
                name: figure.name,
                unit: figure.unit,
                summary: Ok(Summary::of(&[Figures { value: 1.0, ..Figures::default() }])),
            });
            let report = Report { title: row.title, goals: row.goals, rows: rows.collect() };
            for goal in row.goals {
                assert!(report.value(goal.row).is_some(), "{}: {}", row.name, goal.row);
                assert!((goal.value)(&report, goal.row).is_some(), "{}: {}", row.name, goal.row);
            }
        }
    }
}
