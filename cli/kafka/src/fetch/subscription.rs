//! A cache of the partitions that one connection fetches. It keeps the description of each, so that
//! a Fetch request looks up only those that have changed, and can wait for their next change.
//!
//! Clients reorder their partitions, and leave out those whose records they still hold. So a
//! partition stays for a few requests that lack it.
//!
//! Bounds: between requests, [`SLOT_BYTES`] for each partition, within the memory for responses.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use cairnlog_replication::{Lsn, StreamInfo};
use cairnlog_server::frontend::{LastLook, Permission, Reservation, StreamUse, StreamWatch};
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::zones::Location;
use crate::broker::{Broker, Client, SUBSCRIPTIONS_BYTES_MAX};
use crate::config_names::COMPRESSION_TYPE;
use crate::configs::Configs;
use crate::names::{partition_of_stream, stream_of};
use crate::refusal::Refusal;
use crate::restoring::unless_restoring;
use crate::topic_ids::{NO_ID, TopicId, id_of};
use crate::wire::ErrorCode;
use crate::wire::batch::Codec;
use crate::wire::messages::FetchRequest;

/// The cache is emptied when one of its partitions was missing from this many requests.
const IDLE_REQUESTS_MAX: u64 = 8;
/// The memory for a partition with a name of the usual length, and for its watch.
const SLOT_BYTES: usize = 1024;

/// The description of a partition, without its consumers and notes, which a Fetch does not need.
pub(super) struct Description {
    pub(super) info: StreamInfo,
    /// Only partition 0 has the id and the codec of its topic.
    pub(super) topic_id: TopicId,
    pub(super) codec: Option<Codec>,
}

impl Description {
    fn of(info: StreamInfo) -> Result<Description, Refusal> {
        let mut info = unless_restoring(info)?;
        let mut topic_id = NO_ID;
        let mut codec = None;
        if !is_later_partition(&info.name) {
            topic_id = id_of(&info);
            let configs = Configs::of(&info);
            codec = configs.0.get(COMPRESSION_TYPE).and_then(|name| Codec::from_name(name));
        }
        info.consumers = Vec::new();
        info.pending_consumers = Vec::new();
        info.options.notes.clear();
        Ok(Description { info, topic_id, codec })
    }

    /// Identifies the stream, even if another one gets its name.
    fn key(&self) -> (u32, Lsn) {
        (self.info.log, self.info.id)
    }
}

/// Where the subscription has the partitions of one topic of a request.
pub(super) struct TopicSlots {
    /// The slot of each partition, in the order of the request.
    pub(super) partitions: Vec<Result<usize, ErrorCode>>,
    /// Partition 0, which has the id and the settings. The request may lack it.
    pub(super) first: Option<usize>,
}

/// The partitions of a connection. Each has a slot: its index in `streams`, `descriptions` and
/// `needed_in`.
#[derive(Default)]
pub(super) struct Subscription {
    /// The slots by topic and partition.
    slots_by_topic: HashMap<String, HashMap<i32, usize>>,
    streams: Arc<Vec<String>>,
    pub(super) descriptions: Vec<Result<Description, ErrorCode>>,
    /// The number of the last request that has needed each slot.
    needed_in: Vec<u64>,
    request_number: u64,
    has_errors: bool,
    /// What the last refresh has seen, so that the next one gets only the changes.
    last_look: LastLook,
    /// Each returns its watch when the stream has changed. Empty until a request has to wait.
    changes: FuturesUnordered<BoxFuture<'static, StreamWatch>>,
    /// In the share of subscriptions, and in the budget of all front ends.
    memory: [Reservation; 2],
}

impl Subscription {
    /// Adds the partitions of the next request. `names` has the name of each of its topics.
    pub(super) fn begin_request(
        &mut self,
        client: &Client,
        request: &FetchRequest,
        names: &[Result<String, Refusal>],
    ) -> Vec<TopicSlots> {
        let topics = self.add_request(client, request, names);
        if !self.has_unneeded_log() {
            return topics;
        }
        *self = Subscription::default();
        self.add_request(client, request, names)
    }

    /// Keeps the partitions for the next request, if all are in use and there is memory for them.
    pub(super) fn end_request(&mut self, broker: &Broker) {
        let is_idle = |needed_in: &u64| self.request_number - needed_in >= IDLE_REQUESTS_MAX;
        let bytes = self.streams.len() * SLOT_BYTES;
        let [share, total] = &mut self.memory;
        let is_kept = !self.has_errors
            && !self.needed_in.iter().any(is_idle)
            && bytes <= SUBSCRIPTIONS_BYTES_MAX
            && broker.subscriptions.try_grow(share, bytes)
            && broker.config.resources.response_memory().try_grow(total, bytes);
        if !is_kept {
            *self = Subscription::default();
        }
    }

    /// Whether the cache has partitions in a log that this request does not read. Such a log may
    /// lag or lack a leader, which must not delay the request.
    fn has_unneeded_log(&self) -> bool {
        let logs_where = |is_needed: bool| -> BTreeSet<u32> {
            let slots = self.needed_in.iter().zip(&self.descriptions);
            let chosen = slots.filter(|(number, _)| (**number == self.request_number) == is_needed);
            chosen.flat_map(|(_, description)| description).map(|one| one.info.log).collect()
        };
        let logs = logs_where(false);
        !logs.is_empty() && !logs.is_subset(&logs_where(true))
    }

    /// Finds or adds the slots of the partitions in a request, and of partition 0 of each topic.
    fn add_request(
        &mut self,
        client: &Client,
        request: &FetchRequest,
        names: &[Result<String, Refusal>],
    ) -> Vec<TopicSlots> {
        self.request_number += 1;

        let mut slots_by_topic = std::mem::take(&mut self.slots_by_topic);
        let mut topics = Vec::new();
        for (topic, name) in request.topics.iter().zip(names) {
            let partitions = match name {
                Ok(name) => {
                    let slots = slots_by_topic.entry(name.clone()).or_default();
                    let to_check = (!may_read_all(client, name)).then_some(client);
                    let indices = topic.partitions.iter().map(|one| one.partition);
                    let found =
                        indices.map(|index| self.find_or_add_slot(to_check, slots, name, index));
                    found.map(|slot| slot.map_err(|refusal| refusal.code)).collect()
                }
                Err(refusal) => vec![Err(refusal.code); topic.partitions.len()],
            };
            topics.push(TopicSlots { partitions, first: None });
        }
        slots_by_topic.retain(|_, slots| !slots.is_empty());

        for (topic, name) in topics.iter_mut().zip(names) {
            if let Ok(name) = name
                && let Some(slots) = slots_by_topic.get_mut(name)
                && let Ok(stream) = stream_of(name, 0)
                && client.may(Permission::Read, &stream)
            {
                let slot = *slots.entry(0).or_insert_with(|| self.add(stream));
                self.needed_in[slot] = self.request_number;
                topic.first = Some(slot);
            }
        }
        self.slots_by_topic = slots_by_topic;
        topics
    }

    /// The slot of a partition that the request names. `slots` has those of its topic. `to_check`
    /// is the client, unless it may read them all.
    fn find_or_add_slot(
        &mut self,
        to_check: Option<&Client>,
        slots: &mut HashMap<i32, usize>,
        topic: &str,
        partition: i32,
    ) -> Result<usize, Refusal> {
        let check =
            |stream: &str| to_check.map_or(Ok(()), |one| one.check(Permission::Read, stream));
        let Some(&slot) = slots.get(&partition) else {
            let stream = stream_of(topic, partition)?;
            check(&stream)?;
            let slot = self.add(stream);
            slots.insert(partition, slot);
            return Ok(slot);
        };
        check(&self.streams[slot])?;
        if self.needed_in[slot] == self.request_number {
            return Err(Refusal::repeated_partition());
        }
        self.needed_in[slot] = self.request_number;
        Ok(slot)
    }

    /// Adds a slot, which has an error until the next refresh.
    fn add(&mut self, stream: String) -> usize {
        Arc::make_mut(&mut self.streams).push(stream);
        self.descriptions.push(Err(ErrorCode::NOT_LEADER_OR_FOLLOWER));
        self.needed_in.push(self.request_number);
        self.last_look = LastLook::default();
        self.stop_watching();
        self.streams.len() - 1
    }

    /// Brings the descriptions up to date.
    pub(super) async fn refresh(&mut self, client: &Client, location: &Location) {
        // This lookup sees the changes so far, so they need not end the next wait.
        let fired: Vec<_> = std::iter::from_fn(|| self.changes.next().now_or_never()?).collect();
        self.changes.extend(fired.into_iter().map(next_change));

        let last_look = std::mem::take(&mut self.last_look);
        let names = Arc::clone(&self.streams);
        let describing = client.streams().look_at_changed(
            names,
            last_look,
            StreamUse::Read,
            is_later_partition,
            Description::of,
        );
        let described = tokio::select! {
            biased;
            () = location.sent_back(client, &self.streams) => None,
            described = describing => Some(described),
            () = client.broker.cluster.stranded() => None,
        };
        let Some((changed, last_look)) = described else {
            self.descriptions.fill_with(|| Err(ErrorCode::NOT_LEADER_OR_FOLLOWER));
            self.has_errors = true;
            return;
        };

        self.last_look = last_look;
        for (slot, found) in changed {
            let new = found.unwrap_or_else(|error| Err(error.into())).map_err(|error| error.code);
            let old = &self.descriptions[slot];
            if new.as_ref().map(Description::key) != old.as_ref().map(Description::key) {
                self.stop_watching();
            }
            self.has_errors |= new.is_err();
            self.descriptions[slot] = new;
        }
    }

    /// Completes when a stream may have changed since the last refresh began.
    pub(super) async fn changed(&mut self, client: &Client) {
        if let Some(watch) = self.changes.next().await {
            self.changes.push(next_change(watch));
            return;
        }
        // Nothing was watched, so a change may have been missed.
        for description in self.descriptions.iter().flatten() {
            self.changes.push(next_change(client.streams().watch(&description.info)));
        }
    }

    fn stop_watching(&mut self) {
        if !self.changes.is_empty() {
            self.changes = FuturesUnordered::new();
        }
    }
}

/// Whether the client may read all partitions of a topic. Partition 0 decides that, because a
/// permission holds for a prefix, and its name begins the names of the others.
pub(super) fn may_read_all(client: &Client, topic: &str) -> bool {
    stream_of(topic, 0).is_ok_and(|first| client.may(Permission::Read, &first))
}

/// Whether a stream is not partition 0, so that a Fetch needs none of its notes.
fn is_later_partition(stream: &str) -> bool {
    partition_of_stream(stream).1 != 0
}

fn next_change(watch: StreamWatch) -> BoxFuture<'static, StreamWatch> {
    watch.changed().map(|()| watch).boxed()
}
