//! Exchanges the shared settings as peer facts, and reports their differences as events and for the
//! status. `cairnlog_client::status::settings` compares them.
//!
//! All logs of a process have the same settings, so only log 1 exchanges them. The names and the
//! spelling of the values must not change, because nodes of different versions compare them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf, absolute};
use std::time::{Duration, Instant};

use cairnlog_backup::{BackupUrl, ScrubSettings};
use cairnlog_client::status::settings::{SettingDifference, SharedSettings};
use cairnlog_client::transport::PeerConnection;
use cairnlog_engine::Config;
use cairnlog_protocol::node_id::NodeId;

use super::facts::Facts;
use super::{Peers, PeersState};
use crate::events::{Event, EventKind};
use crate::node::config::{Coordination, ServerConfig, in_ms};

/// A message cuts a longer value off.
const VALUE_BYTES_MAX: usize = 256;
/// This many characters of a longer value are kept. Even at 4 bytes each, they leave room for a
/// checksum.
const KEPT_CHARACTERS: usize = 60;

/// The shared settings of this node and of its peers.
#[derive(Default)]
pub(super) struct KnownSettings {
    own: Values,
    /// The last facts of each peer. Those that are no setting of this node are never compared.
    peers: BTreeMap<NodeId, Values>,
    /// The differences that have had their event, and still exist as far as this node knows.
    logged: BTreeSet<LoggedDifference>,
}

#[derive(Default)]
struct Values {
    by_name: BTreeMap<String, String>,
    /// When this process has learned the present value of [`SharedSettings::TOKENS`]. A new token
    /// file takes time to reach all nodes, so the comparison needs its age.
    tokens_since: Option<Instant>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LoggedDifference {
    peer: NodeId,
    setting: String,
    own_value: String,
    peer_value: String,
}

impl Values {
    fn replace(&mut self, by_name: BTreeMap<String, String>) {
        if by_name.get(SharedSettings::TOKENS) != self.by_name.get(SharedSettings::TOKENS) {
            self.tokens_since = Some(Instant::now());
        }
        self.by_name = by_name;
    }

    fn to_shared(&self, node: NodeId) -> SharedSettings {
        let tokens_age_ms = self.tokens_since.map_or(0, |since| in_ms(since.elapsed()));
        SharedSettings::new(node.get(), self.by_name.clone(), tokens_age_ms)
    }
}

impl KnownSettings {
    pub(super) fn of(config: &ServerConfig, log: u32) -> KnownSettings {
        let mut known = KnownSettings::default();
        if log == 1 {
            known.set_own(config.shared_settings());
        }
        known
    }

    /// Adds or replaces settings of this node. Returns whether that has changed anything.
    fn set_own(&mut self, settings: Vec<(&str, String)>) -> bool {
        let mut by_name = self.own.by_name.clone();
        for (name, value) in settings {
            by_name.insert(name.to_owned(), fitted(value));
        }
        let has_changed = by_name != self.own.by_name;
        self.own.replace(by_name);
        has_changed
    }

    pub(super) fn own_facts(&self) -> Facts {
        self.own.by_name.clone().into_iter().collect()
    }

    pub(super) fn remember(&mut self, peer: NodeId, facts: &Facts) {
        self.peers.entry(peer).or_default().replace(facts.iter().cloned().collect());
    }
}

impl Peers {
    /// Adds or replaces shared settings of this node, and tells the other nodes.
    pub(crate) fn share_settings(&self, settings: Vec<(&str, String)>) {
        let has_changed = self.state.lock().settings.set_own(settings);
        if has_changed {
            self.broadcast_facts();
        }
        // Also without a change, because the rollout of a token file may have ended meanwhile.
        self.log_setting_differences(&mut self.state.lock());
    }

    /// The settings in which connected nodes differ from this one. A replica that is neither in
    /// `members` nor `awaited` as a future member cannot lead, so only its settings for access are
    /// compared.
    pub(crate) fn setting_differences(
        &self,
        members: &[u64],
        awaited: &[u64],
    ) -> Vec<SettingDifference> {
        let mut nodes = self.connected_settings(&self.state.lock());
        let witness = self.witness.map(NodeId::get);
        for node in &mut nodes {
            if Some(node.node_id) != witness {
                node.exempt_unless_voter(members, awaited);
            }
        }
        nodes[0].differences(&nodes)
    }

    /// The settings of this node, followed by those of the connected nodes.
    fn connected_settings(&self, state: &PeersState) -> Vec<SharedSettings> {
        let mut nodes = vec![state.settings.own.to_shared(self.node)];
        for peer in state.open_connections().map(PeerConnection::peer) {
            nodes.extend(state.settings.peers.get(&peer).map(|values| values.to_shared(peer)));
        }
        nodes
    }

    /// Emits an event for each new difference from a connected node.
    pub(super) fn log_setting_differences(&self, state: &mut PeersState) {
        let nodes = self.connected_settings(state);
        let mut present = BTreeSet::new();
        for difference in nodes[0].differences(&nodes) {
            for other in difference.others {
                let Some(peer) = NodeId::new(other.node_id) else { continue };
                present.insert(LoggedDifference {
                    peer,
                    setting: difference.setting.clone(),
                    own_value: difference.value.clone().unwrap_or_default(),
                    peer_value: other.value.unwrap_or_default(),
                });
            }
        }

        let logged = &mut state.settings.logged;
        for difference in present.difference(logged) {
            let event = Event::new(EventKind::SettingsDiffer)
                .node(difference.peer)
                .text("setting", difference.setting.clone())
                .text("own", difference.own_value.clone())
                .text("theirs", difference.peer_value.clone());
            self.event_sink.emit(event);
        }
        // A node that connects again with the same difference causes no further event.
        logged.retain(|known| nodes.iter().all(|node| node.node_id != known.peer.get()));
        logged.extend(present);
    }
}

impl ServerConfig {
    /// The settings here that must be the same on all nodes, under the names that `serve` has for
    /// them. Otherwise the cluster would behave differently after each change of its leader.
    #[must_use]
    pub fn shared_settings(&self) -> Vec<(&'static str, String)> {
        let coordination = match self.coordination {
            Coordination::Manual => "manual",
            Coordination::Quorum => "quorum",
            Coordination::Register(_) => "etcd",
        };
        let mut settings = vec![
            ("coordination", coordination.to_owned()),
            ("witness", value_or_none(self.witness)),
            ("heartbeat_ms", in_ms(self.heartbeat_interval).to_string()),
        ];
        if self.is_witness() {
            return settings;
        }

        let engine = &self.engine;
        settings.extend([
            ("round_trip_ms", in_ms(self.round_trip).to_string()),
            ("degrade_after_ms", value_or_none(self.degrade_after.map(in_ms))),
            ("segment_bytes", engine.segment_bytes.to_string()),
            ("record_bytes_max", engine.record_bytes_max.to_string()),
            ("retain_bytes", value_or_none(engine.retain_bytes)),
            ("retain_disk_bytes", value_or_none(engine.retain_disk_bytes)),
            ("retain_seconds", value_or_none(engine.retain_seconds)),
            ("undo_seconds", value_or_none(engine.undo_seconds)),
            ("level_max", value_or_none(engine.level_max)),
            ("abort_hole_bytes_max", engine.abort_hole_bytes_max.to_string()),
            ("kafka_producers_max", engine.kafka_producers_max.to_string()),
            ("backup_to", value_or_none(self.backup.as_ref().map(normalized_url))),
        ]);
        if self.backup.is_some() {
            let default_verify_interval = Duration::from_millis(ScrubSettings::DEFAULT_INTERVAL_MS);
            let verify_interval = self.backup_verify_interval.unwrap_or(default_verify_interval);
            settings.extend([
                ("backup_interval_seconds", in_seconds(self.backup_interval)),
                ("backup_keep_for", value_or_none(self.backup_keep_for.map(in_seconds))),
                ("backup_verify_interval_seconds", in_seconds(verify_interval)),
            ]);
            // A backup shortens the default window, but not a configured day. `undo_seconds` is the
            // same number for both, because 0.1.5 compares it.
            if engine.undo_seconds == Some(Config::UNDO_SECONDS_DEFAULT) {
                let value = if self.is_undo_window_default {
                    "default".to_owned()
                } else {
                    Config::UNDO_SECONDS_DEFAULT.to_string()
                };
                settings.push(("undo_seconds@2", value));
            }
        }
        settings
    }
}

fn value_or_none(value: Option<impl ToString>) -> String {
    match value {
        Some(value) => value.to_string(),
        None => "none".to_owned(),
    }
}

fn in_seconds(duration: Duration) -> String {
    duration.as_secs_f64().to_string()
}

pub(in crate::node) fn normalized_url(url: &BackupUrl) -> String {
    match url {
        BackupUrl::Directory(path) => normalized_path(path).display().to_string(),
        BackupUrl::Bucket(..) => url.to_string().trim_end_matches('/').to_owned(),
    }
}

/// The absolute path, without `.`, `..` and redundant slashes. Links are not followed, because a
/// mount that is away would block that.
fn normalized_path(path: &Path) -> PathBuf {
    let path = absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut normalized = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            normalized.pop();
        } else {
            normalized.push(component);
        }
    }
    normalized
}

/// Shortens a value that is too long for a fact, so that it still differs from other values.
fn fitted(value: String) -> String {
    if value.len() <= VALUE_BYTES_MAX {
        return value;
    }
    let start: String = value.chars().take(KEPT_CHARACTERS).collect();
    format!("{start}...{:08x}", crc32fast::hash(value.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn differences(own: &ServerConfig, other: &ServerConfig) -> Vec<SettingDifference> {
        let nodes =
            [own, other].map(|config| KnownSettings::of(config, 1).own.to_shared(config.node));
        nodes[0].differences(&nodes)
    }

    fn with_backup(url: &str) -> ServerConfig {
        ServerConfig::new("").with_backup(url.parse().unwrap())
    }

    #[test]
    fn differing_limits_are_found() {
        let small = ServerConfig::new("").with_engine(Config::with_segment_bytes(1 << 20));
        let found = differences(&ServerConfig::new(""), &small);
        let names: Vec<&str> = found.iter().map(|found| found.setting.as_str()).collect();
        assert_eq!(names, ["record_bytes_max", "segment_bytes"]);
        assert_eq!(found[1].value.as_deref(), Some("67108864"));
        assert_eq!(found[1].others[0].value.as_deref(), Some("1048576"));
    }

    #[test]
    fn a_missing_backup_is_one_difference() {
        let kept = with_backup("/srv/logs").with_backup_keep_for(Duration::from_secs(60));
        let [found] = &differences(&kept, &ServerConfig::new(""))[..] else { panic!("not one") };
        assert_eq!(found.setting, "backup_to");
    }

    #[test]
    fn the_default_undo_window_differs_from_a_day_only_with_a_backup() {
        for (mut day, count) in [(with_backup("/srv/logs"), 1), (ServerConfig::new(""), 0)] {
            day.engine.undo_seconds = Some(Config::UNDO_SECONDS_DEFAULT);
            let mut default = day.clone();
            default.is_undo_window_default = true;
            assert_eq!(differences(&default, &day).len(), count);

            let mut hour = day;
            hour.engine.undo_seconds = Some(3600);
            let [found] = &differences(&default, &hour)[..] else { panic!("not one") };
            assert_eq!(found.setting, "undo_seconds");
        }
    }

    #[test]
    fn the_spelling_of_a_backup_does_not_matter() {
        for url in ["file:///srv/logs", "/srv/logs/", "/srv//./logs", "/srv/old/../logs"] {
            assert_eq!(differences(&with_backup("/srv/logs"), &with_backup(url)), [], "{url}");
        }
        let here = std::env::current_dir().unwrap().join("logs").display().to_string();
        assert_eq!(differences(&with_backup("./logs"), &with_backup(&here)), []);
        assert_eq!(differences(&with_backup("s3://b/p"), &with_backup("s3://b/p/")), []);
        assert_eq!(differences(&with_backup("s3://b/p"), &with_backup("s3://b/q")).len(), 1);
    }

    #[test]
    fn long_values_fit_in_a_fact_and_still_differ() {
        let [first, second] = ["a", "b"].map(|end| fitted("\u{10348}".repeat(100) + end));
        assert!(first.len() <= VALUE_BYTES_MAX, "{first}");
        assert_ne!(first, second);
    }
}
