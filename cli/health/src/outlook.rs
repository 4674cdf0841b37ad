//! What the next failure would do to a cluster: the worst of what the leaders of its logs predict.
//!
//! The leaders calculate the predictions, in the field `survival` of their status. This module only
//! combines them, and puts them into words for `status` and the web UI.

use std::fmt;

use serde_json::{Value, json};

use super::tiering::describe_fill;
use super::{ClusterHealth, format_log_numbers};

/// What the next failure would do to all logs of a cluster. It is displayed as a sentence, and up
/// to two more if a log is tiered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outlook {
    /// The leader of each log has made a prediction.
    Known(Prediction),
    /// These logs have no leader that has responded.
    NoLeader(Vec<u32>),
}

/// The predictions of all leaders together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prediction {
    /// How many nodes may fail now.
    pub spare_nodes: usize,
    /// How long appends would then pause. `None` if they might not resume.
    pub pause_ms: Option<u64>,
    /// The acknowledged records that would be lost with the leaders.
    pub lost_with_leader: u64,
    /// The acknowledged records that would be lost with all nodes. `None` if the end of a backup is
    /// unknown.
    pub lost_with_cluster: Option<u64>,
    /// Whether some node has dropped records of a tiered log.
    pub has_cold_records: bool,
    /// While tiering stands still: the time until the first disk is full.
    pub full_in_ms: Option<u64>,
}

impl Prediction {
    /// `None` if the log has no leader.
    fn of_log(health: &ClusterHealth<'_>, log: u32) -> Option<Prediction> {
        let survival = health.leader(log)?.survival.as_ref()?;
        let replicas = health.replicas().filter(|replica| replica.log == log);
        let tierings: Vec<_> =
            replicas.filter_map(|replica| replica.status.tiering.as_ref()).collect();
        Some(Prediction {
            spare_nodes: survival.spare_nodes,
            pause_ms: survival.pause_ms,
            lost_with_leader: survival.lost_with_leader,
            lost_with_cluster: survival.lost_with_cluster,
            has_cold_records: tierings.iter().any(|tiering| tiering.has_cold_records()),
            full_in_ms: tierings.iter().filter_map(|tiering| tiering.full_in_ms).min(),
        })
    }

    /// The losses add up, because one node may lead both logs.
    fn combine(self, other: Prediction) -> Prediction {
        Prediction {
            spare_nodes: self.spare_nodes.min(other.spare_nodes),
            pause_ms: self.pause_ms.zip(other.pause_ms).map(|(own, other)| own.max(other)),
            lost_with_leader: self.lost_with_leader.saturating_add(other.lost_with_leader),
            lost_with_cluster: self
                .lost_with_cluster
                .zip(other.lost_with_cluster)
                .map(|(own, other)| own.saturating_add(other)),
            has_cold_records: self.has_cold_records || other.has_cold_records,
            full_in_ms: self.full_in_ms.into_iter().chain(other.full_in_ms).min(),
        }
    }
}

impl Outlook {
    /// Combines the predictions for all logs.
    pub fn of(health: &ClusterHealth<'_>) -> Outlook {
        let mut predictions = Vec::new();
        let mut without_leader = Vec::new();
        for log in health.logs() {
            match Prediction::of_log(health, log) {
                Some(prediction) => predictions.push(prediction),
                None => without_leader.push(log),
            }
        }
        if !without_leader.is_empty() {
            return Outlook::NoLeader(without_leader);
        }
        match predictions.into_iter().reduce(Prediction::combine) {
            Some(worst) => Outlook::Known(worst),
            // No node has responded. Every cluster has log 1.
            None => Outlook::NoLeader(vec![1]),
        }
    }

    /// The prediction, if every log has one.
    pub fn prediction(&self) -> Option<Prediction> {
        match self {
            Outlook::Known(prediction) => Some(*prediction),
            Outlook::NoLeader(_) => None,
        }
    }

    /// The sentence and its figures, for the web UI.
    pub fn to_json(&self) -> Value {
        let prediction = self.prediction().map(|prediction| {
            json!({
                "spare_nodes": prediction.spare_nodes,
                "pause_ms": prediction.pause_ms,
                "lost_with_leader": prediction.lost_with_leader,
                "lost_with_cluster": prediction.lost_with_cluster,
            })
        });
        json!({"text": self.to_string(), "prediction": prediction})
    }
}

impl fmt::Display for Outlook {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outlook::Known(prediction) => prediction.fmt(formatter),
            Outlook::NoLeader(logs) => write!(
                formatter,
                "No leader of {} responds, so it is unknown when appends resume, and what a \
                 further failure would lose.",
                format_log_numbers(logs)
            ),
        }
    }
}

impl fmt::Display for Prediction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nodes = match self.spare_nodes {
            0 => "No node".to_owned(),
            1 => "1 node".to_owned(),
            count => format!("{count} nodes"),
        };
        let appends = match self.pause_ms {
            Some(pause_ms) => format!("would pause for about {}", format_estimate(pause_ms)),
            None => "could stop".to_owned(),
        };
        let records = if self.lost_with_leader == 1 { "record" } else { "records" };
        let with_cluster =
            self.lost_with_cluster.map_or("an unknown number".to_owned(), |lost| lost.to_string());
        write!(
            formatter,
            "{nodes} may fail now: appends {appends}, {} acknowledged {records} would be lost with \
             the leader, and {with_cluster} with the whole cluster.",
            self.lost_with_leader
        )?;
        if self.has_cold_records {
            write!(formatter, " Only the backup has the cold records.")?;
        }
        if let Some(full_in_ms) = self.full_in_ms {
            write!(formatter, " Tiering stands still, and {}.", describe_fill(full_in_ms))?;
        }
        Ok(())
    }
}

/// Formats an estimated time, rounded up: `390 ms`, `48 s`, `12 min` or `8 h`.
pub fn format_estimate(ms: u64) -> String {
    match ms {
        0..2000 => format!("{ms} ms"),
        2000..120_000 => format!("{} s", ms.div_ceil(1000)),
        120_000..18_000_000 => format!("{} min", ms.div_ceil(60_000)),
        _ => format!("{} h", ms.div_ceil(3_600_000)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples;

    fn leader(log: u32, spare_nodes: u64, pause_ms: Option<u64>, lost: u64) -> Value {
        json!({"log": log, "role": "leader", "survival": {"spare_nodes": spare_nodes,
            "pause_ms": pause_ms, "lost_with_leader": lost, "lost_with_cluster": 10 * lost}})
    }

    /// The outlook of a node whose log 1 survives two failures.
    fn outlook_with(log_2: &Value) -> Outlook {
        let mut node = leader(1, 2, Some(390), 1);
        node["logs"] = json!([log_2]);
        Outlook::of(&ClusterHealth::of([&samples::status(node)]))
    }

    #[test]
    fn the_worst_log_decides() {
        assert_eq!(
            outlook_with(&leader(2, 1, Some(47_100), 0)).to_string(),
            "1 node may fail now: appends would pause for about 48 s, 1 acknowledged record would \
             be lost with the leader, and 10 with the whole cluster."
        );
        assert_eq!(
            outlook_with(&leader(2, 0, None, 6)).to_string(),
            "No node may fail now: appends could stop, 7 acknowledged records would be lost with \
             the leader, and 70 with the whole cluster."
        );
    }

    #[test]
    fn an_unknown_loss_is_not_left_out() {
        let mut log_2 = leader(2, 1, Some(390), 0);
        log_2["survival"]["lost_with_cluster"] = Value::Null;
        let text = outlook_with(&log_2).to_string();
        assert!(text.ends_with("and an unknown number with the whole cluster."), "{text}");
    }

    #[test]
    fn a_log_without_a_leader_is_not_left_out() {
        let leaderless = outlook_with(&json!({"log": 2, "role": "follower"}));
        assert_eq!(leaderless, Outlook::NoLeader(vec![2]));
        assert_eq!(leaderless.to_json()["prediction"], Value::Null);
        assert_eq!(Outlook::of(&ClusterHealth::of([])), Outlook::NoLeader(vec![1]));
    }
}
