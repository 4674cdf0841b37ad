//! The list of logs: which log a stream belongs to.
//!
//! A log has its own leader, directory and limits. An operator gives folders to logs: the start of
//! stream names, up to a `/`. Log 1 has all other streams. Each log has a copy of the list in its
//! table, and begins only the streams that it allows.
//!
//! Invariants
//!  L1. The name of a new stream decides its log. The longest folder counts, and of equal ones the
//!      newest.
//!                                                        test `the_name_decides`
//!  L2. Names move to newer logs only, and numbers are never used again.
//!      test `names_move_to_newer_logs_only`
//!  L6. An append to one log is never an accident of hashing.
//!      test `one_append_reaches_one_log`
//!
//! Bounds: [`LOGS_MAX`] logs, with numbers up to [`NUMBER_MAX`].

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::error::StreamError;
use crate::format::consumer::is_name;

/// Most logs, log 1 included, and lost ones while others take their place.
const LOGS_MAX: usize = 24;

/// Greatest number of a log.
const NUMBER_MAX: u32 = 1 << 16;

/// The logs besides log 1.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogList {
    /// Number of changes. 0 if there is only log 1.
    pub version: u64,
    /// In the order of their numbers.
    pub logs: Vec<LogEntry>,
}

/// A log besides log 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogEntry {
    /// Its number: 2 or more. Never used again.
    pub number: u32,
    /// Its identity, on every replica.
    #[serde(serialize_with = "put_hex", deserialize_with = "take_hex")]
    pub log_id: u128,
    /// Its streams begin with this text, which ends with a `/`. `None` until all members have
    /// opened the log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// The first of the logs that were made together for this folder.
    pub first: u32,
    /// Number of these logs.
    pub count: u32,
    /// As [`Config::retain_seconds`](crate::Config::retain_seconds), on all replicas of this log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retain_seconds: Option<u64>,
    /// As [`Config::retain_bytes`](crate::Config::retain_bytes), on all replicas of this log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retain_bytes: Option<u64>,
}

fn put_hex<S: Serializer>(id: &u128, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{id:032x}"))
}

fn take_hex<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u128, D::Error> {
    let text = String::deserialize(deserializer)?;
    u128::from_str_radix(&text, 16).map_err(serde::de::Error::custom)
}

impl LogEntry {
    /// The part of a name between the folder and the next `/`; `None` if the name is outside the
    /// folder.
    fn part<'a>(&self, stream: &'a str) -> Option<&'a str> {
        stream.strip_prefix(self.folder.as_deref()?)?.split('/').next()
    }

    /// Whether new streams with this part in their names are for this log, and not for one that was
    /// made with it.
    fn takes(&self, part: &str) -> bool {
        let [a, b, c, d, ..] = *blake3::hash(part.as_bytes()).as_bytes();
        u32::from_le_bytes([a, b, c, d]).checked_rem(self.count)
            == self.number.checked_sub(self.first)
    }

    fn is_possible(&self) -> bool {
        let is_folder = |folder: &String| is_name(folder) && folder.ends_with('/');
        let is_number = self.first > 1 && self.number <= NUMBER_MAX;
        let place = self.number.checked_sub(self.first).filter(|_| is_number);
        let is_together = |place| place < self.count && self.count as usize <= LOGS_MAX;
        place.is_some_and(is_together) && self.folder.iter().all(is_folder)
    }

    /// Whether this can follow an earlier entry of the same log.
    fn continues(&self, before: &LogEntry) -> bool {
        let identity = |log: &LogEntry| (log.log_id, log.first, log.count);
        identity(self) == identity(before)
            && (before.folder.is_none() || self.folder == before.folder)
    }
}

impl LogList {
    /// The log in which a new stream begins.
    #[must_use]
    pub fn log_of(&self, stream: &str) -> u32 {
        self.history_of(stream).last().unwrap_or(1)
    }

    /// All logs that can have a stream: first the one of [`LogList::log_of`], and log 1 last.
    #[must_use]
    pub fn logs_with(&self, stream: &str) -> Vec<u32> {
        let mut logs: Vec<u32> = std::iter::once(1).chain(self.history_of(stream)).collect();
        logs.reverse();
        logs
    }

    /// The logs after log 1 in which a new stream would have begun, as the list grew.
    fn history_of(&self, stream: &str) -> impl Iterator<Item = u32> {
        let mut longest = 0;
        self.logs.iter().filter_map(move |log| {
            let part = log.part(stream)?;
            let length = log.folder.as_ref()?.len();
            let is_next = length >= longest && log.takes(part);
            longest = if is_next { length } else { longest };
            is_next.then_some(log.number)
        })
    }

    /// The log of an append that creates these streams.
    ///
    /// # Errors
    /// [`StreamError::SeveralLogs`].
    pub fn one_log<'a>(&self, streams: impl Iterator<Item = &'a str>) -> Result<u32, StreamError> {
        let streams: Vec<&str> = streams.collect();
        let Some(first) = streams.first() else { return Ok(1) };
        let log = self.log_of(first);
        if let Some(other) = streams.iter().find(|stream| self.log_of(stream) != log) {
            let other_log = self.log_of(other);
            let reason = format!("{first:?} is in log {log}, {other:?} in log {other_log}");
            return Err(StreamError::SeveralLogs(reason));
        }
        self.check_together(log, &streams)?;
        Ok(log)
    }

    /// Checks that streams are not in a log by chance: if it shares its folder, their names need
    /// the same next part.
    pub(super) fn check_together(&self, log: u32, streams: &[&str]) -> Result<(), StreamError> {
        let shared = self.logs.iter().find(|entry| entry.number == log && entry.count > 1);
        let (Some(log), Some(first)) = (shared, streams.first()) else { return Ok(()) };
        let Some(other) = streams.iter().find(|stream| log.part(stream) != log.part(first)) else {
            return Ok(());
        };
        let near = format!("{first}/NAME");
        let reason = format!("{other:?} can be in another one than {first:?}, unlike {near:?}");
        Err(StreamError::SeveralLogs(reason))
    }

    /// Checks that this list can replace an older one.
    ///
    /// # Errors
    /// [`StreamError::Setting`].
    pub fn check_after(&self, before: &LogList) -> Result<(), StreamError> {
        let newest = before.logs.last().map_or(1, |log| log.number);
        let is_known = |log: &LogEntry| {
            let earlier = before.logs.iter().find(|earlier| earlier.number == log.number);
            earlier.map_or(log.number > newest, |earlier| log.continues(earlier))
        };
        let is_possible = |log: &LogEntry| log.is_possible() && is_known(log) && self.is_whole(log);
        let is_ordered = self.logs.is_sorted_by(|a, b| a.number < b.number);
        let mut folders =
            before.logs.iter().chain(&self.logs).filter_map(|log| log.folder.as_ref());
        let goes_back = |folder: &String| self.owner(folder) < before.owner(folder);
        let has_newest = self.logs.last().map_or(1, |log| log.number) >= newest;
        let reason = if self == before {
            return Ok(());
        } else if self.version <= before.version {
            format!("version {} of the list comes after {}", self.version, before.version)
        } else if self.logs.len() >= LOGS_MAX {
            format!("there can be {LOGS_MAX} logs")
        } else if self.version == u64::MAX || !is_ordered || !self.logs.iter().all(is_possible) {
            "a log has an impossible number or folder".to_owned()
        } else if !has_newest || folders.any(goes_back) {
            "names would go back to an older log".to_owned()
        } else {
            return Ok(());
        };
        Err(StreamError::Setting { name: "logs".to_owned(), reason })
    }

    /// Whether all logs are there that were made with this one, or newer ones have their folder.
    fn is_whole(&self, log: &LogEntry) -> bool {
        let group = |log: &LogEntry| (log.first, log.count, log.folder.clone());
        let together = self.logs.iter().filter(|other| group(other) == group(log)).count();
        let is_newer = |other: &LogEntry| other.first > log.first && other.folder == log.folder;
        together == log.count as usize || self.logs.iter().any(is_newer)
    }

    /// The first of the logs that take the names directly below a folder.
    fn owner(&self, folder: &str) -> u32 {
        let above = self.logs.iter().filter_map(|log| Some((log.folder.as_deref()?, log.first)));
        let above = above.filter(|(own, _)| folder.starts_with(own));
        above.max_by_key(|(own, first)| (own.len(), *first)).map_or(1, |(_, first)| first)
    }
}

/// The list in the table of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KnownLogs {
    /// The number of this log.
    pub(super) number: u32,
    /// There may be a newer list if the log is in another line.
    pub(super) line: String,
    #[serde(serialize_with = "put_shared", deserialize_with = "take_shared")]
    pub(super) list: Arc<LogList>,
}

fn put_shared<S: Serializer>(list: &Arc<LogList>, serializer: S) -> Result<S::Ok, S::Error> {
    list.as_ref().serialize(serializer)
}

fn take_shared<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<LogList>, D::Error> {
    LogList::deserialize(deserializer).map(Arc::new)
}

impl KnownLogs {
    /// Whether the list gives this log an age limit. The limits of log 1 are not in the list.
    pub(super) fn limits_age(&self) -> bool {
        let own = self.list.logs.iter().find(|entry| entry.number == self.number);
        own.is_some_and(|entry| entry.retain_seconds.is_some())
    }

    /// Checks that a stream that this log lacks belongs to no other one.
    pub(super) fn check(&self, name: &str) -> Result<(), StreamError> {
        match self.list.log_of(name) {
            log if log == self.number => Ok(()),
            log => Err(StreamError::InLog { name: name.to_owned(), log }),
        }
    }

    /// Checks that this can replace an earlier list of the log.
    pub(super) fn check_after(&self, before: Option<&KnownLogs>) -> Result<(), StreamError> {
        self.list.check_after(before.map_or(&LogList::default(), |before| &before.list))
    }

    /// Why a stream with this name cannot branch off one of this log.
    pub(super) fn no_branch(&self, source: &str, name: &str) -> StreamError {
        let near = format!("{source}/NAME");
        let way = match self.check(&near) {
            Ok(()) => format!("such as {near:?}"),
            Err(_) => format!("that log {} takes", self.number),
        };
        let reason = format!("a branch of {source:?} needs a name {way}, not {name:?}");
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

    /// L1.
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

    /// L6.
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
            "one append reaches one log: \"orders\" is in log 1, \"debug/api\" in log 2. Nothing was stored"
        );
        // Two names that are in the same log by chance.
        let chance = (43..).map(|n| format!("s/{n}"));
        let other = { chance }.find(|name| logs.log_of(name) == logs.log_of("s/42")).unwrap();
        let refused = one(&["s/42", &other]).unwrap_err();
        assert!(refused.contains("\"s/42/NAME\""), "{refused}");
    }

    /// L2.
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
