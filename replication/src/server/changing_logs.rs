//! Changes the logs at the request of an operator: `log add`, `log set`, and `member`.
//!
//! A log begins in two steps. First log 1 names it, and all members of log 1 create it. Then it
//! gets its folder. An operator can repeat the request after each failure: it finishes what it has
//! begun, and makes no other log.
//!
//! Bounds: [`OPEN_MAX`] for the first step.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_engine::streams::{LogEntry, LogList, ReplicaStreams, StreamError};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::Process;
use super::memory::ClientMemory;
use crate::driver::node_status::list_of;
use crate::lineage::random;
use crate::node::config::Coordination;
use crate::node::opening::free_bytes;
use crate::node::{KnownLogs, Log, failure};
use crate::protocol::members::MembershipChange;
use crate::status::report::Status;
use crate::transport::{LOG_MAX, LOGS_VERSION};
use crate::wire::request::{Failure, Outcome, Reason, Response};
use crate::wire::streams::{LogChange, LogLimits, NewLogs};

/// Most logs of a cluster, log 1 included.
pub(super) const LOGS_MAX: u32 = 12;
/// New logs are open within this time.
const OPEN_MAX: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(50);
/// Most streams that an answer counts.
const COUNTED_MAX: usize = 10_000;
/// Most consumers that a plan names.
const NAMED_MAX: usize = 20;
const MB: u64 = 1_000_000;

fn refused(text: impl Into<String>) -> Failure {
    failure(Outcome::Final, Reason::Invalid, text)
}

/// What exists below a folder, in the first [`COUNTED_MAX`] streams of each log.
#[derive(Default)]
struct Below {
    streams: usize,
    /// The first consumers by name: one more than a plan names.
    consumers: BTreeSet<String>,
}

impl Below {
    fn of(streams: &ReplicaStreams, folder: &str) -> Result<Below, StreamError> {
        let mut below = Below::default();
        for stream in streams.list(folder, None, COUNTED_MAX)?.0 {
            let consumers = stream.consumers.into_iter().map(|consumer| consumer.name).collect();
            below.add(Below { streams: 1, consumers });
        }
        Ok(below)
    }

    fn add(&mut self, more: Below) {
        self.streams += more.streams;
        self.consumers.extend(more.consumers);
        while self.consumers.len() > NAMED_MAX + 1 {
            self.consumers.pop_last();
        }
    }

    /// What a new log for the folder means for the workers of these consumers.
    fn workers(&self, folder: &str) -> Option<String> {
        if self.consumers.is_empty() {
            return None;
        }
        let names: Vec<&str> = self.consumers.iter().take(NAMED_MAX).map(String::as_str).collect();
        let more = if self.consumers.len() > NAMED_MAX { ", and others" } else { "" };
        Some(format!(
            "these consumers process streams below {folder}, and can store the results of a new \
             stream only in its log: {}{more}",
            names.join(", ")
        ))
    }
}

impl Process {
    /// See [`NewLogs`].
    pub(super) async fn add_logs(&self, wish: &NewLogs) -> Result<LogChange, Failure> {
        let _changing = self.logs.changing.lock().await;
        let (log, mut list) = self.newest_list().await?;
        let next = list.logs.last().map_or(2, |last| last.number + 1);
        let first = wish.confirm.unwrap_or(next);
        let count = wish.count.max(1);
        if first < 2 {
            return Err(refused(
                "log 1 has all streams outside of the folders: the next one is log 2",
            ));
        }
        if first >= next {
            self.check_new(log, wish, &list, next)?;
        }
        if let Some(lost) = wish.lost {
            self.check_lost(&list, wish, lost).await?;
        }
        let logs: Vec<u32> = (first..first.saturating_add(count.min(LOGS_MAX))).collect();
        if wish.confirm.is_none() {
            let effects = self.effects(log, wish, first).await?;
            return Ok(LogChange { logs, is_done: false, effects });
        }
        let id = random().map_err(|error| refused(error.to_string()))?;
        let new = |number: u32| LogEntry {
            number,
            log_id: id.wrapping_add(number.into()),
            folder: Some(wish.folder.clone()),
            first,
            count,
            retain_seconds: wish.retain_seconds.filter(|limit| *limit > 0),
            retain_bytes: wish.retain_bytes.filter(|limit| *limit > 0),
        };
        if first == next {
            list.logs.extend(logs.iter().map(|log| LogEntry { folder: None, ..new(*log) }));
            self.change_list(log, &mut list).await?;
        }
        let begun = list.logs.clone();
        for entry in list.logs.iter_mut().filter(|entry| logs.contains(&entry.number)) {
            let wanted = LogEntry { log_id: entry.log_id, ..new(entry.number) };
            if entry.folder.is_some() && *entry != wanted {
                let text = format!("log {} has another folder or other limits", entry.number);
                return Err(refused(text));
            }
            *entry = wanted;
        }
        list.logs.retain(|entry| Some(entry.number) != wish.lost);
        self.wait_until_open(&logs).await?;
        if begun != list.logs {
            self.change_list(log, &mut list).await?;
        }
        // New streams can begin there at once, if the older logs know that, too.
        let needs = |entry: &LogEntry| {
            self.node_of(entry.number).log().is_none_or(|log| log.needs_logs(&list))
        };
        let deadline = Instant::now() + OPEN_MAX;
        while list.logs.iter().any(needs) && Instant::now() < deadline {
            sleep(PAUSE).await;
        }
        Ok(LogChange { logs, is_done: true, effects: Vec::new() })
    }

    /// Checks that new logs can take the place of one: no member has a copy of that.
    async fn check_lost(&self, list: &LogList, wish: &NewLogs, lost: u32) -> Result<(), Failure> {
        let Some(entry) = list.logs.iter().find(|entry| entry.number == lost) else {
            // It is replaced already.
            return wish
                .confirm
                .map(drop)
                .ok_or_else(|| refused(format!("there is no log {lost}")));
        };
        if entry.folder.as_ref() != Some(&wish.folder) {
            let folder = entry.folder.as_deref().unwrap_or("no folder yet");
            return Err(refused(format!("log {lost} has another folder: {folder}")));
        }
        let node = self.node_of(lost);
        let site = &self.node.site;
        // A closed log has its files.
        let mut with_copy = site.directories().contains(&lost).then_some(site.config.node);
        for member in self.node.log().map(|log| log.protocol_status().members).unwrap_or_default() {
            if member != site.config.node {
                let address = site.address_of(member).unwrap_or_default();
                let copy = node.copied_bytes(&address).await.map_err(|error| {
                    refused(format!("node {member} has to say first that it has no copy: {error}"))
                })?;
                with_copy = with_copy.or(copy.map(|_| member));
            }
        }
        let text = |node| refused(format!("log {lost} is not lost: node {node} has a copy"));
        with_copy.map_or(Ok(()), |node| Err(text(node)))
    }

    /// See [`LogLimits`].
    pub(super) async fn set_log(&self, wish: &LogLimits) -> Result<LogChange, Failure> {
        let _changing = self.logs.changing.lock().await;
        let (log, mut list) = self.newest_list().await?;
        let Some(entry) = list.logs.iter_mut().find(|entry| entry.number == wish.log) else {
            let text = match wish.log {
                1 => "the limits of log 1 are in the configuration of the nodes".to_owned(),
                log => format!("there is no log {log}"),
            };
            return Err(refused(text));
        };
        for (limit, wanted) in [
            (&mut entry.retain_seconds, wish.retain_seconds),
            (&mut entry.retain_bytes, wish.retain_bytes),
        ] {
            *limit = wanted.or(*limit).filter(|limit| *limit > 0);
        }
        let status = self.node_of(wish.log).status();
        let bytes = status.log_bytes;
        let is_paused = entry.retain_seconds.is_some()
            && status.streams.is_some_and(|streams| streams.expiry_paused);
        let old = entry.retain_seconds.map(|age| format!("records older than {age} s"));
        let over = entry.retain_bytes.and_then(|limit| bytes.checked_sub(limit));
        let over = over.map(|over| format!("the oldest {} of {} MB", over / MB, bytes / MB));
        let removed: Vec<String> = old.into_iter().chain(over).collect();
        let removed =
            if removed.is_empty() { "nothing".to_owned() } else { removed.join(", and ") };
        if wish.confirm {
            self.change_list(log, &mut list).await?;
        }
        let mut effects = vec![("removes".to_owned(), removed)];
        if is_paused {
            let text = "the age limit removes nothing until `cairnlog stream resume-expiry`";
            effects.push(("paused".to_owned(), text.to_owned()));
        }
        Ok(LogChange { logs: vec![wish.log], is_done: wish.confirm, effects })
    }

    /// Log 1, which this node leads, and its list.
    async fn newest_list(&self) -> Result<(&Arc<Log>, LogList), Failure> {
        if self.node.site.log_number() != 1 {
            return Err(refused("only log 1 has the list of logs"));
        }
        let log = self.node.log().ok_or_else(|| self.node.not_leading())?;
        let (list, is_newest) = log.newest_logs().await?;
        is_newest.then_some((log, list)).ok_or_else(|| log.stream_failure(&StreamError::OldList))
    }

    async fn change_list(&self, log: &Arc<Log>, list: &mut LogList) -> Result<(), Failure> {
        list.version += 1;
        log.set_logs(list).await?;
        let has_it = |(known, _): &KnownLogs| known.version >= list.version;
        // The event loop tells soon, unless the log is closed.
        let _ = timeout(OPEN_MAX, self.logs.known.clone().wait_for(has_it)).await;
        Ok(())
    }

    /// Changes the members of the other logs, and then those of log 1, so that its members have all
    /// logs. An operator can repeat it.
    pub(super) async fn change_member(&self, log: &Log, wish: MembershipChange) -> Response {
        let _changing;
        // Right after a start, the list may not be known yet.
        let has_others =
            !self.logs.list().logs.is_empty() || !self.node.site.directories().is_empty();
        if log.site.log_number() == 1 && has_others {
            if let Err(failure) = log.check_member(wish) {
                return Response::Failed(failure);
            }
            // No log begins meanwhile.
            _changing = self.logs.changing.lock().await;
            let list = match self.newest_list().await {
                Ok((_, list)) => list,
                Err(failure) => return Response::Failed(failure),
            };
            let nodes = list.logs.iter().map(|entry| (entry, self.node_of(entry.number)));
            // One that has not begun has no members.
            let begun = nodes.filter(|(entry, node)| {
                entry.folder.is_some() || !node.status().members.is_empty()
            });
            let asked: JoinSet<_> = begun
                .map(|(_, node)| async move {
                    let changed = node.client().have_member_changed(wish).await;
                    changed.map_err(|error| (node.site.log_number(), error))
                })
                .collect();
            if let Some((log, error)) = asked.join_all().await.into_iter().find_map(Result::err) {
                let text = format!(
                    "log {log} has not changed its members yet, and log 1 keeps its own until then: {error}. Run the command again. If no node has a copy of log {log}, first restore it from the backup (`restore --log {log}`), or replace it by an empty one (`log add --lost {log}`)"
                );
                return Response::Failed(failure(Outcome::Unknown, Reason::Busy, text));
            }
        }
        log.change_member(wish).await
    }

    /// Refuses new logs that could not work.
    fn check_new(
        &self,
        log: &Log,
        wish: &NewLogs,
        list: &LogList,
        next: u32,
    ) -> Result<(), Failure> {
        let config = &self.node.site.config;
        let folder = &wish.folder;
        let check =
            |is_right: bool, text: &str| is_right.then_some(()).ok_or_else(|| refused(text));
        check(
            folder.ends_with('/') && folder.len() > 1,
            "a folder is the start of names of streams, and ends with a /",
        )?;
        check(
            !folder.starts_with("__cairnlog/"),
            "names that begin with __cairnlog/ are reserved: choose another folder",
        )?;
        check(
            wish.confirm.is_none_or(|first| first == next),
            &format!("the next log is log {next}: look first what it would do"),
        )?;
        let members = log.protocol_status().members;
        let peers = config.replicas().collect::<Vec<_>>();
        check(
            members.len() < 2 || members == peers,
            &format!(
                "a log begins on the nodes in `peer`, but the members are {}: set `peer` to these on all nodes, and restart them",
                list_of(&members)
            ),
        )?;
        let count = 1 + list.logs.len();
        let new = wish.count.max(1);
        check(
            count + new as usize - usize::from(wish.lost.is_some()) <= LOGS_MAX as usize,
            &format!("there can be {LOGS_MAX} logs, and there are {count}"),
        )?;
        check(
            next.saturating_add(new) <= LOG_MAX + 1,
            &format!("logs have numbers up to {LOG_MAX}, which are never used again"),
        )?;
        let is_possible = match config.coordination {
            Coordination::Manual => {
                config.peers.len() < 2 && log.protocol_status().connected.is_empty()
            }
            Coordination::Quorum => true,
            Coordination::Register(_) => false,
        };
        // Each log then has room for its longest record beside another one that hangs.
        let memory_min = 2 * ClientMemory::bytes_min(config.engine.record_bytes_max);
        let text = format!("several logs need `client_memory_bytes` of at least {memory_min}");
        check(config.client_memory_bytes >= memory_min, &text)?;
        check(is_possible, "several logs need `coordination = \"quorum\"`, or a single server")?;
        log.require_version(LOGS_VERSION, None, "other logs beside it")
    }

    /// What new logs mean for users.
    async fn effects(
        &self,
        log: &Arc<Log>,
        wish: &NewLogs,
        first: u32,
    ) -> Result<Vec<(String, String)>, Failure> {
        let prefix = wish.folder.clone();
        let look = move |streams: &ReplicaStreams| {
            let below = Below::of(streams, &prefix).unwrap_or_default();
            let readers = streams.log_consumers().0.into_iter().map(|reader| reader.name);
            ((below, readers.collect::<Vec<_>>().join(", ")), streams.expires().1)
        };
        let (mut below, readers) = log.leader_view(look).await?.unwrap_or_default();
        for (node, _) in self.logs.nodes() {
            let Some(log) = node.log().filter(|log| log.has_streams()) else { continue };
            let prefix = wish.folder.clone();
            let found = log.with_streams(move |streams| Below::of(streams, &prefix));
            below.add(found.await.unwrap_or_default());
        }
        let inside = below.streams;
        let folder = &wish.folder;
        // A link there leads to another disk.
        let directory = &self.node.site.config.directory;
        let own = directory.join(LOGS_DIRECTORY).join(first.to_string());
        let free = free_bytes(&own) / MB;
        let more = if inside < COUNTED_MAX { "" } else { "at least " };
        let effects = [
            ("backup", wish.lost.map(|log| self.restore_advice(log))),
            ("directory", Some(format!("{} ({free} MB are free)", own.display()))),
            ("lost", wish.lost.map(|log| format!("log {log} and all its streams"))),
            ("stay", (inside > 0).then(|| format!("{more}{inside} streams below {folder} stay where they are"))),
            ("appends", Some(format!("one append cannot name a new stream below {folder} and any stream outside"))),
            ("workers", below.workers(folder)),
            ("readers", (!readers.is_empty()).then(|| {
                format!("these consumers read the whole log 1, and do not get the new streams: {readers}")
            })),
            ("programs", Some("clients of version 0.1 reach the new streams over HTTP only".to_owned())),
            ("going back", Some("older versions cannot open log 1 afterwards".to_owned())),
        ];
        Ok(effects
            .into_iter()
            .filter_map(|(about, text)| Some((about.to_owned(), text?)))
            .collect())
    }

    /// How to get a lost log back, instead of replacing it.
    fn restore_advice(&self, log: u32) -> String {
        let config = &self.node.site.config;
        let url = config.backup.as_ref().map_or("URL".to_owned(), ToString::to_string);
        format!(
            "if a backup has log {log}, do not replace the log. Stop this node, and run \
             `cairnlog restore --from {url} --dir {} --log {log} --node-id {}`",
            config.directory.display(),
            config.node
        )
    }

    /// Waits until all members of log 1 have opened these logs.
    async fn wait_until_open(&self, logs: &[u32]) -> Result<(), Failure> {
        let deadline = Instant::now() + OPEN_MAX;
        let list = self.logs.list();
        let why_not = |log: &u32| {
            let node = self.node_of(*log);
            let Status { is_ready, members, not_ready_because, .. } = node.status();
            let because =
                not_ready_because.unwrap_or_else(|| format!("only the nodes {members:?} have it"));
            // Without the list, it would not ask the older logs.
            let has_list = node.log().is_some_and(|log| !log.needs_logs(&list));
            (!is_ready || !has_list || members != self.node.status().members)
                .then(|| format!("log {log} is not open everywhere: {because}"))
        };
        while let Some(text) = logs.iter().find_map(why_not) {
            if Instant::now() > deadline {
                let next = "Then run the same command again: it finishes, and makes no other log";
                return Err(refused(format!("{text}. {next}")));
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }
}
