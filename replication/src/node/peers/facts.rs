//! The *peer facts* that nodes exchange when they connect: pairs of a name and a value that
//! describe the settings and the identity of a server.
//!
//! This file defines the names and values in
//! [`Message::About`](crate::protocol::message::Message::About), and finds the settings that differ
//! although they must be the same on all nodes.

use crate::node::config::{Coordination, ServerConfig, in_ms};

/// Pairs of a name and a value.
pub(super) type Facts = Vec<(String, String)>;

/// The key for [`ServerIdentity::directory`]. The value is hexadecimal.
const DIRECTORY: &str = "directory";
/// The key for [`ServerIdentity::process`]. The value is hexadecimal.
const PROCESS: &str = "process";
/// The key for the digest of a location to which the log has been backed up. The key may occur
/// several times.
pub(super) const BACKUP: &str = "backup";
/// The key with which a node reports that it can use a backup with a paged manifest.
pub(super) const BACKUP_PAGES: &str = "backup_pages";
/// The key with which a node reports that it accepts event IDs that name a history.
pub(super) const CHECKS_HISTORY: &str = "checks_history";
/// The key for the id under which a node holds the lease of the backup when it leads.
pub(super) const BACKUP_WRITER: &str = "backup_writer";
/// The maximum number of backup locations that a node accepts from others, or reports.
pub(super) const BACKUPS_MAX: usize = 32;

/// Distinguishes servers that use the same node id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ServerIdentity {
    /// The incarnation of the directory of the log. 0 before there is a log.
    pub(super) directory: u128,
    /// A random number that changes with each start.
    pub(super) process: u128,
}

/// A setting that has a different value on a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Difference {
    pub(super) setting: String,
    pub(super) own_value: String,
    pub(super) peer_value: String,
}

impl ServerIdentity {
    pub(super) fn facts(self) -> [(String, String); 2] {
        [
            (DIRECTORY.to_owned(), format!("{:x}", self.directory)),
            (PROCESS.to_owned(), format!("{:x}", self.process)),
        ]
    }

    /// `None` if the version of the peer is too old to report its identity.
    pub(super) fn of(facts: &Facts) -> Option<ServerIdentity> {
        let directory = u128::from_str_radix(value_of(facts, DIRECTORY)?, 16).ok()?;
        let process = u128::from_str_radix(value_of(facts, PROCESS)?, 16).ok()?;
        Some(ServerIdentity { directory, process })
    }
}

/// The settings that must be the same on all nodes. With different limits, one leader would refuse
/// records that the next leader accepts.
pub(super) fn settings_of(config: &ServerConfig) -> Facts {
    let coordination = match config.coordination {
        Coordination::Manual => "manual",
        Coordination::Quorum => "quorum",
        Coordination::Register(_) => "etcd",
    };
    let mut settings = vec![
        ("coordination", coordination.to_owned()),
        ("witness", value_or_none(config.witness)),
        ("heartbeat_ms", in_ms(config.heartbeat_interval).to_string()),
    ];
    if !config.is_witness() {
        let engine = &config.engine;
        settings.extend([
            ("segment_bytes", engine.segment_bytes.to_string()),
            ("record_bytes_max", engine.record_bytes_max.to_string()),
            ("retain_bytes", value_or_none(engine.retain_bytes)),
            ("retain_disk_bytes", value_or_none(engine.retain_disk_bytes)),
            ("retain_seconds", value_or_none(engine.retain_seconds)),
        ]);
    }
    settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The settings that both nodes report, with different values.
pub(super) fn differences(own_settings: &Facts, peer_facts: &Facts) -> Vec<Difference> {
    let mut differences = Vec::new();
    for (setting, own_value) in own_settings {
        if let Some(peer_value) = value_of(peer_facts, setting)
            && peer_value != own_value
        {
            differences.push(Difference {
                setting: setting.clone(),
                own_value: own_value.clone(),
                peer_value: peer_value.to_owned(),
            });
        }
    }
    differences
}

pub(super) fn value_of<'a>(facts: &'a Facts, wanted: &str) -> Option<&'a str> {
    let (_, value) = facts.iter().find(|(name, _)| name == wanted)?;
    Some(value)
}

fn value_or_none(value: Option<impl ToString>) -> String {
    match value {
        Some(value) => value.to_string(),
        None => "none".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Config;

    use super::*;

    #[test]
    fn differing_limits_are_found() {
        let small = ServerConfig::new("").with_engine(Config::with_segment_bytes(1 << 20));
        let own = settings_of(&ServerConfig::new(""));
        let mut theirs = settings_of(&small);
        let identity = ServerIdentity { directory: 7, process: u128::MAX };
        theirs.extend(identity.facts());
        let found = differences(&own, &theirs);
        let names: Vec<&str> = found.iter().map(|found| found.setting.as_str()).collect();
        assert_eq!(names, ["segment_bytes", "record_bytes_max"]);
        assert_eq!(
            (found[0].own_value.as_str(), found[0].peer_value.as_str()),
            ("67108864", "1048576")
        );
        assert!(differences(&own, &own).is_empty());
        // An older node reports nothing.
        assert!(differences(&own, &Facts::new()).is_empty());
        assert_eq!((ServerIdentity::of(&theirs), ServerIdentity::of(&own)), (Some(identity), None));
    }
}
