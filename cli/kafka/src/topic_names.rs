//! Finds the name of the topic that a Fetch or a Metadata request specifies by its id.
//!
//! An id is a hash, so the name is found by computing the id of each candidate. The search first
//! tries the topics in this node's own replicas, which needs no leader: a log without one then
//! stops no consumer of another log. If ids remain, it lists all streams, because Metadata also
//! gives an id to a stream that was not created as a topic.
//!
//! Bounds: one search of all streams at a time, and one for each id while it stays in the cache.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_replication::StreamInfo;

use super::broker::{Broker, Client};
use super::names::topic_of_stream;
use super::refusal::Refusal;
use super::topic_ids::{TopicId, id_of};

/// A search describes this many streams at a time.
const PAGE_STREAMS: usize = 256;

/// The name for each id. The topic may have been replaced since, and the client may have no
/// permission for it: the caller checks both.
pub(super) async fn resolve(client: &Client, ids: &[TopicId]) -> Vec<Result<String, Refusal>> {
    let broker = &client.broker;
    let mut names = BTreeMap::new();
    let mut searched = Ok(());
    let unknown = broker.known_ids.look_up(ids, &mut names);
    if !unknown.is_empty() {
        searched = match client.check_cluster() {
            Ok(()) => Box::pin(search(broker, &unknown, &mut names)).await,
            Err(refusal) => Err(refusal),
        };
    }
    let missing = searched.err().unwrap_or_else(Refusal::unknown_id);
    ids.iter().map(|id| names.get(id).cloned().ok_or_else(|| missing.clone())).collect()
}

/// Adds the names of these ids to `names`, and the results to the cache.
async fn search(
    broker: &Broker,
    ids: &[TopicId],
    names: &mut BTreeMap<TopicId, String>,
) -> Result<(), Refusal> {
    let wanted: BTreeSet<&TopicId> = ids.iter().collect();
    let name_if_wanted = |info: StreamInfo| {
        let id = Some(id_of(&info)).filter(|id| wanted.contains(id))?;
        let name = topic_of_stream(&info.name)?;
        broker.known_ids.remember(id, Some(&name));
        Some((id, name))
    };
    names.extend(broker.streams.select_topics_in_copy(name_if_wanted).await);
    if ids.iter().all(|id| names.contains_key(id)) {
        return Ok(());
    }

    let _guard = broker.id_search.lock().await;
    // The consumers of a topic arrive together, so the previous search may have had the same ids.
    let unknown = broker.known_ids.look_up(ids, names);
    let mut after = None;
    while !unknown.iter().all(|id| names.contains_key(id)) {
        let page = broker.streams.list("", after.as_deref(), PAGE_STREAMS).await?;
        let Some(last) = page.last() else { break };
        after = Some(last.name.clone());
        names.extend(page.into_iter().filter_map(name_if_wanted));
    }
    for id in unknown.into_iter().filter(|id| !names.contains_key(id)) {
        broker.known_ids.remember(id, None);
    }
    Ok(())
}
