//! Random transactions among other work, and what readers must find after each append.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::TransactionOutcome;
use cairnlog_engine::streams::{StreamAppend, StreamLog};

use super::fixture::{PRODUCER, Producer, Writer, init, new_stream, numbered, records};
use crate::common::{Random, config, sim};
use crate::streams::compacted::missing_records;

pub(super) const IDS: [&str; 3] = ["x", "y", "z"];
const STREAMS: [&str; 3] = ["s", "t", "u"];
const CONSUMERS: [&str; 2] = ["g", "h"];

type Name = &'static str;

#[derive(Clone, Debug, Default)]
struct Partition {
    sequences: Range<u64>,
    kept: BTreeMap<u64, char>,
    /// The id of each open record.
    open: BTreeMap<u64, Name>,
    positions: BTreeMap<String, u64>,
    /// The id, consumer and offset, in the order of their arrival. An overtaken offset is `None`.
    pending: Vec<(Name, Name, Option<u64>)>,
}

/// What readers find in a stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct View {
    sequences: Range<u64>,
    stable_end: u64,
    kept_records: u64,
    records: Vec<(u64, char)>,
    positions: BTreeMap<String, u64>,
    pending: BTreeSet<String>,
}

impl Partition {
    fn push(&mut self, letters: &str, id: Option<Name>) {
        for letter in letters.chars() {
            self.kept.insert(self.sequences.end, letter);
            self.open.extend(id.map(|id| (self.sequences.end, id)));
            self.sequences.end += 1;
        }
    }

    fn end(&mut self, id: Name, outcome: TransactionOutcome) {
        match outcome {
            TransactionOutcome::Commit => {
                for index in 0..self.pending.len() {
                    if let (owner, consumer, Some(next)) = self.pending[index]
                        && owner == id
                    {
                        self.commit(consumer, next, index);
                    }
                }
            }
            TransactionOutcome::Abort => {
                self.kept.retain(|sequence, _| self.open.get(sequence) != Some(&id))
            }
        }
        if self.open.values().any(|owner| *owner == id) {
            self.push("|", None);
        }
        self.open.retain(|_, owner| *owner != id);
        self.pending.retain(|(owner, ..)| *owner != id);
    }

    /// Commits an offset that was sent after the first `earlier` pending ones.
    fn commit(&mut self, consumer: Name, next: u64, earlier: usize) {
        self.positions.insert(consumer.to_owned(), next);
        for (_, _, offset) in self.pending[..earlier].iter_mut().filter(|one| one.1 == consumer) {
            *offset = None;
        }
    }

    fn view(&self) -> View {
        let first_open = self.open.range(self.sequences.clone()).next();
        View {
            sequences: self.sequences.clone(),
            stable_end: first_open.map_or(self.sequences.end, |(sequence, _)| *sequence),
            kept_records: self.kept.len() as u64,
            records: self.kept.clone().into_iter().collect(),
            positions: self.positions.clone(),
            pending: self.pending.iter().map(|(_, consumer, _)| (*consumer).to_owned()).collect(),
        }
    }
}

/// Each method changes the model, and returns the append that must change a log likewise.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    partitions: BTreeMap<Name, Partition>,
    epochs: BTreeMap<Name, u16>,
    pub(super) open_ids: BTreeSet<Name>,
}

pub(super) fn pick(random: &mut Random, names: &[Name]) -> Name {
    names[usize::try_from(random.below(names.len() as u64)).unwrap()]
}

impl Model {
    pub(super) fn init(&mut self, id: Name) -> StreamAppend<'static> {
        self.epochs.entry(id).and_modify(|epoch| *epoch += 1).or_default();
        drop(self.end(id, TransactionOutcome::Abort));
        init(id, PRODUCER)
    }

    pub(super) fn end(&mut self, id: Name, outcome: TransactionOutcome) -> StreamAppend<'static> {
        self.open_ids.remove(id);
        self.partitions.values_mut().for_each(|partition| partition.end(id, outcome));
        Producer::new(id, self.epochs[id]).end(outcome)
    }

    /// A random append that concerns no other id.
    pub(super) fn step(&mut self, id: Name, random: &mut Random) -> StreamAppend<'static> {
        let Some(epoch) = self.epochs.get(id) else { return self.init(id) };
        let producer = Producer::new(id, *epoch);
        if self.open_ids.insert(id) {
            return producer.begin();
        }
        let stream = pick(random, &STREAMS);
        let Some(partition) = self.partitions.get_mut(stream) else {
            self.partitions.insert(stream, Partition::default());
            return new_stream(stream);
        };
        let letters = pick(random, &["a", "b", "cd", "efg"]);
        let Range { start, end } = partition.sequences;
        let sequence = start + random.below(end - start + 1);
        match random.below(40) {
            0 => {
                self.partitions.remove(stream);
                StreamAppend::to(stream).deleting()
            }
            1..3 => {
                // A trim of open records would doom their transaction.
                let sequence = sequence.min(partition.view().stable_end);
                partition.sequences.start = sequence;
                partition.kept.retain(|kept, _| *kept >= sequence);
                StreamAppend::to(stream).trimming(sequence)
            }
            3..5 => self.init(id),
            5..10 => self.end(id, TransactionOutcome::Commit),
            10..13 => self.end(id, TransactionOutcome::Abort),
            13..17 => {
                partition.push(letters, None);
                records(stream, letters)
            }
            17..19 => {
                let consumer = pick(random, &CONSUMERS);
                partition.commit(consumer, sequence, partition.pending.len());
                StreamAppend::to(stream).committing(consumer, sequence)
            }
            19..26 => {
                let consumer = pick(random, &CONSUMERS);
                partition.pending.retain(|one| (one.0, one.1) != (id, consumer));
                partition.pending.push((id, consumer, Some(sequence)));
                producer.offset(stream, consumer, sequence)
            }
            _ => {
                partition.push(letters, Some(id));
                producer.send(stream, letters)
            }
        }
    }

    pub(super) fn views(&self) -> BTreeMap<String, View> {
        self.partitions.iter().map(|(name, one)| ((*name).to_owned(), one.view())).collect()
    }
}

pub(super) fn views_of(log: &StreamLog) -> BTreeMap<String, View> {
    let mut views = BTreeMap::new();
    for info in log.list("", None, 100).unwrap() {
        let view = View {
            sequences: info.sequences.clone(),
            stable_end: info.stable_end(),
            kept_records: info.kept_records(),
            records: numbered(log.read(&info.name, info.sequences.start).unwrap()),
            positions: info.consumers.into_iter().map(|one| (one.name, one.next)).collect(),
            pending: info.pending_consumers.into_iter().collect(),
        };
        views.insert(info.name, view);
    }
    views
}

/// SHARES-1.
#[test]
fn transactions_match_their_model() {
    for seed in 1..=8 {
        let disk = SimDisk::new(seed);
        let mut config = config();
        config.hot_bytes_max = 0;
        config.pack = seed.is_multiple_of(2);
        let open = || StreamLog::open_on(sim(&disk), config.clone()).unwrap();
        let mut log = open();
        let mut model = Model::default();
        let mut random = Random(seed);
        for step in 0..400 {
            log.run([model.step(pick(&mut random, &IDS), &mut random)]);
            match random.below(80) {
                0 | 1 => log.checkpoint().unwrap(),
                2 => {
                    log.close().unwrap();
                    log = open();
                }
                3 | 4 => {
                    disk.kill_process();
                    drop(log);
                    log = open();
                }
                5 => {
                    let erasure = log.erase().unwrap();
                    assert!(erasure.is_complete(), "seed {seed}, step {step}: {erasure:?}");
                    assert_eq!(missing_records(log.log()), Vec::new());
                }
                _ => {}
            }
            assert_eq!(views_of(&log), model.views(), "seed {seed}, step {step}");
        }
    }
}
