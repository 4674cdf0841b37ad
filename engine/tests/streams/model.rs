//! What the streams of a log must contain: the state after each operation.

use std::collections::BTreeMap;

use cairnlog_engine::Record;
use cairnlog_engine::streams::{
    Command, NewRecord, ProducerBatch, StreamAppend, StreamError, StreamLog, StreamSettings,
};

use crate::common::Random;

/// First sequence number, whether it is closed, and its records as [`describe`] shows them.
pub(crate) type Content = BTreeMap<String, (u64, bool, Vec<String>)>;

/// The state of the streams after each operation, and how many of these were acknowledged.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) states: Vec<Content>,
    pub(crate) acknowledged: usize,
    /// Set if the last operation was [`Model::produce`].
    last_batch: Option<SentBatch>,
}

/// A producer's batch with one record, and the state that it leads to.
#[derive(Clone, Debug)]
struct SentBatch {
    name: String,
    producer: u64,
    state: Content,
}

impl SentBatch {
    fn send(&self, log: &StreamLog) -> Result<(), StreamError> {
        let batch = ProducerBatch::new(self.producer, 0, 0, 1);
        log.append_all(&[StreamAppend::to(&self.name).record("batch").with_batch(batch)]).map(drop)
    }
}

impl Model {
    pub(crate) fn new() -> Model {
        Model { states: vec![Content::new()], acknowledged: 0, last_batch: None }
    }

    fn now(&self) -> Content {
        self.states.last().expect("there is the empty one").clone()
    }

    /// Runs a random operation.
    pub(crate) fn step(&mut self, log: &StreamLog, random: &mut Random) -> Result<(), StreamError> {
        self.last_batch = None;
        let mut next = self.now();
        let at = random.below(4);
        let other = random.below(4);
        let name = format!("s{at}");
        let other = format!("s{other}");
        let length = usize::try_from(random.below(900)).expect("it is small");
        let text = format!("{}-{}", self.states.len(), "x".repeat(length));
        let takes = |content: &Content, name: &str| content.get(name).is_some_and(|s| !s.1);
        let done = match random.below(12) {
            0 if next.contains_key(&name) => {
                next.remove(&name);
                self.states.push(next);
                log.delete(&name)
            }
            1 if takes(&next, &name) => {
                next.get_mut(&name).expect("it is there").1 = true;
                self.states.push(next);
                log.close_stream(&name)
            }
            2 if next.contains_key(&name) => self.trim_half(log, next, &name),
            3 => return log.checkpoint(),
            4 => return log.drop_unused().map(drop),
            5..=7 if takes(&next, &name) && takes(&next, &other) && name != other => {
                for name in [&name, &other] {
                    let records = [text.clone(), "key=k at=7 h=v second".to_owned()];
                    next.get_mut(name).expect("it is there").2.extend(records);
                }
                self.states.push(next);
                let second = NewRecord::new("second").key("k").timestamp(7).header("h", "v");
                let part = |name| StreamAppend::to(name).record(&text).whole(second.clone());
                let both = [part(&name), part(&other)];
                log.append_all(&both).map(drop)
            }
            _ if takes(&next, &name) => {
                next.get_mut(&name).expect("it is there").2.push(text.clone());
                self.states.push(next);
                log.append(&name, &[text]).map(drop)
            }
            _ if !next.contains_key(&name) => {
                let branches_at = next.get(&other).filter(|_| random.below(2) == 0).cloned();
                let new = StreamAppend::to(&name).creating_new(StreamSettings::default());
                let new = match &branches_at {
                    Some((first, _, records)) => {
                        new.branching(&other, Some(first + records.len() as u64 / 2))
                    }
                    None => new,
                };
                let (first, _, mut records) = branches_at.unwrap_or_default();
                records.truncate(records.len() / 2);
                next.insert(name.clone(), (first, false, records));
                self.states.push(next);
                match log.append_all(&[new]) {
                    // Its branches keep the name of a deleted stream.
                    Err(StreamError::LeftToBranches(_)) => {
                        self.states.pop();
                        return Ok(());
                    }
                    created => created.map(drop),
                }
            }
            _ => return Ok(()),
        };
        done.inspect(|()| self.acknowledged = self.states.len() - 1)
    }

    /// Appends the batch of a new producer to the first open stream, if there is one.
    pub(crate) fn produce(&mut self, log: &StreamLog) -> Result<(), StreamError> {
        let mut next = self.now();
        let Some((name, (_, _, records))) = next.iter_mut().find(|(_, stream)| !stream.1) else {
            return Ok(());
        };
        records.push("batch".to_owned());
        let (name, producer) = (name.clone(), self.states.len() as u64);
        self.states.push(next.clone());
        self.last_batch.insert(SentBatch { name, producer, state: next }).send(log)?;
        self.acknowledged = self.states.len() - 1;
        Ok(())
    }

    /// If the last operation was a batch, sends it again after [`Model::check`]. The batch must
    /// then be stored once, whether or not its first attempt has survived.
    pub(crate) fn retry_last_batch(&mut self, log: &StreamLog) -> Result<(), String> {
        let Some(batch) = self.last_batch.take() else { return Ok(()) };
        batch.send(log).map_err(|error| error.to_string())?;
        self.states.push(batch.state);
        self.acknowledged = self.states.len() - 1;
        self.check(log)
    }

    /// Removes the older half of a stream's records, sometimes with a command.
    fn trim_half(
        &mut self,
        log: &StreamLog,
        mut next: Content,
        name: &str,
    ) -> Result<(), StreamError> {
        let (first, is_closed, records) = next.get_mut(name).expect("it is there");
        let trimmed = records.len() / 2;
        *first += trimmed as u64;
        records.drain(..trimmed);
        let part = if *is_closed || self.states.len().is_multiple_of(2) {
            StreamAppend::to(name).trimming(*first)
        } else {
            records.push(format!("Trim({first}) "));
            StreamAppend::to(name).command(Command::Trim(*first), None)
        };
        self.states.push(next);
        log.append_all(&[part]).map(drop)
    }

    /// Checks that the log has all acknowledged operations, and perhaps the one that was
    /// interrupted. Continues from there.
    pub(crate) fn check(&mut self, log: &StreamLog) -> Result<(), String> {
        let found = content_of(log).map_err(|error| error.to_string())?;
        let possible = self.acknowledged..self.states.len();
        let Some(at) = possible.clone().rev().find(|at| self.states[*at] == found) else {
            let expected = &self.states[self.acknowledged];
            return Err(format!("found {found:?}, expected one of {possible:?}, {expected:?}"));
        };
        self.states.truncate(at + 1);
        self.acknowledged = at;
        Ok(())
    }
}

pub(crate) fn content_of(log: &StreamLog) -> Result<Content, StreamError> {
    let mut content = Content::new();
    for info in log.list("", None, usize::MAX)? {
        let mut records = Vec::new();
        for record in log.read(&info.name, info.sequences.start)? {
            let record = record?;
            assert_eq!(record.sequence, info.sequences.start + records.len() as u64);
            records.push(describe(&record.record));
        }
        assert_eq!(records.len() as u64, info.sequences.end - info.sequences.start, "{info:?}");
        content.insert(info.name, (info.sequences.start, info.is_closed, records));
    }
    Ok(content)
}

/// The parts of a record's envelope, each followed by a space, and then its body.
pub(crate) fn describe(record: &Record) -> String {
    let text = String::from_utf8_lossy;
    let envelope = record.envelope();
    let mut parts = Vec::new();
    parts.extend(envelope.key().map(|key| format!("key={}", text(key))));
    parts.extend(envelope.timestamp().map(|timestamp| format!("at={timestamp}")));
    for header in envelope.headers() {
        parts.push(format!("{}={}", text(header.name), text(header.value.unwrap_or(b"null"))));
    }
    parts.extend(envelope.is_tombstone().then(|| "tombstone".to_owned()));
    parts.extend(envelope.command().map(|command| format!("{command:?}")));
    parts.push(text(record).into_owned());
    parts.join(" ")
}
