//! Finds, changes and deletes all partitions of a topic that exists. `topics` has the invariants.
//!
//! Other front ends can delete the stream of any partition, which leaves a *half-deleted* topic.
//! Without partition 0, `remnants` identifies the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use cairnlog_replication::{Event, EventKind, KeyOptions, OptionsChange, StreamAppend, StreamInfo};
use cairnlog_server::frontend::{Permission, StreamUse, forwarded_token};
use tokio::sync::OwnedMutexGuard;

use super::broker::{Broker, Client};
use super::config_names::{
    AFTER_MS_MAX, CLEANUP_POLICY, COPIES_MIN, RETENTION_BYTES, RETENTION_MS,
};
use super::configs::{Configs, ConfigsChange, Edit, Retention};
use super::guards::Guards;
use super::keys;
use super::names::{partition_of_stream, stream_of_partition, stream_of_topic};
use super::refusal::{Refusal, is_missing};
use super::remnants;
use super::restoring::{is_restoring, restoring_refusal};
use super::topics::{
    Topic, check_copies, check_count, check_policy, log_retention, look_up, obstacle_to_keys,
    part_for, store, store_addition, warn_of_settings, with_count,
};
use super::wire::ErrorCode;

/// The partitions of a topic.
pub(super) struct Partitions {
    /// The name for Kafka's clients.
    pub(super) name: String,
    /// The stream of partition 0, which may be missing.
    pub(super) stream: String,
    /// Includes the missing ones.
    pub(super) count: i32,
    /// The first partition that exists. It has its notes only if it is partition 0.
    pub(super) first: StreamInfo,
    others: Vec<StreamInfo>,
    /// Keeps other requests to this node from adding partitions while a change uses this list
    /// (TOPICS-2).
    _lock: Option<OwnedMutexGuard<()>>,
}

impl Partitions {
    /// Finds a topic that the client may manage, to change it.
    pub(super) async fn find(client: &Client, topic: &str) -> Result<Partitions, Refusal> {
        client.check(Permission::Manage, &stream_of_topic(topic)?)?;
        let lock = client.broker.lock_topic(topic).await;
        Ok(Partitions { _lock: Some(lock), ..Partitions::describe(client, topic).await? })
    }

    /// Finds a topic that the client may know of, to describe it.
    pub(super) async fn describe(client: &Client, topic: &str) -> Result<Partitions, Refusal> {
        let stream = stream_of_topic(topic)?;
        client.check_describe(&stream)?;
        let mut head = describe_if_present(client, &stream).await?;
        let mut candidates = Vec::new();
        if head.is_none() {
            candidates = remnants::find(client, &stream).await?;
            // The names may be those of a topic that was created just now.
            head = describe_if_present(client, &stream).await?;
        }
        let count = head
            .as_ref()
            .map_or_else(|| remnants::count_of(&candidates), |info| Topic::of(info).partitions);

        let names: Vec<_> =
            (1..count).map(|index| Ok(stream_of_partition(&stream, index))).collect();
        let mut existing: Vec<StreamInfo> = head.into_iter().collect();
        for found in look_up(client, &names, StreamUse::Look).await {
            existing.extend(if_present(found)?);
        }
        if existing.is_empty() {
            let mut text = format!("the topic {topic:?} does not exist");
            if let Some(candidate) = candidates.first() {
                let name = stream_of_partition(&stream, candidate.partition);
                text += &format!(
                    ". The stream {name:?} is not known to be its partition: use `cairnlog stream`"
                );
            }
            return Err(Refusal::new(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, text));
        }
        let first = existing.remove(0);
        let name = topic.to_owned();
        Ok(Partitions { name, stream, count, first, others: existing, _lock: None })
    }

    pub(super) fn existing(&self) -> impl Iterator<Item = &StreamInfo> {
        std::iter::once(&self.first).chain(&self.others)
    }

    pub(super) fn is_half_deleted(&self) -> bool {
        usize::try_from(self.count) != Ok(1 + self.others.len())
    }

    pub(super) fn check_not_restoring(&self) -> Result<(), Refusal> {
        if self.existing().any(is_restoring) { Err(restoring_refusal()) } else { Ok(()) }
    }

    fn has_partition_0(&self) -> bool {
        self.first.name == self.stream
    }

    /// The settings, with the shortest retention of the partitions and of their log.
    pub(super) fn configs(&self, broker: &Broker) -> Configs {
        let limits = self.existing().map(|info| Retention::of(&info.settings));
        let shortest = limits.fold(log_retention(broker, self.first.log), Retention::shortest);
        let mut configs = Configs::with_retention(&self.first, shortest);
        Guards::of(&self.first).report(&mut configs);
        let options = self.existing().filter_map(|info| info.options.keys);
        if let Some(option) = options.reduce(keys::shortest) {
            keys::report(&mut configs, option, shortest);
        }
        configs
    }

    /// A sentence if the topic reports `compact`, but a partition keeps all records of each key.
    pub(super) fn remark_on_keys(&self, broker: &Broker) -> Option<String> {
        let configs = self.configs(broker);
        if !configs.is_compacted() {
            return None;
        }
        let info = self.existing().find(|info| info.options.keys.is_none())?;
        let name = &info.name;
        Some(match obstacle_to_keys(broker, info.log, &info.settings) {
            Some(obstacle) => format!("in the stream {name:?}, {obstacle}"),
            None => format!(
                "the stream {name:?} keeps all records of each key: {} changes that for all \
                 partitions",
                keys::command_for(&self.name, &configs)
            ),
        })
    }

    /// Whether this setting is a limit that comes from the log or the server, and not the topic.
    pub(super) fn inherits(&self, broker: &Broker, name: &str) -> bool {
        let limit: fn(Retention) -> Option<u64> = match name {
            RETENTION_MS => |retention| retention.seconds,
            RETENTION_BYTES => |retention| retention.bytes,
            AFTER_MS_MAX => return !self.has_own(name),
            _ => return false,
        };
        self.existing().all(|info| limit(Retention::of(&info.settings)).is_none())
            && limit(log_retention(broker, self.first.log)).is_some()
    }

    /// Whether the setting was given for this topic, and is not just a default.
    fn has_own(&self, setting: &str) -> bool {
        Configs::of(&self.first).0.contains_key(setting)
    }

    pub(super) async fn delete(&self, client: &Client) -> Result<(), Refusal> {
        // A partition that was created again as a stream may be in a newer log.
        let mut by_log = BTreeMap::<u32, Vec<StreamAppend<'_>>>::new();
        for info in self.existing() {
            by_log.entry(info.log.max(1)).or_default().push(part_for(info).deleting());
        }
        while let Some((_, parts)) = by_log.pop_last() {
            store(client, &self.stream, &parts).await?;
        }

        let mut event = Event::new(EventKind::TopicDeleted)
            .text("topic", self.name.clone())
            .text("address", client.peer.to_string());
        let token = client.permissions.as_ref().ok().and_then(forwarded_token);
        if let Some(name) = client.certificate.clone().or(token.map(|token| token.name)) {
            event = event.text("token", name);
        }
        client.broker.cluster.monitor.emit(event);
        Ok(())
    }

    /// Adds partitions, with the settings of partition 0.
    pub(super) async fn grow(
        &self,
        broker: &Broker,
        count: i32,
        is_dry_run: bool,
    ) -> Result<(), Refusal> {
        if !self.has_partition_0() {
            return Err(Refusal::new(ErrorCode::POLICY_VIOLATION, self.advice_for_half_deleted()));
        }
        if count <= self.count {
            return Err(self.cannot_shrink());
        }
        check_count(count)?;
        if is_dry_run {
            return self.check_not_restoring();
        }
        self.add(broker, (self.count..count).collect(), count).await
    }

    /// Fails if [`Partitions::complete`] would.
    pub(super) fn check_completion(&self, count: i32) -> Result<(), Refusal> {
        if count < self.count {
            return Err(self.cannot_shrink());
        }
        check_count(count)?;
        self.check_not_restoring()
    }

    /// Creates each of `count` partitions that is missing, without records.
    pub(super) async fn complete(&self, broker: &Broker, count: i32) -> Result<(), Refusal> {
        self.check_completion(count)?;
        let mut missing: BTreeSet<i32> = (0..count).collect();
        for info in self.existing() {
            missing.remove(&partition_of_stream(&info.name).1);
        }
        self.add(broker, missing, count).await
    }

    /// Creates the partitions with the indices `added`, with the settings of `first`, and stores
    /// the new total `count`, in one append.
    async fn add(&self, broker: &Broker, added: BTreeSet<i32>, count: i32) -> Result<(), Refusal> {
        let first = &self.first;
        // The new partitions would inherit the mark of a restore, and nothing would remove it.
        self.check_not_restoring()?;
        let names: Vec<String> =
            added.into_iter().map(|index| stream_of_partition(&self.stream, index)).collect();
        let mut parts = Vec::new();
        if self.has_partition_0() {
            parts.push(part_for(first).configuring(with_count(OptionsChange::default(), count)));
        }
        for name in &names {
            let mut options = OptionsChange::default().timestamps(first.options.timestamps);
            options = Guards::of(first).with_note(options);
            if let Some(inherited) = first.options.keys {
                options = options.keys(inherited);
            }
            let options = match partition_of_stream(name).1 {
                0 => with_count(options, count),
                partition => remnants::with_mark(options, partition, count),
            };
            let part = StreamAppend::to(name).creating_new(first.settings.clone());
            parts.push(part.configuring(options));
        }
        store_addition(broker, &self.stream, &parts).await
    }

    fn cannot_shrink(&self) -> Refusal {
        let text = format!("the topic has {} partitions, and can only get more", self.count);
        Refusal::new(ErrorCode::INVALID_PARTITIONS, text)
    }

    pub(super) fn advice_for_half_deleted(&self) -> String {
        let name = &self.name;
        format!(
            "the topic is half-deleted: `cairnlog topic delete {name}` deletes the rest, and \
             `cairnlog topic create {name}` creates the missing partitions without records"
        )
    }

    /// Changes the settings from `before`, which [`Partitions::configs`] has returned.
    pub(super) async fn configure(
        &self,
        client: &Client,
        before: &Configs,
        after: &Configs,
        edit: Edit<'_>,
        is_dry_run: bool,
    ) -> Result<(), Refusal> {
        let broker = &client.broker;
        // The settings include the content type, in which a restore keeps its progress.
        self.check_not_restoring()?;
        let change =
            ConfigsChange { before, after, edit, default_seconds: broker.config.keep_seconds };
        change.check()?;
        check_policy(broker, after, self.first.log)?;
        if change.changes(COPIES_MIN) {
            check_copies(client, after, self.first.log)?;
        }
        let noted = self.configs_to_note(&change);
        let guards = Guards::of(&self.first).changed(&change, broker.config.timestamp_after_ms_max);
        let plain = self.changed_parts(&change, &noted, &guards, None)?;
        if is_dry_run {
            return Ok(());
        }

        let mut lacks_keys = false;
        let mut obstacle = None;
        for info in self.existing() {
            if noted.is_compacted() && info.options.keys.is_none() {
                let settings = change.settings(&info.settings)?;
                lacks_keys = true;
                obstacle = obstacle.or_else(|| obstacle_to_keys(broker, info.log, &settings));
            }
        }
        let mut remarks = after.remarks(before);
        if lacks_keys && obstacle.is_none() {
            let keyed =
                self.changed_parts(&change, &noted, &guards, Some(keys::options_of(after)))?;
            store(client, &self.stream, &keyed).await?;
        } else {
            store(client, &self.stream, &plain).await?;
            // A topic that was compacted before has had its warning.
            remarks.extend(obstacle.filter(|_| !before.is_compacted()).map(str::to_owned));
        }
        if guards != Guards::of(&self.first) {
            broker.guard_changes.fetch_add(1, Ordering::SeqCst);
        }
        warn_of_settings(broker, &self.name, &remarks);
        Ok(())
    }

    /// The settings to store with partition 0: the new ones, without those that the topic only
    /// reports. It reports `compact` if any of its streams has the option `keys`, and a change of
    /// another setting must not pass that on to all (CONFIGS-2). Nor must it store the server's
    /// default for `AFTER_MS_MAX`.
    fn configs_to_note(&self, change: &ConfigsChange<'_>) -> Configs {
        let mut noted = change.after.clone();
        if !change.changes(CLEANUP_POLICY) {
            noted.0.remove(CLEANUP_POLICY);
            noted.0.extend(Configs::of(&self.first).0.remove_entry(CLEANUP_POLICY));
        }
        if !change.sets(AFTER_MS_MAX) && !self.has_own(AFTER_MS_MAX) {
            noted.0.remove(AFTER_MS_MAX);
        }
        noted
    }

    /// The parts of the one append that changes the settings of all partitions (KAFKAKEYS-1).
    /// `noted` is stored with partition 0. Partitions without the option `keys` get `new_keys`.
    fn changed_parts(
        &self,
        change: &ConfigsChange<'_>,
        noted: &Configs,
        guards: &Guards,
        new_keys: Option<KeyOptions>,
    ) -> Result<Vec<StreamAppend<'_>>, Refusal> {
        let mut parts = Vec::new();
        for info in self.existing() {
            let mut options = guards.with_note(change.options(info.options.timestamps)?);
            if info.name == self.stream {
                options = noted.with_note(options);
            }
            let wanted = match info.options.keys {
                Some(current) => keys::changed(change, current),
                None => new_keys,
            };
            // KAFKAKEYS-3
            if wanted != info.options.keys {
                options = options.keys(wanted);
            }
            let settings = change.settings(&info.settings)?;
            let part = part_for(info).configuring(options);
            parts.push(if settings == info.settings { part } else { part.setting(settings) });
        }
        Ok(parts)
    }
}

/// `None` for a stream that does not exist.
pub(super) fn if_present<T>(found: Result<T, Refusal>) -> Result<Option<T>, Refusal> {
    match found {
        Err(refusal) if refusal.code == ErrorCode::UNKNOWN_TOPIC_OR_PARTITION => Ok(None),
        found => found.map(Some),
    }
}

async fn describe_if_present(client: &Client, stream: &str) -> Result<Option<StreamInfo>, Refusal> {
    match client.streams().look(stream, StreamUse::Look).await {
        Err(error) if is_missing(&error) => Ok(None),
        found => Ok(Some(found?)),
    }
}
