//! `status --watch`: redraws the table of `status` every second, below charts of throughput and
//! latency.

use std::collections::{BTreeMap, VecDeque};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use cairnlog_health::{ClusterHealth, Growth, highest, sum};
use chrono::Local;

use super::{OTHERS_TIMEOUT, nodes, overview, query_each, query_other_members, statuses};
use crate::args::Cluster;
use crate::exit::Failure;
use crate::output;

/// Time between two updates.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of samples in a chart, at one sample per second.
const CHART_SECONDS: usize = 60;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// ANSI escape that moves the cursor to the top left.
const CURSOR_HOME: &str = "\x1b[H";
/// Erases the rest of the line, and starts a new line.
const LINE_END: &str = "\x1b[K\n";
/// Erases the rest of the screen.
const PAGE_END: &str = "\x1b[J";

pub(super) fn run(cluster: &Cluster) -> Result<(), Failure> {
    let is_terminal = std::io::stdout().is_terminal();
    let mut history = History::default();
    loop {
        let round_start = Instant::now();
        let mut responses = query_each(cluster, &cluster.servers, OTHERS_TIMEOUT)?;
        query_other_members(cluster, &mut responses)?;
        let summary = history.advance(&ClusterHealth::of(statuses(&responses)), round_start);
        let time = Local::now().format("%H:%M:%S");
        let table =
            if is_terminal { overview::to_text(&responses) } else { nodes::to_text(&responses) };
        let text = format!("{time}  {summary}\n{table}");
        if is_terminal {
            let page = output::escape_for_terminal(&text).replace('\n', LINE_END);
            output::print_unescaped(&format!("{CURSOR_HOME}{page}{PAGE_END}"))?;
        } else {
            output::print_or_end(&format!("{text}\n"))?;
        }
        std::thread::sleep(INTERVAL.saturating_sub(round_start.elapsed()));
    }
}

/// What the leaders reported in the last minute.
#[derive(Default)]
struct History {
    last_at: Option<Instant>,
    committed: Growth,
    records: VecDeque<f64>,
    p99_ms: VecDeque<f64>,
}

impl History {
    /// Adds a sample, and returns the lines above the table.
    fn advance(&mut self, health: &ClusterHealth<'_>, at: Instant) -> String {
        let mut leaders = Vec::new();
        let mut commit_lsns = BTreeMap::new();
        for log in health.logs() {
            let Some(leader) = health.leader(log) else { continue };
            leaders.push(leader);
            commit_lsns.insert(log, leader.commit_lsn);
        }
        let records = self.committed.advance(commit_lsns);
        let rate = match self.last_at.replace(at) {
            // Exact up to 2^53 records.
            Some(last_at) if at > last_at => records as f64 / (at - last_at).as_secs_f64(),
            _ => 0.0,
        };
        let p50_ms = highest(&leaders, |status| status.append_p50_ms);
        let p99_ms = highest(&leaders, |status| status.append_p99_ms);
        push(&mut self.records, rate);
        push(&mut self.p99_ms, p99_ms.unwrap_or(0.0));

        let ms = |value: Option<f64>| value.map_or("-".to_owned(), |ms| format!("{ms:.1}"));
        let at_risk = sum(&leaders, |leader| Some(leader.survival.as_ref()?.lost_with_leader));
        format!(
            "{}\n\nrecords/s  {rate:<24.0}  {}\nappend ms  {:<24}  {}\nat risk    {} records\n",
            headline(health),
            chart(&self.records),
            format!("p50 {}, p99 {}", ms(p50_ms), ms(p99_ms)),
            chart(&self.p99_ms),
            at_risk.map_or("-".to_owned(), |count| count.to_string()),
        )
    }
}

/// Describes which node leads each log.
fn headline(health: &ClusterHealth<'_>) -> String {
    let leader_of = |log: u32| match health.leader(log) {
        Some(leader) => {
            format!("node {} leads, epoch {}", leader.node_id, leader.epoch)
        }
        None => "no leader responds".to_owned(),
    };
    let logs = health.logs();
    if logs.len() <= 1 {
        return leader_of(1);
    }
    let parts: Vec<String> =
        logs.iter().map(|log| format!("log {log}: {}", leader_of(*log))).collect();
    parts.join("; ")
}

fn push(values: &mut VecDeque<f64>, value: f64) {
    values.push_back(value);
    if values.len() > CHART_SECONDS {
        values.pop_front();
    }
}

/// Draws the values as a sparkline, scaled from 0 to the largest value.
fn chart(values: &VecDeque<f64>) -> String {
    let maximum = values.iter().copied().fold(0.0, f64::max);
    let bar = |value: &f64| {
        let share = if maximum > 0.0 { value / maximum } else { 0.0 };
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "from 0 to 7")]
        let height = (share * (BARS.len() - 1) as f64).round() as usize;
        BARS[height.min(BARS.len() - 1)]
    };
    values.iter().map(bar).collect()
}

#[cfg(test)]
mod tests {
    use cairnlog_health::samples;
    use serde_json::{Value, json};

    use super::*;

    fn leader(lsn: u64, p99_ms: f64) -> Value {
        json!({"role": "leader", "node_id": 2, "epoch": 3, "commit_lsn": lsn,
            "append_p50_ms": 0.25, "append_p99_ms": p99_ms, "survival": {"lost_with_leader": 7}})
    }

    #[test]
    fn rates_follow_the_leader() {
        let mut history = History::default();
        let round_start = Instant::now();
        history.advance(&ClusterHealth::of([&samples::status(leader(100, 1.5))]), round_start);
        let later = round_start + Duration::from_secs(2);
        let text =
            history.advance(&ClusterHealth::of([&samples::status(leader(1100, 1.5))]), later);
        assert!(text.starts_with("node 2 leads, epoch 3\n"), "{text}");
        assert!(text.contains("records/s  500 ") && text.contains("▁█"), "{text}");
        assert!(text.contains("p50 0.2, p99 1.5"), "{text}");
        assert!(text.contains("at risk    7 records"), "{text}");
        let text = history.advance(&ClusterHealth::of([]), round_start + Duration::from_secs(3));
        assert!(text.starts_with("no leader responds\n"));
    }

    #[test]
    fn figures_cover_all_logs() {
        let node = |lsn: u64| {
            let mut second = leader(10 * lsn, 9.0);
            second["log"] = json!(2);
            second["survival"] = json!({"lost_with_leader": 30});
            let mut node = leader(lsn, 1.5);
            node["logs"] = json!([second, {"log": 3, "role": "follower"}]);
            node
        };
        let mut history = History::default();
        let round_start = Instant::now();
        history.advance(&ClusterHealth::of([&samples::status(node(10))]), round_start);
        let text = history.advance(
            &ClusterHealth::of([&samples::status(node(30))]),
            round_start + Duration::from_secs(1),
        );
        assert!(text.contains("log 2: node 2 leads, epoch 3; log 3: no leader responds"), "{text}");
        assert!(text.contains("records/s  220 ") && text.contains("p99 9.0"), "{text}");
        assert!(text.contains("at risk    37 records"), "{text}");
    }
}
