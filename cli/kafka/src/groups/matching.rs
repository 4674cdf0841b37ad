//! Finds the topics for members that have subscribed with a regular expression.
//!
//! A background task lists all topics, matches them with the patterns, and gives the result to the
//! coordinator. That can be slow, so it is apart from the task in `targets`, which looks up topics
//! by name.

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::spawn_blocking;

use super::Groups;
use crate::coordinator::{Matches, TopicName, compile_pattern};
use crate::names::topic_of_stream;

/// The most matches of all patterns together.
const MATCHES_MAX: usize = 1_000_000;

/// The last list of topics, and its matches. So each name meets each pattern only once.
#[derive(Default)]
struct Matcher {
    topics: BTreeSet<TopicName>,
    /// The topics of each pattern. It lacks the patterns beyond [`MATCHES_MAX`].
    matches: BTreeMap<String, Matches>,
}

impl Matcher {
    /// Matches a known pattern only with the topics that are new, and a new pattern with all.
    fn update(mut self, topics: BTreeSet<TopicName>, patterns: Vec<String>) -> Matcher {
        let added: BTreeSet<TopicName> = topics.difference(&self.topics).cloned().collect();
        let mut matches = BTreeMap::new();
        let mut matches_left = MATCHES_MAX;
        for pattern in patterns {
            let old = self.matches.remove(&pattern);
            let new = matching(&pattern, if old.is_some() { &added } else { &topics });
            let kept = old.iter().flat_map(|old| old.iter()).filter(|name| topics.contains(*name));
            let found: Matches = kept.cloned().chain(new).collect();
            if let Some(left) = matches_left.checked_sub(found.len()) {
                matches_left = left;
                matches.insert(pattern, found);
            }
        }
        Matcher { topics, matches }
    }
}

fn matching(pattern: &str, topics: &BTreeSet<TopicName>) -> Vec<TopicName> {
    if topics.is_empty() {
        return Vec::new();
    }
    let Ok(regex) = compile_pattern(pattern) else { return Vec::new() };
    topics.iter().filter(|topic| regex.is_match(topic)).cloned().collect()
}

impl Groups {
    /// Matches the patterns whenever the coordinator asks for that. Never returns.
    pub(super) async fn keep_matches(&self) {
        let mut matcher = Matcher::default();
        loop {
            self.matching_due.notified().await;
            let begun =
                self.with_term(|term, now_ms| (term.id, term.coordinator.begin_matching(now_ms)));
            let Some((term_id, Some(patterns))) = begun else { continue };
            // After an error, the next round tries again.
            let listed = self.broker.streams.list_topics(|info| topic_of_stream(&info.name));
            let Ok(names) = listed.await else { continue };

            let pattern_count = patterns.len();
            let topics = names.into_iter().flatten().map(TopicName::from).collect();
            let updated = spawn_blocking(move || matcher.update(topics, patterns));
            matcher = updated.await.unwrap_or_default();
            let matches = matcher.matches.clone();
            let ended = self.in_term(term_id, |term, _| term.coordinator.end_matching(matches));
            if matcher.matches.len() < pattern_count || ended.is_some_and(|result| result.is_err())
            {
                self.broker.warn(format!(
                    "the patterns of Kafka's consumers match more topics than fit into the groups' \
                     memory, at most {MATCHES_MAX}, so some of them miss new topics"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_follow_the_topics() {
        let update = |matcher: Matcher, topics: [&str; 3], patterns: &[&str]| {
            matcher.update(
                topics.map(TopicName::from).into(),
                patterns.iter().map(ToString::to_string).collect(),
            )
        };
        let matcher = update(Matcher::default(), ["a1", "a2", "b1"], &["a.", "c."]);
        let matcher = update(matcher, ["a2", "a3", "b1"], &["a.", "b."]);
        let found =
            matcher.matches.iter().map(|(pattern, names)| format!("{pattern} {}", names.join(",")));
        assert!(found.eq(["a. a2,a3", "b. b1"]));
    }
}
