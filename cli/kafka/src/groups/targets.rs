//! Does the slow work for the groups of the new protocol, outside of the coordinator's lock: looks
//! up their topics, matches their patterns, and runs their assignors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_replication::frontend::StreamUse;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Groups;
use crate::broker::Broker;
use crate::coordinator::{Found, Matches, TopicName, TopicShape, compile_pattern};
use crate::names::{stream_of_topic, topic_of_stream};
use crate::refusal::is_missing;
use crate::topics::Topic;

/// One request describes this many topics.
const TOPICS_AT_ONCE: usize = 1_000;
/// The most matches of all patterns together.
const MATCHES_MAX: usize = 1_000_000;
/// A log without a leader delays the groups of other logs by this much.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);
const LISTING_TIME_MAX: Duration = Duration::from_secs(10);

/// The last list of topics, and its matches. Matching costs much more than listing.
#[derive(Default)]
struct Matcher {
    topics: Vec<TopicName>,
    matches: BTreeMap<String, Matches>,
}

impl Matcher {
    fn update(mut self, topics: Vec<TopicName>, patterns: Vec<String>) -> Matcher {
        if topics != self.topics {
            self = Matcher { topics, matches: BTreeMap::new() };
        }
        let mut matches = BTreeMap::new();
        let mut matches_left = MATCHES_MAX;
        for pattern in patterns {
            let found = self.matches.remove(&pattern).unwrap_or_else(|| self.matches_of(&pattern));
            if let Some(left) = matches_left.checked_sub(found.len()) {
                matches_left = left;
                matches.insert(pattern, found);
            }
        }
        Matcher { topics: self.topics, matches }
    }

    fn matches_of(&self, pattern: &str) -> Matches {
        let Ok(regex) = compile_pattern(pattern) else { return Matches::default() };
        self.topics.iter().filter(|topic| regex.is_match(topic)).cloned().collect()
    }
}

impl Groups {
    /// Never returns.
    pub(super) async fn keep_topics(&self) {
        let mut matcher = Matcher::default();
        loop {
            self.lookup_due.notified().await;
            let begun = self
                .with_term(|term, now_ms| Some((term.id, term.coordinator.begin_lookup(now_ms)?)));
            let Some((term_id, lookup)) = begun.flatten() else { continue };

            let mut found = Found::default();
            let mut has_all_matches = true;
            if let Some(patterns) = lookup.patterns.clone()
                && let Some(topics) = list_for(&self.broker, &patterns).await
            {
                let count = patterns.len();
                let updated = spawn_blocking(move || matcher.update(topics, patterns));
                matcher = updated.await.unwrap_or_default();
                found.matches.clone_from(&matcher.matches);
                has_all_matches = found.matches.len() == count;
            }
            found.topics = look_up(&self.broker, lookup.topics.iter()).await;
            let ended =
                self.in_term(term_id, |term, now| term.coordinator.end_lookup(&lookup, found, now));
            if !has_all_matches || ended.is_some_and(|result| result.is_err()) {
                self.broker.warn(format!(
                    "the patterns of Kafka's consumers match more topics than fit into the groups' \
                     memory, at most {MATCHES_MAX}, so some of them miss new topics"
                ));
            }
        }
    }

    /// Never returns.
    pub(super) async fn keep_targets(&self) {
        loop {
            self.targets_due.notified().await;
            let due = self.with_term(|term, _| (term.id, term.coordinator.due_targets().clone()));
            let Some((term_id, groups)) = due else { continue };
            for group in groups {
                let begun =
                    self.in_term(term_id, |term, now| term.coordinator.begin_targets(&group, now));
                if let Some(request) = begun.flatten()
                    && let Ok(targets) = spawn_blocking(move || request.assign()).await
                {
                    self.in_term(term_id, |term, now_ms| {
                        term.coordinator.end_targets(&group, targets, now_ms);
                    });
                }
            }
        }
    }
}

/// The listed topics, or none if there are no patterns. `None` if a log has no leader.
async fn list_for(broker: &Broker, patterns: &[String]) -> Option<Vec<TopicName>> {
    if patterns.is_empty() {
        return Some(Vec::new());
    }
    let listed = broker.streams.list_topics(|info| topic_of_stream(&info.name));
    let names = timeout(LISTING_TIME_MAX, listed).await.ok()?.ok()?;
    Some(names.into_iter().flatten().map(TopicName::from).collect())
}

/// The result has `None` for a topic that does not exist, and lacks one whose lookup has failed.
async fn look_up(
    broker: &Broker,
    names: impl Iterator<Item = &TopicName>,
) -> BTreeMap<TopicName, Option<TopicShape>> {
    let mut found = BTreeMap::new();
    let mut by_log: BTreeMap<u32, Vec<(&TopicName, String)>> = BTreeMap::new();
    for name in names {
        match stream_of_topic(name) {
            Ok(stream) => {
                by_log.entry(broker.streams.log_for_new(&stream)).or_default().push((name, stream));
            }
            Err(_) => drop(found.insert(Arc::clone(name), None)),
        }
    }
    for wanted in by_log.values() {
        for chunk in wanted.chunks(TOPICS_AT_ONCE) {
            let streams: Vec<String> = chunk.iter().map(|(_, stream)| stream.clone()).collect();
            let looked =
                broker.streams.look_many(&streams, StreamUse::Look, |info| Topic::of(&info));
            let Ok(results) = timeout(LOOKUP_TIME_MAX, looked).await else { break };
            for ((name, _), result) in chunk.iter().zip(results) {
                let shape = match result {
                    Ok(topic) if !topic.is_restoring => {
                        // The members will ask for the name of this id.
                        broker.known_ids.remember(topic.id, Some(name));
                        Some(TopicShape { id: topic.id, partitions: topic.partitions })
                    }
                    Err(error) if is_missing(&error) => None,
                    _ => continue,
                };
                found.insert(Arc::clone(name), shape);
            }
        }
    }
    found
}
