//! A cache of the descriptions of partitions, which all producers of a node share.
//!
//! Before a batch is stored, it is checked against the guards of its partition. Afterwards, its
//! response needs the partition's first offset. A lookup for each batch would be slow, so a
//! description is used for about a second.
//!
//! The guards are a topic's limits for the size and the timestamps of a batch. The skew of a batch
//! is how far its timestamps are ahead of this node's clock. A search by time must allow for it, so
//! it is first recorded in a note of the stream (see `skew`).
//!
//! Bounds: [`DESCRIPTIONS_MAX`], within the memory for requests.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairnlog_replication::{
    Ack, ClientError, OptionsChange, StreamError, StreamInfo, TimestampMode,
};
use cairnlog_server::frontend::{Reservation, StreamUse};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::broker::Broker;
use crate::guards::{BatchFacts, Guards, Limits, Timestamps};
use crate::refusal::Refusal;
use crate::restoring::unless_restoring;
use crate::skew;
use crate::topics::part_for;

/// A description is renewed after this time, because the log's retention removes records without a
/// trim, and other nodes change guards.
const DESCRIPTION_AGE_MAX: Duration = Duration::from_secs(1);
/// A lookup that takes this long is slow. A follower that lags waits this long for its replica, and
/// only then asks the leader.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);
/// How long a response waits for a new description.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time without renewals after a slow lookup, which would otherwise delay every append.
const RENEWAL_PAUSE: Duration = Duration::from_secs(10);
const NOTES_AT_ONCE_MAX: usize = 64;
const DESCRIPTIONS_MAX: usize = 16_384;
/// The memory for a description with a name and notes of the usual length.
const DESCRIPTION_BYTES: usize = 1024;

/// Where a batch was stored.
pub(super) struct Stored {
    pub(super) offset: u64,
    /// Set if the topic has the times of arrival.
    pub(super) time_ms: Option<u64>,
    /// The oldest offset that the partition still has.
    pub(super) first_offset: u64,
}

/// A description of a partition, for its guards and for the responses.
#[derive(Clone)]
pub(super) struct Description {
    pub(super) info: StreamInfo,
    guards: Limits,
    /// The guards that an older version has stored without enforcing them. They only cause a
    /// warning.
    old_guards: Limits,
    /// When its lookup began.
    time: Instant,
    /// [`Broker::guard_changes`] at that time.
    guard_changes: u64,
}

type Described = Result<Arc<Description>, Refusal>;

/// The descriptions that all connections share.
#[derive(Default)]
pub(crate) struct Descriptions(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    by_stream: HashMap<String, Entry>,
    memory: Reservation,
    swept: Option<Instant>,
}

struct Entry {
    description: Arc<Description>,
    /// When its lookup ended, or when it was last used during a pause.
    time: Instant,
    /// Not renewed before this time: see [`RENEWAL_PAUSE`].
    paused_until: Instant,
}

impl Descriptions {
    /// A description of each stream, which was looked up after `since`. While the producers of a
    /// stream were quiet, it may have got other guards, or a successor that is being restored.
    pub(super) async fn describe(
        &self,
        broker: &Broker,
        streams: &[&str],
        since: Instant,
    ) -> Vec<Described> {
        let guard_changes = broker.guard_changes.load(Ordering::SeqCst);
        let now = Instant::now();
        let is_current = |entry: &&Entry| {
            now < entry.time + DESCRIPTION_AGE_MAX
                && entry.description.time >= since
                && entry.description.guard_changes == guard_changes
        };
        let known: Vec<Option<Arc<Description>>> = {
            let cache = self.0.lock();
            let entries = streams.iter().map(|name| cache.by_stream.get(*name).filter(is_current));
            entries.map(|entry| Some(Arc::clone(&entry?.description))).collect()
        };

        let unknown = streams.iter().zip(&known).filter(|(_, known)| known.is_none());
        let found = self.look_up(broker, unknown.map(|(name, _)| *name).collect()).await;
        let with_found =
            |(name, known): (&&str, Option<_>)| known.map_or_else(|| found[*name].clone(), Ok);
        streams.iter().zip(known).map(with_found).collect()
    }

    /// Looks up again those streams whose first offset or timestamp mode may have changed, and
    /// returns the new descriptions by name. A failed lookup is left out, so that the caller keeps
    /// the old description: it must not fail a batch that is stored.
    pub(super) async fn renew(
        &self,
        broker: &Broker,
        described: &[&StreamInfo],
    ) -> HashMap<String, Arc<Description>> {
        let started = Instant::now();
        let stale = broker.streams.with_doubtful_start_or_mode(described);
        let mut streams: BTreeSet<&str> = stale.iter().map(|info| info.name.as_str()).collect();
        let mut renewed = HashMap::new();
        if streams.is_empty() {
            return renewed;
        }
        {
            let mut cache = self.0.lock();
            streams.retain(|stream| !cache.use_if_paused(stream, started));
        }
        let found = timeout(RENEWAL_TIMEOUT, self.look_up(broker, streams.clone())).await;
        let mut found = found.unwrap_or_default();
        for stream in streams {
            if let Some((name, Ok(description))) = found.remove_entry(stream) {
                renewed.insert(name, description);
            } else if let Some(entry) = self.0.lock().by_stream.get_mut(stream) {
                entry.paused_until = end_of_pause(started);
            }
        }
        renewed
    }

    async fn look_up(
        &self,
        broker: &Broker,
        streams: BTreeSet<&str>,
    ) -> HashMap<String, Described> {
        if streams.is_empty() {
            return HashMap::new();
        }
        let time = Instant::now();
        let guard_changes = broker.guard_changes.load(Ordering::SeqCst);
        let describe = move |info: StreamInfo| {
            let info = unless_restoring(info)?;
            let guards = Guards::of(&info).limits();
            let old_guards = Guards::not_in_force(&info).limits();
            Ok(Arc::new(Description { info, guards, old_guards, time, guard_changes }))
        };
        let names: Vec<String> = streams.into_iter().map(str::to_owned).collect();
        let results = broker.streams.look_many(&names, StreamUse::Look, describe).await;

        let mut found = HashMap::with_capacity(names.len());
        let mut cache = self.0.lock();
        for (name, result) in names.into_iter().zip(results) {
            let described: Described = result.unwrap_or_else(|error| Err(error.into()));
            match &described {
                Ok(description) => cache.insert(broker, description),
                Err(_) => drop(cache.by_stream.remove(&name)),
            }
            found.insert(name, described);
        }
        found
    }
}

/// Stores the notes that these batches need (SKEW-1), for many streams at once, and replaces their
/// descriptions. A producer whose clock is ahead needs a note in each of its partitions.
pub(super) async fn note_skews(broker: &Broker, facts: &[BatchFacts], described: &mut [Described]) {
    // The note for the greatest skew of a stream also covers its other batches.
    let mut missing: HashMap<String, (Arc<Description>, &str)> = HashMap::new();
    for (batch, description) in facts.iter().zip(&*described) {
        if let Ok(description) = description
            && let Some(note) = description.missing_note(*batch)
            && missing.get(&description.info.name).is_none_or(|known| skew::exceeds(note, known.1))
        {
            missing.insert(description.info.name.clone(), (Arc::clone(description), note));
        }
    }
    if missing.is_empty() {
        return;
    }
    let mut waiting = missing.into_values();
    let mut running = FuturesUnordered::new();
    let mut noted = HashMap::new();
    loop {
        for (description, note) in waiting.by_ref().take(NOTES_AT_ONCE_MAX - running.len()) {
            running.push(async move {
                (description.info.name.clone(), description.note_skew(broker, note).await)
            });
        }
        let Some((stream, result)) = running.next().await else { break };
        noted.insert(stream, result);
    }
    for description in described {
        if let Some(result) = description.as_ref().ok().and_then(|old| noted.get(&old.info.name)) {
            *description = result.clone();
        }
    }
}

impl Cache {
    /// Keeps a description, if there is memory for it.
    fn insert(&mut self, broker: &Broker, description: &Arc<Description>) {
        let now = Instant::now();
        if self.swept.is_none_or(|swept| now >= swept + RENEWAL_PAUSE) {
            self.swept = Some(now);
            self.by_stream.retain(|_, entry| now < entry.time + RENEWAL_PAUSE);
            self.by_stream.shrink_to_fit();
            self.memory.shrink_to(self.by_stream.len() * DESCRIPTION_BYTES);
        }

        let name = &description.info.name;
        let paused_until = end_of_pause(description.time);
        let entry = Entry { description: Arc::clone(description), time: now, paused_until };
        let count = self.by_stream.len() + 1;
        let budget = broker.config.resources.request_memory();
        if let Some(known) = self.by_stream.get_mut(name) {
            // Lookups can end in another order than they began.
            if known.description.time <= description.time {
                *known = entry;
            }
        } else if count <= DESCRIPTIONS_MAX
            && budget.try_grow(&mut self.memory, count * DESCRIPTION_BYTES)
        {
            self.by_stream.insert(name.clone(), entry);
        }
    }

    /// Returns whether the renewals of a stream are paused. Its description then stays current.
    fn use_if_paused(&mut self, stream: &str, now: Instant) -> bool {
        let Some(entry) = self.by_stream.get_mut(stream) else { return false };
        let is_paused = now < entry.paused_until;
        if is_paused {
            entry.time = now;
        }
        is_paused
    }
}

impl Description {
    /// Applies the guards to a batch.
    pub(super) fn check(&self, broker: &Broker, batch: BatchFacts) -> Result<(), Refusal> {
        let batch = self.as_stored(batch);
        let stream = &self.info.name;
        if let Err(refusal) = self.guards.check(&batch) {
            broker
                .warn(format!("refused a Kafka batch for the stream {stream:?}: {}", refusal.text));
            return Err(refusal);
        }
        if let Err(refusal) = self.old_guards.check(&batch) {
            broker.warn(format!(
                "in the stream {stream:?}, {}. An older version has stored that setting, so it is \
                 not enforced until it is set again",
                refusal.text
            ));
        }
        Ok(())
    }

    /// The facts of a batch as this partition stores it: without the producer's timestamps, if it
    /// uses the times of arrival.
    fn as_stored(&self, mut batch: BatchFacts) -> BatchFacts {
        if self.info.options.timestamps == TimestampMode::Arrival {
            batch.timestamps = Timestamps::default();
        }
        batch
    }

    /// The note that must be stored before a batch (SKEW-1), unless the guards refuse that batch.
    fn missing_note(&self, batch: BatchFacts) -> Option<&'static str> {
        let batch = self.as_stored(batch);
        let note = skew::missing_note(&self.info, batch.timestamps.skew_ms)?;
        self.guards.check(&batch).is_ok().then_some(note)
    }

    async fn note_skew(&self, broker: &Broker, note: &str) -> Described {
        let stream = &self.info.name;
        let part =
            part_for(&self.info).configuring(OptionsChange::default().note(note, skew::NOTE_TEXT));
        match broker.streams.append(&[part], Ack::Quorum).await {
            Ok(_) => {}
            // The stream has no capacity for another note, which must not cost the batch.
            Err(error @ ClientError::Stream(StreamError::Setting { .. })) => broker.warn(format!(
                "a search by time may skip records of the stream {stream:?} whose timestamps are \
                 ahead: {error}"
            )),
            Err(error) => return Err(broker.refusal_of_change(stream, error)),
        }
        let mut noted = self.clone();
        noted.info.options.notes.insert(note.to_owned(), skew::NOTE_TEXT.to_owned());
        let noted = Arc::new(noted);
        if let Some(entry) = broker.partitions.0.lock().by_stream.get_mut(stream)
            && entry.description.time == noted.time
        {
            entry.description = Arc::clone(&noted);
        }
        Ok(noted)
    }

    /// The result for a batch that was stored at `offset`. `time_ms` is the stream time of the
    /// first record that was stored together with it.
    pub(super) fn stored(&self, offset: u64, time_ms: Option<u64>) -> Stored {
        let is_arrival = self.info.options.timestamps == TimestampMode::Arrival;
        Stored {
            offset,
            time_ms: time_ms.filter(|_| is_arrival),
            first_offset: self.info.sequences.start.min(offset),
        }
    }
}

/// The earliest time for a renewal, after a lookup that began at `started` and has just ended: at
/// once, or after `RENEWAL_PAUSE` if it was slow.
fn end_of_pause(started: Instant) -> Instant {
    if started.elapsed() < SLOW_LOOKUP { started } else { Instant::now() + RENEWAL_PAUSE }
}
