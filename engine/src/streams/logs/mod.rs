//! The list of logs, which decides the log that a stream belongs to.
//!
//! Each log has its own leader, directory and limits. An operator assigns a prefix of stream names,
//! which ends with a `/`, to a new *group of logs*. The stored field for the prefix is `folder`.
//! Within a group, the hash of the *shard key*, which is the component of the name after the
//! prefix, selects the log. Log 1 stores all other streams. Each log has a copy of the list in its
//! table, and creates only the streams that the list assigns to it.
//!
//! Invariants
//!  LOGS-1. The name of a new stream decides its log. The longest prefix wins, and among equal
//!     prefixes the newest group. Test: `the_name_decides`.
//!  LOGS-2. A change of the list reassigns names only to newer logs, and log numbers are never
//!     reused.
//!     Test: `names_move_to_newer_logs_only`.
//!  LOGS-3. An append to several streams never succeeds only because their hashes select the same
//!     log. Test: `one_append_reaches_one_log`.
//!
//! Bounds: [`LOGS_MAX`] logs, with numbers up to [`NUMBER_MAX`].

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::error::StreamError;
use super::names::RESERVED_PREFIX;
use crate::format::consumer::is_name;

/// The maximum number of logs. It includes log 1, and lost logs that are being replaced.
const LOGS_MAX: usize = 24;

/// Greatest number of a log.
const NUMBER_MAX: u32 = 1 << 16;

/// The list of all logs other than log 1, which always exists and has no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogList {
    /// Increases with each change of the list. 0 if there is only log 1.
    pub version: u64,
    /// In the order of their numbers.
    pub logs: Vec<LogEntry>,
}

/// A log besides log 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogEntry {
    /// The log's number, 2 or greater. Numbers are never reused.
    pub number: u32,
    /// The log's unique id, which is the same on every replica.
    #[serde(serialize_with = "serialize_hex", deserialize_with = "deserialize_hex")]
    pub log_id: u128,
    /// The prefix of its streams' names, which ends with a `/`. `None` until all members have
    /// opened the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// The number of the first log in its group: the logs that were created together for the
    /// prefix.
    pub first: u32,
    /// The number of logs in its group.
    pub count: u32,
    /// As [`Config::retain_seconds`](crate::Config::retain_seconds), on all replicas of this log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retain_seconds: Option<u64>,
    /// As [`Config::retain_bytes`](crate::Config::retain_bytes), on all replicas of this log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retain_bytes: Option<u64>,
}

fn serialize_hex<S: Serializer>(id: &u128, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{id:032x}"))
}

fn deserialize_hex<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u128, D::Error> {
    let text = String::deserialize(deserializer)?;
    u128::from_str_radix(&text, 16).map_err(serde::de::Error::custom)
}

impl LogEntry {
    /// The component of a name between this log's prefix and the next `/`. `None` if the name does
    /// not have the prefix.
    fn shard_key<'a>(&self, stream: &'a str) -> Option<&'a str> {
        stream.strip_prefix(self.folder.as_deref()?)?.split('/').next()
    }

    /// Whether the hash of a shard key selects this log within its group.
    fn owns_shard_key(&self, key: &str) -> bool {
        let hash = blake3::hash(key.as_bytes());
        let first_bytes = hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
        u32::from_le_bytes(*first_bytes).checked_rem(self.count) == self.index_in_group()
    }

    /// `None` if the entry is invalid.
    fn index_in_group(&self) -> Option<u32> {
        self.number.checked_sub(self.first)
    }

    fn is_valid(&self) -> bool {
        self.first > 1
            && self.number <= NUMBER_MAX
            && self.count as usize <= LOGS_MAX
            && self.index_in_group().is_some_and(|index| index < self.count)
            && self.folder.as_ref().is_none_or(|prefix| is_name(prefix) && prefix.ends_with('/'))
    }

    /// Whether this entry may replace an earlier entry for the same log. A prefix is set only once.
    fn may_replace(&self, earlier: &LogEntry) -> bool {
        self.log_id == earlier.log_id
            && self.first == earlier.first
            && self.count == earlier.count
            && (earlier.folder.is_none() || self.folder == earlier.folder)
    }

    fn is_in_group_of(&self, other: &LogEntry) -> bool {
        self.first == other.first && self.count == other.count && self.folder == other.folder
    }
}

impl LogList {
    /// The number of the log in which a new stream is created.
    #[must_use]
    pub fn log_of(&self, stream: &str) -> u32 {
        self.past_owners_of(stream).last().unwrap_or(1)
    }

    /// All logs in which a stream of this name may exist, newest first: from [`LogList::log_of`]
    /// down to log 1.
    #[must_use]
    pub fn logs_with(&self, stream: &str) -> Vec<u32> {
        let mut logs: Vec<u32> = std::iter::once(1).chain(self.past_owners_of(stream)).collect();
        logs.reverse();
        logs
    }

    /// The logs in which the stream would have been created as the list grew, oldest first and
    /// without log 1.
    fn past_owners_of(&self, stream: &str) -> impl Iterator<Item = u32> {
        let mut longest_prefix = 0;
        // Requests for the server's own streams always go to log 1.
        let logs = if stream.starts_with(RESERVED_PREFIX) { &[][..] } else { &self.logs };
        logs.iter().filter_map(move |log| {
            let key = log.shard_key(stream)?;
            let prefix_length = log.folder.as_ref()?.len();
            if prefix_length < longest_prefix || !log.owns_shard_key(key) {
                return None;
            }
            longest_prefix = prefix_length;
            Some(log.number)
        })
    }

    /// The single log that all these streams map to. In tests, this takes the place of a client.
    #[cfg(test)]
    fn one_log<'a>(&self, streams: impl Iterator<Item = &'a str>) -> Result<u32, StreamError> {
        let streams: Vec<&str> = streams.collect();
        let Some(first) = streams.first() else { return Ok(1) };
        let log = self.log_of(first);
        if let Some(other) = streams.iter().find(|stream| self.log_of(stream) != log) {
            let other_log = self.log_of(other);
            let reason = format!("{first:?} is in log {log}, but {other:?} is in log {other_log}");
            return Err(StreamError::SeveralLogs(reason));
        }
        self.check_same_shard_key(log, &streams)?;
        Ok(log)
    }

    /// Checks that streams are not in the same log by chance (LOGS-3). If the group of the log has
    /// several logs, all streams need the same shard key.
    pub(super) fn check_same_shard_key(
        &self,
        log: u32,
        streams: &[&str],
    ) -> Result<(), StreamError> {
        let Some(first) = streams.first() else {
            return Ok(());
        };

        let key = self.shard_key_in(log, first);
        if let Some(other) = streams.iter().find(|stream| self.shard_key_in(log, stream) != key) {
            let example = format!("{first}/NAME");
            let reason = format!(
                "{other:?} and {first:?} have different shard keys, so they may be assigned to \
                 different logs. Use names with the same shard key, such as {first:?} and \
                 {example:?}"
            );
            return Err(StreamError::SeveralLogs(reason));
        }
        Ok(())
    }

    /// Checks that this list can replace an older one.
    ///
    /// # Errors
    /// [`StreamError::Setting`].
    pub fn check_after(&self, before: &LogList) -> Result<(), StreamError> {
        if self == before {
            return Ok(());
        }
        if self.version <= before.version {
            let reason = format!(
                "version {} of the list of logs is not newer than the stored version {}",
                self.version, before.version
            );
            return Err(StreamError::setting("logs", reason));
        }
        // Log 1 counts toward the limit, but is not in the list.
        if self.logs.len() >= LOGS_MAX {
            return Err(StreamError::setting(
                "logs",
                format!("the list exceeds the limit of {LOGS_MAX} logs"),
            ));
        }
        if self.version == u64::MAX || !self.has_valid_entries(before) {
            return Err(StreamError::setting(
                "logs",
                "a log in the list has an invalid number or prefix",
            ));
        }
        if self.moves_names_back(before) {
            return Err(StreamError::setting(
                "logs",
                "the new list of logs (shards) would remove a log, or move a stream prefix back \
                 to an older log",
            ));
        }
        Ok(())
    }

    /// Whether the entries are sorted and valid, and each entry is either new or a valid update of
    /// an entry in `before`.
    fn has_valid_entries(&self, before: &LogList) -> bool {
        if !self.logs.is_sorted_by(|a, b| a.number < b.number) {
            return false;
        }
        self.logs.iter().all(|log| {
            let is_valid_successor =
                match before.logs.iter().find(|earlier| earlier.number == log.number) {
                    Some(earlier) => log.may_replace(earlier),
                    None => log.number > before.newest_number(),
                };
            is_valid_successor && log.is_valid() && self.is_group_complete_or_replaced(log)
        })
    }

    /// Whether this list drops the newest log of `before`, or gives a prefix to an older group.
    fn moves_names_back(&self, before: &LogList) -> bool {
        if self.newest_number() < before.newest_number() {
            return true;
        }
        let mut prefixes =
            before.logs.iter().chain(&self.logs).filter_map(|log| log.folder.as_ref());
        prefixes.any(|prefix| self.group_of(prefix) < before.group_of(prefix))
    }

    fn newest_number(&self) -> u32 {
        self.logs.last().map_or(1, |log| log.number)
    }

    /// Whether the list has all logs of this log's group, or a newer group with the same prefix.
    fn is_group_complete_or_replaced(&self, log: &LogEntry) -> bool {
        let group_size = self.logs.iter().filter(|other| other.is_in_group_of(log)).count();
        group_size == log.count as usize
            || self.logs.iter().any(|other| other.first > log.first && other.folder == log.folder)
    }

    /// The group that owns the names directly below `prefix`, identified by its first log's number.
    fn group_of(&self, prefix: &str) -> u32 {
        self.logs
            .iter()
            .filter(|log| log.folder.as_ref().is_some_and(|own| prefix.starts_with(own)))
            .max_by_key(|log| (log.folder.as_ref().map(String::len), log.first))
            .map_or(1, |log| log.first)
    }
}

/// # For servers
///
/// These methods may change in any release.
impl LogList {
    /// The shard key that the streams of one append to this log must share, if there is one.
    #[must_use]
    pub fn shard_key_in<'a>(&self, log: u32, stream: &'a str) -> Option<&'a str> {
        self.logs.iter().find(|entry| entry.number == log && entry.count > 1)?.shard_key(stream)
    }
}

/// The copy of the list that one log stores in its table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KnownLogs {
    /// The number of this log.
    pub(super) number: u32,
    /// The timeline on which the list was stored. On another timeline, the log may have lost a
    /// newer list.
    #[serde(rename = "line")]
    pub(super) timeline: String,
    #[serde(serialize_with = "serialize_list", deserialize_with = "deserialize_list")]
    pub(super) list: Arc<LogList>,
}

fn serialize_list<S: Serializer>(list: &Arc<LogList>, serializer: S) -> Result<S::Ok, S::Error> {
    list.as_ref().serialize(serializer)
}

fn deserialize_list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<LogList>, D::Error> {
    LogList::deserialize(deserializer).map(Arc::new)
}

impl KnownLogs {
    /// Whether the list gives this log an age limit. The limits of log 1 are not in the list.
    pub(super) fn limits_age(&self) -> bool {
        let own = self.list.logs.iter().find(|entry| entry.number == self.number);
        own.is_some_and(|entry| entry.retain_seconds.is_some())
    }

    /// Checks that the list assigns a new stream of this name to this log.
    pub(super) fn check_owns(&self, name: &str) -> Result<(), StreamError> {
        let log = self.list.log_of(name);
        if log != self.number {
            return Err(StreamError::InLog { name: name.to_owned(), log });
        }
        Ok(())
    }

    /// Checks that this list may replace `before`, the list that the log currently stores.
    pub(super) fn check_after(&self, before: Option<&KnownLogs>) -> Result<(), StreamError> {
        self.list.check_after(before.map_or(&LogList::default(), |before| &before.list))
    }

    /// The error for a branch whose source is in this log, but whose name belongs to another log.
    pub(super) fn branch_name_error(&self, source: &str, name: &str) -> StreamError {
        let example = format!("{source}/NAME");
        let hint = match self.check_owns(&example) {
            Ok(()) => format!("such as {example:?}"),
            Err(_) => format!(
                "with a prefix that is assigned to log {}, the log of the source",
                self.number
            ),
        };
        let reason = format!(
            "the name {name:?} would put the new branch in a different log from its source stream \
             {source:?}. Choose a name {hint}"
        );
        StreamError::SeveralLogs(reason)
    }
}

#[cfg(test)]
mod model_tests;

#[cfg(test)]
mod tests {
    use super::*;

    /// The logs from `first` on for a folder.
    fn group(first: u32, count: u32, folder: &str) -> impl Iterator<Item = LogEntry> {
        (first..first + count).map(move |number| LogEntry {
            number,
            log_id: u128::from(number) << 100,
            folder: Some(folder.to_owned()).filter(|folder| !folder.is_empty()),
            first,
            count,
            retain_seconds: None,
            retain_bytes: Some(number.into()),
        })
    }

    fn list(version: u64, groups: &[(u32, u32, &str)]) -> LogList {
        let logs = groups.iter().flat_map(|(first, count, folder)| group(*first, *count, folder));
        LogList { version, logs: logs.collect() }
    }

    /// LOGS-1.
    #[test]
    fn the_name_decides() {
        let none = LogList::default();
        assert_eq!((none.log_of("debug/a"), none.logs_with("debug/a")), (1, vec![1]));
        let logs = list(5, &[(2, 1, "a/"), (3, 1, "a/b/"), (4, 1, "a/"), (5, 3, "s/"), (8, 1, "")]);
        for (stream, found) in [
            ("a", vec![1]),
            ("ab/c", vec![1]),
            ("a/", vec![4, 2, 1]),
            ("a/c/d", vec![4, 2, 1]),
            ("a/b", vec![4, 2, 1]),
            // Log 4 has never had this name: a longer folder counts.
            ("a/b/c", vec![3, 2, 1]),
        ] {
            assert_eq!((logs.log_of(stream), &logs.logs_with(stream)), (found[0], &found));
        }
        // For ever the same.
        let places =
            ["0", "1", "2", "3", "4", "5", "ü"].map(|part| logs.log_of(&format!("s/{part}")));
        assert_eq!(places, [5, 6, 6, 6, 6, 7, 7]);
        for n in 0..100 {
            assert_eq!(logs.log_of(&format!("s/{n}/x/y")), logs.log_of(&format!("s/{n}")));
        }
        let text = serde_json::to_string(&list(1, &[(2, 1, "a/")])).unwrap();
        let id = "00000020000000000000000000000000";
        assert!(text.contains(&format!(r#""log_id":"{id}","folder":"a/","first":2"#)), "{text}");
        assert_eq!(serde_json::from_str::<LogList>(&text).unwrap(), list(1, &[(2, 1, "a/")]));
    }

    /// LOGS-3.
    #[test]
    fn one_append_reaches_one_log() {
        let logs = list(3, &[(2, 1, "debug/"), (3, 2, "s/")]);
        let one = |streams: &[&str]| {
            logs.one_log(streams.iter().copied()).map_err(|error| error.to_string())
        };
        assert_eq!(one(&[]), Ok(1));
        assert_eq!(one(&["orders", "debug"]), Ok(1));
        assert_eq!(one(&["debug/a", "debug/b/c"]), Ok(2));
        assert_eq!(one(&["s/42", "s/42/a", "s/42/b/c"]), Ok(logs.log_of("s/42")));
        assert_eq!(
            one(&["orders", "debug/api"]).unwrap_err(),
            "cannot combine these streams in one request: \"orders\" is in log 1, but \
             \"debug/api\" is in log 2. Nothing was stored"
        );
        // Two names that are in the same log by chance.
        let chance = (43..).map(|n| format!("s/{n}"));
        let other = { chance }.find(|name| logs.log_of(name) == logs.log_of("s/42")).unwrap();
        let refused = one(&["s/42", &other]).unwrap_err();
        assert!(refused.contains("\"s/42/NAME\""), "{refused}");
    }

    /// LOGS-2.
    #[test]
    fn names_move_to_newer_logs_only() {
        let may = |after: &LogList, before: &LogList| after.check_after(before).is_ok();
        let before = list(4, &[(2, 1, "a/"), (3, 2, "s/"), (5, 1, "")]);
        assert!(may(&before, &LogList::default()) && may(&before, &before));
        for groups in [
            // Log 5 gets its folder, or there is another log.
            &[(2, 1, "a/"), (3, 2, "s/"), (5, 1, "a/")][..],
            &[(2, 1, "a/"), (3, 2, "s/"), (5, 1, "a/b/")],
            &[(2, 1, "a/"), (3, 2, "s/"), (5, 1, ""), (6, 1, "")],
            // Log 2 is lost, and log 5 takes its place.
            &[(3, 2, "s/"), (5, 1, "a/")],
        ] {
            assert!(may(&list(5, groups), &before), "{groups:?}");
            assert!(!may(&list(4, groups), &before), "an old version: {groups:?}");
        }
        for groups in [
            // A log is gone, or has another folder or other companions.
            &[(3, 2, "s/"), (5, 1, "")][..],
            &[(2, 1, "a/"), (3, 2, "s/")],
            &[(2, 1, "b/"), (3, 2, "s/"), (5, 1, "a/")],
            &[(2, 1, "a/"), (3, 1, "s/"), (5, 1, "")],
            &[(2, 1, "a/"), (3, 3, "s/")],
            // No folder.
            &[(2, 1, "a/"), (3, 2, "s/"), (5, 1, "x")],
            &[(2, 1, "a/"), (3, 2, "s/"), (5, 1, ""), (NUMBER_MAX + 1, 1, "b/")],
        ] {
            assert!(!may(&list(5, groups), &before), "{groups:?}");
        }
        assert!(!may(&LogList { version: u64::MAX, ..before.clone() }, &before));
        // Log 3 has `a/b/c`, which cannot go back to log 2.
        let waiting = list(2, &[(2, 1, ""), (3, 1, "a/")]);
        assert!(!may(&list(3, &[(2, 1, "a/b/"), (3, 1, "a/")]), &waiting));
        assert!(may(&list(3, &[(2, 1, "a/"), (3, 1, "a/")]), &waiting));
        let many = list(1, &[(2, 24, "s/")]);
        assert!(many.check_after(&LogList::default()).unwrap_err().to_string().contains("24 logs"));
    }
}
