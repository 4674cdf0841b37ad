//! What nodes tell each other about themselves when they connect.
//!
//! Owns the names and values in [`Message::About`](crate::protocol::message::Message::About), and
//! the search for settings that differ although they must be the same on all nodes.

use crate::node::config::{Coordination, ServerConfig};
use crate::node::opening::in_ms;

/// Names and values.
pub(in crate::node) type Facts = Vec<(String, String)>;

/// The directory of the log, 0 before there is one, and the start of the process: hexadecimal
/// numbers.
const DIRECTORY: &str = "directory";
const PROCESS: &str = "process";
/// An address at which the log has had a backup, as a digest. Any number of them.
pub(in crate::node) const BACKUP: &str = "backup";
/// Most addresses that a node hears of.
pub(in crate::node) const BACKUPS_MAX: usize = 32;

/// Which server it is that has a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::node) struct Identity {
    pub(in crate::node) directory: u128,
    pub(in crate::node) process: u128,
}

/// A setting with another value on a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::node) struct Difference {
    pub(in crate::node) setting: String,
    pub(in crate::node) own: String,
    pub(in crate::node) theirs: String,
}

/// The settings that must be the same on all nodes. With other limits, a leader refuses records
/// that another one accepts.
pub(in crate::node) fn settings_of(config: &ServerConfig) -> Facts {
    let engine = &config.engine;
    let coordination = match config.coordination {
        Coordination::Manual => "manual",
        Coordination::Quorum => "quorum",
        Coordination::Register(_) => "etcd",
    };
    let none = || "none".to_owned();
    let mut settings = vec![
        ("coordination", coordination.to_owned()),
        ("witness", config.witness.map_or_else(none, |node| node.to_string())),
        ("heartbeat_ms", in_ms(config.heartbeat_interval).to_string()),
    ];
    if !config.is_witness() {
        settings.extend([
            ("segment_bytes", engine.segment_bytes.to_string()),
            ("record_bytes_max", engine.record_bytes_max.to_string()),
            ("retain_bytes", engine.retain_bytes.map_or_else(none, |bytes| bytes.to_string())),
            ("retain_seconds", engine.retain_seconds.map_or_else(none, |age| age.to_string())),
        ]);
    }
    settings.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

impl Identity {
    pub(in crate::node) fn facts(self) -> [(String, String); 2] {
        [(DIRECTORY, self.directory), (PROCESS, self.process)]
            .map(|(name, value)| (name.to_owned(), format!("{value:x}")))
    }

    /// `None` if the peer does not say, because its version is older.
    pub(in crate::node) fn of(facts: &Facts) -> Option<Identity> {
        let number = |wanted: &str| {
            let (_, value) = facts.iter().find(|(name, _)| name == wanted)?;
            u128::from_str_radix(value, 16).ok()
        };
        Some(Identity { directory: number(DIRECTORY)?, process: number(PROCESS)? })
    }
}

/// The settings that both nodes name, with different values.
pub(in crate::node) fn differences(own: &Facts, theirs: &Facts) -> Vec<Difference> {
    let differing = |(name, value): &(String, String)| {
        let (_, other) = theirs.iter().find(|(theirs, _)| theirs == name)?;
        (other != value).then(|| Difference {
            setting: name.clone(),
            own: value.clone(),
            theirs: other.clone(),
        })
    };
    own.iter().filter_map(differing).collect()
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
        let identity = Identity { directory: 7, process: u128::MAX };
        theirs.extend(identity.facts());
        let found = differences(&own, &theirs);
        let names: Vec<&str> = found.iter().map(|found| found.setting.as_str()).collect();
        assert_eq!(names, ["segment_bytes", "record_bytes_max"]);
        assert_eq!((found[0].own.as_str(), found[0].theirs.as_str()), ("67108864", "1048576"));
        assert!(differences(&own, &own).is_empty());
        // An older node says nothing.
        assert!(differences(&own, &Facts::new()).is_empty());
        assert_eq!((Identity::of(&theirs), Identity::of(&own)), (Some(identity), None));
    }
}
