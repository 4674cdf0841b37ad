//! The comparison of *shared settings*: those that must be the same on all nodes of a cluster.
//!
//! A node reports each of them as a name and a value in one spelling. A setting is compared only
//! between the nodes that report it. So a witness, or a node of an older version, never differs in
//! a setting that it does not use or know. The exception is [`SharedSettings::NAMES`]. No I/O.
//!
//! A setting whose default has changed is reported with a suffix such as `@2`, which users do not
//! see. Otherwise nodes with equal files would differ during an upgrade.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::report::Status;

/// Token files may differ for this long after a change, while the nodes reload them.
const TOKEN_ROLLOUT_MS: u64 = 10_000;
/// The value of [`SharedSettings::NAMES`] for a node that reports none.
const NO_NAMES: &str = "none";

/// The shared settings of one node.
#[derive(Clone, Debug, Default)]
pub struct SharedSettings {
    /// The node that has these settings.
    pub node_id: u64,
    values: BTreeMap<String, String>,
    /// For how long the node has had its value of [`SharedSettings::TOKENS`].
    tokens_age_ms: u64,
}

/// A shared setting in which other nodes differ from this one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingDifference {
    /// The name of the setting.
    pub setting: String,
    /// The value on this node. `None` if the caller may not see it.
    pub value: Option<String>,
    /// The nodes that have another value.
    pub others: Vec<OtherValue>,
    /// Whether this node is the likely one to correct: another value is at least as common.
    pub minority: bool,
}

/// The value of a shared setting on another node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherValue {
    /// The other node.
    pub node_id: u64,
    /// Its value. `None` if the caller may not see it.
    pub value: Option<String>,
}

impl SharedSettings {
    /// The name of the setting that tells whether a node serves Kafka's clients.
    pub const KAFKA: &str = "kafka";
    /// The name of the setting that stands for the content of the token file.
    pub const TOKENS: &str = "tokens";
    /// The name of the setting that stands for `names.toml`, the list of permitted certificates.
    /// Its value is a digest. A node that reports none counts as differing, because it accepts
    /// every certificate of the CA, and forwards the requests of their holders.
    pub const NAMES: &str = "names";

    /// `values` are those that the node reports.
    #[must_use]
    pub fn new(
        node_id: u64,
        mut values: BTreeMap<String, String>,
        tokens_age_ms: u64,
    ) -> SharedSettings {
        values.entry(Self::NAMES.to_owned()).or_insert_with(|| NO_NAMES.to_owned());
        SharedSettings { node_id, values, tokens_age_ms }
    }

    /// The value of a setting that is either on or off.
    #[must_use]
    pub fn switch(is_on: bool) -> String {
        String::from(if is_on { "on" } else { "off" })
    }

    /// The value of [`SharedSettings::TOKENS`]. Only the number of tokens is ever shown.
    #[must_use]
    pub fn tokens(count: u64, fingerprint: &str) -> String {
        format!("{count} {fingerprint}")
    }

    /// The settings that a status reveals, also about nodes that are not connected to each other.
    #[must_use]
    pub fn of_status(status: &Status) -> SharedSettings {
        let mut settings = SharedSettings { node_id: status.node_id, ..SharedSettings::default() };
        if !status.is_witness() {
            let value = Self::switch(!status.kafka_addresses().is_empty());
            settings.values.insert(Self::KAFKA.to_owned(), value);
        }
        if let Some(file) = &status.token_file {
            let value = Self::tokens(file.tokens, &file.fingerprint);
            settings.values.insert(Self::TOKENS.to_owned(), value);
            settings.tokens_age_ms = file.age_ms;
        }
        let digest = status.names_digest.as_deref().unwrap_or(NO_NAMES);
        settings.values.insert(Self::NAMES.to_owned(), digest.to_owned());
        settings.exempt_unless_voter(&status.members, &status.awaited);
        settings
    }

    /// Unless this node is a voter or is awaited as one, drops all its settings but tokens and
    /// names: a standby or a removed node cannot lead. While no members are known, any node may
    /// become one.
    pub fn exempt_unless_voter(&mut self, members: &[u64], awaited: &[u64]) {
        let is_voter = members.contains(&self.node_id) || awaited.contains(&self.node_id);
        if !is_voter && !members.is_empty() {
            self.values.retain(|name, _| name == Self::TOKENS || name == Self::NAMES);
        }
    }

    /// The settings of this node in which some of the `nodes` differ. `nodes` includes this one.
    #[must_use]
    pub fn differences(&self, nodes: &[SharedSettings]) -> Vec<SettingDifference> {
        let mut differences = Vec::new();
        for (setting, value) in &self.values {
            if setting != Self::TOKENS || !nodes.iter().any(SharedSettings::has_new_tokens) {
                differences.extend(compare(setting, value, nodes));
            }
        }
        differences
    }

    /// Whether the token file has changed so recently that other nodes may not have reloaded
    /// theirs.
    fn has_new_tokens(&self) -> bool {
        self.values.contains_key(Self::TOKENS) && self.tokens_age_ms < TOKEN_ROLLOUT_MS
    }
}

/// How the `nodes` differ from `own_value` in one setting. `None` if each node that reports the
/// setting has that value.
fn compare(setting: &str, own_value: &str, nodes: &[SharedSettings]) -> Option<SettingDifference> {
    let count = |wanted: &str| {
        let values = nodes.iter().filter_map(|node| node.values.get(setting));
        values.filter(|value| *value == wanted).count()
    };
    let mut others = Vec::new();
    let mut minority = false;
    for node in nodes {
        if let Some(value) = node.values.get(setting)
            && value != own_value
        {
            others.push(OtherValue { node_id: node.node_id, value: Some(shown(setting, value)) });
            // With a tie, either side may be the wrong one.
            minority |= count(value) >= count(own_value) && !lacks_names(setting, value);
        }
    }
    if others.is_empty() {
        return None;
    }
    minority |= lacks_names(setting, own_value);
    if setting == SharedSettings::KAFKA {
        // Kafka's clients need every node, however few have a listener.
        minority = own_value == SharedSettings::switch(false);
    }
    let value = Some(shown(setting, own_value));
    let name = setting.split_once('@').map_or(setting, |(name, _)| name);
    Some(SettingDifference { setting: name.to_owned(), value, others, minority })
}

/// Whether the value means that a node has no `names.toml`. Such a node is the one to correct,
/// however many are like it.
fn lacks_names(setting: &str, value: &str) -> bool {
    setting == SharedSettings::NAMES && value == NO_NAMES
}

/// A value as events and the status show it: without the fingerprint of the tokens, which derives
/// from secrets.
fn shown(setting: &str, value: &str) -> String {
    match value.split_once(' ') {
        Some((count, _fingerprint)) if setting == SharedSettings::TOKENS => count.to_owned(),
        _ => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes 1, 2 and so on with these values of one setting. With "", a node does not report it.
    fn nodes_with(setting: &str, values: &[&str]) -> Vec<SharedSettings> {
        let mut nodes = Vec::new();
        for (node_id, &value) in (1..).zip(values) {
            let entry = (!value.is_empty()).then(|| (setting.to_owned(), value.to_owned()));
            let values = entry.into_iter().collect();
            nodes.push(SharedSettings { node_id, values, tokens_age_ms: TOKEN_ROLLOUT_MS });
        }
        nodes
    }

    fn minority_of(nodes: &[SharedSettings]) -> Vec<u64> {
        let is_minority =
            |node: &&SharedSettings| node.differences(nodes).iter().any(|found| found.minority);
        nodes.iter().filter(is_minority).map(|node| node.node_id).collect()
    }

    #[test]
    fn the_rarer_value_is_the_one_to_correct() {
        assert_eq!(minority_of(&nodes_with("level_max", &["7", "none", "7"])), [2]);
        assert_eq!(minority_of(&nodes_with("level_max", &["7", "none", ""])), [1, 2]);
        assert_eq!(minority_of(&nodes_with("level_max", &["7", "6", "7", "5", "7"])), [2, 4]);
        assert_eq!(minority_of(&nodes_with("names", &["none", "0a", "none"])), [1, 3]);
        assert_eq!(minority_of(&nodes_with("kafka", &["off", "on", "off"])), [1, 3]);
    }

    #[test]
    fn a_node_does_not_differ_in_what_it_does_not_report() {
        let nodes = nodes_with("backup_to", &["/srv", "", "/srv"]);
        assert!(nodes.iter().all(|node| node.differences(&nodes).is_empty()));
    }

    #[test]
    fn only_present_and_future_voters_must_agree() {
        let differing = |setting: &str, members: &[u64], awaited: &[u64]| {
            let mut nodes = nodes_with(setting, &["1", "2"]);
            for node in &mut nodes {
                node.exempt_unless_voter(members, awaited);
            }
            minority_of(&nodes).len()
        };
        assert_eq!(differing("retain_bytes", &[1], &[]), 0, "a single server and its standby");
        assert_eq!(differing("retain_bytes", &[1], &[2]), 2);
        assert_eq!(differing("retain_bytes", &[1, 3], &[2]), 2);
        assert_eq!(differing("retain_bytes", &[], &[]), 2);
        assert_eq!(differing("tokens", &[1], &[]), 2);
    }

    #[test]
    fn the_kafka_listener_of_a_standby_does_not_matter() {
        let minority_with = |listening: u64| {
            let nodes = [1_u64, 2, 7].map(|node_id| {
                let mut status = Status { node_id, members: vec![1, 2], ..Status::default() };
                if node_id == listening {
                    status.advertised.insert("kafka".to_owned(), vec!["a:9092".to_owned()]);
                }
                SharedSettings::of_status(&status)
            });
            minority_of(&nodes)
        };
        assert_eq!(minority_with(1), [2]);
        assert!(minority_with(7).is_empty());
    }

    #[test]
    fn tokens_differ_after_their_rollout_and_stay_secret() {
        let mut nodes = nodes_with("tokens", &["2 0a0a", "2 7f7f", "2 7f7f"]);
        let expected = SettingDifference {
            setting: "tokens".to_owned(),
            value: Some("2".to_owned()),
            others: vec![OtherValue { node_id: 1, value: Some("2".to_owned()) }],
            minority: false,
        };
        assert_eq!(nodes[1].differences(&nodes), [expected]);
        nodes[2].tokens_age_ms -= 1;
        assert_eq!(nodes[0].differences(&nodes), []);
    }
}
