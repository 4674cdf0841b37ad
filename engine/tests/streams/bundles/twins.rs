//! The same requests go to logs that store their records in different ways.

use std::ops::Range;

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::offline::{Salvaged, salvage_on, verify_on};
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::server::ExpandedBundles;
use cairnlog_engine::streams::{
    NewRecord, OptionsChange, ProducerBatch, StreamAppend, StreamError, StreamLog, StreamReader,
    StreamSettings, TimestampMode,
};
use cairnlog_engine::{LogReader, Lsn};

use super::{RECORDS, Seen, Sent, bundled_batches, config, open};
use crate::common::{Random, sim};
use crate::streams::joint_batches::{disk_at_level_9, disk_at_level_10};
use crate::streams::transactions::fixture::{PRODUCER, Producer, init, new_stream};
use crate::streams::{configure, remove_checkpoints_and_index};

/// Adds the records of a producer's batch to a part, in one of the two forms.
type Add = for<'a> fn(&'a Sent, StreamAppend<'a>) -> StreamAppend<'a>;

/// The first log is at level 9, and gets ordinary records. The second is at level 9 too, and gets
/// bundles. The third is at level 10, and gets bundles.
struct Twins {
    disks: [SimDisk; 3],
    logs: Vec<StreamLog>,
}

impl Twins {
    fn new(streams: &[&str]) -> Twins {
        let disks = [disk_at_level_9(), disk_at_level_9(), disk_at_level_10(&config())];
        let logs = disks.iter().map(open).collect();
        let twins = Twins { disks, logs };
        for name in streams {
            twins.append(|_| vec![new_stream(name)]).unwrap();
        }
        twins
    }

    /// The result of `ask`, which must be the same for all logs.
    #[track_caller]
    fn same<T: PartialEq>(&self, ask: impl Fn(&StreamLog) -> T) -> T {
        let expected = ask(&self.logs[0]);
        assert!(ask(&self.logs[1]) == expected, "bundles at level 9 differ");
        assert!(ask(&self.logs[2]) == expected, "bundles at level 10 differ");
        expected
    }

    #[track_caller]
    fn append<'a>(
        &self,
        parts: impl Fn(Add) -> Vec<StreamAppend<'a>>,
    ) -> Result<Vec<Range<u64>>, StreamError> {
        let expected = self.logs[0].append_all(&parts(Sent::add_records));
        for log in &self.logs[1..] {
            assert_eq!(log.append_all(&parts(Sent::add_bundle)), expected);
        }
        expected
    }

    /// Lets time pass, and makes the next batch of a producer.
    fn next(&self, random: &mut Random) -> Sent {
        let passed_ms = random.below(200);
        for disk in &self.disks {
            disk.pass_ms(passed_ms);
        }
        Sent::new(random, self.disks[0].now_ms())
    }

    /// Closes the logs, calls `between` for each disk, and opens them again.
    fn restart(&mut self, between: impl Fn(&SimDisk)) {
        for (log, disk) in std::mem::take(&mut self.logs).into_iter().zip(&self.disks) {
            log.close().unwrap();
            between(disk);
            self.logs.push(open(disk));
        }
    }

    fn assert_same_stream(&self, name: &str, random: &mut Random) {
        let (sequences, _, _) = self.same(|log| {
            let info = log.info(name).unwrap();
            (info.sequences.clone(), info.stable_end(), info.bytes)
        });
        let read = |log: &StreamLog, sequence, count| {
            let records = log.read(name, sequence).unwrap().take(count);
            records.map(|record| Seen::numbered(&record.unwrap())).collect::<Vec<_>>()
        };
        let all = self.same(|log| read(log, sequences.start, usize::MAX));
        for _ in 0..4 {
            let (sequence, seen) = &all[usize::try_from(random.next() >> 40).unwrap() % all.len()];
            self.same(|log| read(log, *sequence, 3));
            self.same(|log| log.sequence_at_time(name, seen.time_ms).unwrap());
            self.same(|log| log.sequence_at_timestamp(name, seen.time_ms - 100).unwrap());
            assert_eq!(self.same(|log| Seen::of(&log.log().read(seen.lsn).unwrap())), *seen);
        }

        let mut tail = self.logs[2].tail(name, sequences.start).unwrap();
        for expected in &all {
            assert_eq!(Seen::numbered(&tail.next_record().unwrap().unwrap()), *expected);
        }
        let in_directory = |disk: &SimDisk| {
            let reader = StreamReader::open_on(sim(disk)).unwrap();
            let records = reader.read(name, sequences.start).unwrap();
            records.map(|record| Seen::numbered(&record.unwrap())).collect::<Vec<_>>()
        };
        assert!(in_directory(&self.disks[2]) == in_directory(&self.disks[0]));
    }

    /// Compares what the readers of the whole log get.
    fn assert_same_log(&self) {
        let all = self.same(|log| Seen::all(log.log().iter(..).unwrap().skipping_removed()));
        let mut reversed = Seen::all(self.logs[2].log().iter_rev(..).unwrap().skipping_removed());
        reversed.reverse();
        assert!(reversed == all);

        let reader = LogReader::open_on(sim(&self.disks[2])).unwrap();
        assert!(Seen::all(reader.iter(..).unwrap().skipping_removed()) == all);
        let report = verify_on(&self.disks[2], &mut |_, _| ()).unwrap();
        assert!(report.is_whole() && report.records == all.len() as u64, "{report:?}");
    }

    fn assert_same_salvage(&mut self) {
        let all = self.same(|log| Seen::all(log.log().iter(..).unwrap().skipping_removed()));
        self.restart(|disk| {
            let salvaged = salvage_on(disk, Lsn::FIRST).unwrap().map(|found| match found? {
                Salvaged::Record(record) => Ok(record),
                other => panic!("{other:?}"),
            });
            assert!(Seen::all(salvaged) == all);
        });
    }
}

/// Appends bundles alone, beside each other, beside ordinary records, and in a transaction.
fn send_round(twins: &Twins, random: &mut Random, producer: &Producer, round: u32) {
    let [first, second] = [twins.next(random), twins.next(random)];
    let to = StreamAppend::to;
    let batch = ProducerBatch::new(1, 0, round * RECORDS, RECORDS);
    let idempotent = |add: Add| vec![add(&first, to("a").with_batch(batch))];
    assert_eq!(twins.append(idempotent).unwrap(), twins.append(idempotent).unwrap());
    twins.append(|add| vec![add(&second, add(&first, to("b"))), add(&second, to("a"))]).unwrap();
    twins.append(|add| vec![add(&second, to("b").record("before")).record("after")]).unwrap();
    let mixed = |add: Add| {
        let short = add(&first, to("b")).whole(NewRecord::new("between").timestamp(2));
        vec![add(&second, short), add(&second, to("a").whole(NewRecord::new("x").timestamp(3)))]
    };
    twins.append(mixed).unwrap();

    // The stream time of this record is that of its batch, which stays open.
    let tickets: Vec<_> = twins.logs.iter().map(|log| log.submit("a", &["plain"])).collect();
    twins.append(|add| vec![add(&first, to("a"))]).unwrap();
    for ticket in tickets {
        ticket.unwrap().wait().unwrap();
    }
    twins.append(|_| vec![to("a").whole(NewRecord::new("late").timestamp(1))]).unwrap();

    twins.append(|_| vec![producer.begin()]).unwrap();
    twins.append(|add| vec![add(&second, to("b").in_transaction(&producer.transaction))]).unwrap();
    let end = if round.is_multiple_of(2) { producer.abort() } else { producer.commit() };
    twins.append(|_| vec![end.clone()]).unwrap();
}

/// BUNDLES-1.
#[test]
fn twins_store_the_same_records() {
    let mut random = Random(1);
    let mut twins = Twins::new(&["a", "b"]);
    twins.append(|_| vec![init("t", PRODUCER)]).unwrap();
    for round in 0..3 {
        send_round(&twins, &mut random, &Producer::new("t", 0), round);
        twins.same(|log| log.trim("a", u64::from(round * 55 + 7)).unwrap());
        match round {
            0 => twins.restart(remove_checkpoints_and_index),
            1 => twins.restart(|_| ()),
            _ => {}
        }
        twins.assert_same_stream("a", &mut random);
        twins.assert_same_stream("b", &mut random);
    }
    twins.assert_same_log();
    twins.assert_same_salvage();
    assert_eq!(twins.logs.iter().map(bundled_batches).collect::<Vec<_>>(), [0, 0, 18]);
}

#[test]
fn twins_keep_the_same_records_after_an_erasure() {
    let mut random = Random(2);
    let mut twins = Twins::new(&["a", "b"]);
    twins.append(|_| vec![init("t", PRODUCER)]).unwrap();
    send_round(&twins, &mut random, &Producer::new("t", 0), 0);
    twins.same(|log| log.trim("a", u64::from(RECORDS) + 7).unwrap());
    // The readers fill the cache of expanded bundles.
    twins.assert_same_log();
    twins.same(|log| drop(log.erase().unwrap()));
    for _ in 0..2 {
        twins.assert_same_stream("a", &mut random);
        twins.assert_same_stream("b", &mut random);
        twins.assert_same_log();
        twins.assert_same_salvage();
    }
    assert!(bundled_batches(&twins.logs[2]) > 0);
}

#[test]
fn a_stream_that_rules_bundles_out_gets_their_records() {
    let mut random = Random(3);
    let twins = Twins::new(&["uncapped", "arrival"]);
    let uncapped = OptionsChange::default().uncapped(true);
    let arrival = OptionsChange::default().timestamps(TimestampMode::Arrival);
    twins.same(|log| configure(log, "uncapped", uncapped.clone()).unwrap());
    twins.same(|log| configure(log, "arrival", arrival.clone()).unwrap());
    let json = StreamSettings::default().content_type("application/json");
    twins.same(|log| log.create("json", json.clone()).unwrap());

    let sent = twins.next(&mut random);
    for name in ["uncapped", "arrival", "json"] {
        twins.append(|add| vec![add(&sent, StreamAppend::to(name))]).unwrap();
        twins.assert_same_stream(name, &mut random);
    }
    twins.append(|add| vec![add(&sent, new_stream("new"))]).unwrap();
    twins.append(|add| vec![add(&sent, StreamAppend::to("absent"))]).unwrap_err();
    twins.append(|add| vec![add(&sent, StreamAppend::to_log())]).unwrap_err();
    assert_eq!(bundled_batches(&twins.logs[2]), 0);
}

#[test]
fn limits_count_the_records_of_bundles() {
    let mut random = Random(4);
    let twins = Twins::new(&["a"]);
    let mut sent = twins.next(&mut random);
    let many =
        twins.append(|add| vec![(0..60).fold(StreamAppend::to("a"), |part, _| add(&sent, part))]);
    assert!(many.is_err());

    sent.records[3].value = Some(vec![b'x'; config().record_bytes_max]);
    sent.bundle = super::bundle_of(&sent.records, super::BundleCodec::Zstd).unwrap();
    twins.append(|add| vec![add(&sent, StreamAppend::to("a"))]).unwrap_err();
}

#[test]
fn a_size_limit_trims_at_the_same_record() {
    let mut random = Random(5);
    let mut twins = Twins::new(&["clock"]);
    // Some bundles have a trim point, and others have none.
    let limited = StreamSettings::default().retain_bytes(Some(300_000));
    twins.same(|log| log.create("a", limited.clone()).unwrap());
    let sent = Sent::new(&mut random, twins.disks[0].now_ms());
    let mut first_sequences = Vec::new();
    for bundles in [30, 4] {
        for _ in 0..bundles {
            twins.append(|add| vec![add(&sent, StreamAppend::to("a"))]).unwrap();
        }
        if bundles == 4 {
            twins.restart(remove_checkpoints_and_index);
        }
        for _ in 0..10 {
            twins.disks.iter().for_each(|disk| disk.pass_ms(10_000));
            twins.same(|log| log.append("clock", &["tick"]).unwrap());
        }
        first_sequences.push(twins.same(|log| log.info("a").unwrap().sequences.start));
    }
    assert!(0 < first_sequences[0] && first_sequences[0] < first_sequences[1]);
}

#[test]
fn a_part_with_bundles_cannot_be_sent_without_their_records() {
    let sent = Sent::new(&mut Random(6), 1000);
    let parts = [sent.to("a")];
    assert!(StreamAppend::described(&parts[0].description()).is_err());

    let expanded = ExpandedBundles::of(&parts).unwrap();
    assert_eq!(expanded.parts(), [sent.add_records(StreamAppend::to("a"))]);
    assert_eq!(expanded.parts()[0].stored_bytes(), parts[0].stored_bytes());
}
