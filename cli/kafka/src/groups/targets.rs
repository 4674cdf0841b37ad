//! Does the slow work for the groups of the new protocol, outside of the coordinator's lock: looks
//! up their topics, and runs their assignors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairnlog_server::frontend::StreamUse;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Groups;
use crate::broker::Broker;
use crate::coordinator::{Found, TopicName, TopicShape};
use crate::names::stream_of_topic;
use crate::refusal::is_missing;
use crate::topics::Topic;

/// One request describes this many topics.
const TOPICS_AT_ONCE: usize = 1_000;
/// A log without a leader delays the groups of other logs by this much.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

impl Groups {
    /// Looks up the topics of the groups whenever the coordinator asks for that. Never returns.
    pub(super) async fn keep_topics(&self) {
        loop {
            self.lookup_due.notified().await;
            let begun =
                self.with_term(|term, now_ms| (term.id, term.coordinator.begin_lookup(now_ms)));
            let Some((term_id, Some(lookup))) = begun else { continue };
            let found = look_up(&self.broker, lookup.topics.iter()).await;
            self.in_term(term_id, |term, now_ms| {
                term.coordinator.end_lookup(&lookup, &found, now_ms)
            });
        }
    }

    /// Runs the assignor for each group whose members need new targets. Never returns.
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

async fn look_up(broker: &Broker, names: impl Iterator<Item = &TopicName>) -> Found {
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
