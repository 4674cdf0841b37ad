//! Turns the differences between the settings of nodes into problems.
//!
//! The nodes on both sides of a difference report it, so that it shows whichever node is asked. A
//! report on the whole cluster lists it only at the nodes that are likely to be wrong. These have
//! the flag `minority`: another value is at least as common as theirs.

use cairnlog_client::Status;
use cairnlog_client::status::settings::{SettingDifference, SharedSettings};

use super::{Kind, Problem};

/// The kinds of problem that this file finds. They are reported for log 1.
pub(super) const KINDS: [Kind; 4] =
    [Kind::SettingsDiffer, Kind::WithoutKafka, Kind::TokensDiffer, Kind::NamesDiffer];

/// The problem for a difference, as one node sees it.
pub(super) fn problem_of(difference: &SettingDifference) -> Problem {
    let SettingDifference { setting, value, others, minority } = difference;
    if setting == SharedSettings::KAFKA && *minority {
        let text = "the node runs without --kafka, so Kafka's consumer groups stop while it leads \
                    log 1: set --kafka on all nodes";
        return Problem::new(1, Kind::WithoutKafka, text);
    }
    if setting == SharedSettings::TOKENS {
        let other_count = others.first().and_then(|other| other.value.as_ref());
        let counts = match (value, other_count) {
            (Some(own), Some(other)) => format!(" (tokens: {own} here, {other} there)"),
            _ => String::new(),
        };
        let text = format!(
            "the token file differs from that of other nodes{counts}, so a revoked token may \
             still work: copy the right file to all nodes"
        );
        return Problem::new(1, Kind::TokensDiffer, &text);
    }
    if setting == SharedSettings::NAMES {
        let text = "names.toml is missing on some nodes, or differs, so an unlisted certificate \
                    may have full access: copy the file to all nodes";
        return Problem::new(1, Kind::NamesDiffer, text);
    }

    let mut values = Vec::new();
    values.extend(value.as_ref().map(|value| format!("{value} here")));
    for other in others {
        let value = other.value.as_deref().unwrap_or("another value");
        values.push(format!("{value} on node {}", other.node_id));
    }
    let text = format!(
        "the setting `{setting}` differs between nodes ({}): set the same value on all nodes",
        values.join(", ")
    );
    Problem::new(1, Kind::SettingsDiffer, &text)
}

/// The problems with the settings of `node`. If it has the most common value, the difference is
/// left out, provided that all nodes with another value are among `nodes` and report it.
pub(super) fn problems_among(node: &Status, nodes: &[&Status]) -> Vec<Problem> {
    let is_reported_by = |node_id: u64, setting: &str| {
        let other = nodes.iter().find(|other| other.node_id == node_id);
        let differences = other.map(|other| differences_of(other, nodes)).unwrap_or_default();
        differences.iter().any(|found| found.setting == setting && found.minority)
    };
    let mut problems = Vec::new();
    for difference in differences_of(node, nodes) {
        let mut others = difference.others.iter();
        if difference.minority
            || !others.all(|other| is_reported_by(other.node_id, &difference.setting))
        {
            problems.push(problem_of(&difference));
        }
    }
    problems
}

/// The differences that a node reports itself, and those for which a comparison of the statuses of
/// `nodes` puts it in the minority. The comparison also works for nodes that are not connected.
fn differences_of(node: &Status, nodes: &[&Status]) -> Vec<SettingDifference> {
    let all: Vec<SharedSettings> = nodes.iter().copied().map(SharedSettings::of_status).collect();
    let mut differences = SharedSettings::of_status(node).differences(&all);
    differences.retain(|revealed| revealed.minority);
    for reported in &node.setting_differences {
        if differences.iter().all(|revealed| revealed.setting != reported.setting) {
            differences.push(reported.clone());
        }
    }
    differences
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::samples;

    /// A node whose `undo_seconds` differs from that of node `other`.
    fn differing(node_id: u64, other: u64, minority: bool) -> Status {
        let difference = json!({"setting": "undo_seconds", "value": "60", "minority": minority,
            "others": [{"node_id": other, "value": "5"}]});
        samples::status(json!({"node_id": node_id, "setting_differences": [difference]}))
    }

    #[test]
    fn a_difference_is_listed_at_the_node_to_correct() {
        let (common, rare) = (differing(1, 2, false), differing(2, 1, true));
        assert_eq!(problems_among(&common, &[&common, &rare]), []);
        let [problem] = &problems_among(&rare, &[&common, &rare])[..] else { panic!("not one") };
        assert_eq!(problem.kind, Kind::SettingsDiffer);
        assert!(problem.text.contains("(60 here, 5 on node 1)"), "{problem:?}");
    }

    #[test]
    fn other_nodes_report_for_one_that_is_unaware_or_not_in_the_view() {
        let common = differing(1, 2, false);
        let unaware = samples::status(json!({"node_id": 2}));
        assert_eq!(problems_among(&common, &[&common]).len(), 1);
        assert_eq!(problems_among(&common, &[&common, &unaware]).len(), 1);
        assert_eq!(problems_among(&unaware, &[&common, &unaware]), []);
    }
}
