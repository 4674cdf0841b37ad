//! Which bundles a merged read passes on as they are stored, and readers that stop inside one.

use std::ops::Range;

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::offline::{SalvagedFromStream, salvage_stream_on};
use cairnlog_engine::streams::server::{
    MergeStep, MergeVisitor, StreamBundle, read_merged_batches,
};
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamRecord, StreamSettings};
use cairnlog_engine::{LogReader, Lsn};
use cairnlog_format::segment::file_name;

use super::{Seen, Sent, bundled_batches, config, new_log};
use crate::common::{Random, sim};
use crate::concurrency::block_on;
use crate::streams::transactions::fixture::{Leader, Writer};

/// Joins consecutive records, and keeps bundles apart.
#[derive(Debug, PartialEq, Eq)]
enum Visited {
    Records(Range<u64>),
    Bundle(Range<u64>),
}

use Visited::{Bundle, Records};

#[derive(Default)]
struct Visits(Vec<Visited>);

impl MergeVisitor for Visits {
    fn visit_record(&mut self, _: usize, record: &StreamRecord, _: bool) -> MergeStep {
        match self.0.last_mut() {
            Some(Records(sequences)) if sequences.end == record.sequence => sequences.end += 1,
            _ => self.0.push(Records(record.sequence..record.sequence + 1)),
        }
        MergeStep::Continue
    }

    fn visit_bundle(&mut self, _: usize, bundle: &StreamBundle, _: bool) -> Option<MergeStep> {
        assert!(bundle.bundle().unpack().is_ok());
        self.0.push(Bundle(bundle.sequences.clone()));
        Some(MergeStep::Continue)
    }
}

fn visits(log: &StreamLog, stream: &str, sequences: Range<u64>) -> Vec<Visited> {
    let mut reader = log.read(stream, sequences.start).unwrap();
    reader.end_before(sequences.end);
    let mut visits = Visits::default();
    assert!(read_merged_batches(&mut [reader], &mut visits).is_empty());
    visits.0
}

/// WHOLEBUNDLE-1.
#[test]
fn a_bundle_is_offered_only_if_each_record_is_read() {
    for hot_bytes_max in [0, 1 << 20] {
        let mut config = config();
        config.hot_bytes_max = hot_bytes_max;
        let (disk, log) = new_log(&config);
        let sent = Sent::new(&mut Random(1), disk.now_ms());
        log.run([sent.add_bundle(sent.to("a")), StreamAppend::to("a").record("x")]);
        log.append_all(&[sent.to("b"), sent.to("a")]).unwrap();

        let all = [Bundle(0..40), Bundle(40..80), Records(80..81), Bundle(81..121)];
        assert_eq!(visits(&log, "a", 0..121), all);
        assert_eq!(visits(&log, "a", 1..120), [Records(1..40), Bundle(40..80), Records(80..120)]);

        let branch = StreamAppend::to("branch").branching("a", Some(79));
        log.run([branch.creating_new(StreamSettings::default()), sent.to("branch")]);
        let branched = [Bundle(0..40), Records(40..79), Bundle(79..119)];
        assert_eq!(visits(&log, "branch", 0..999), branched);

        let producer = log.start("t");
        log.run([sent.to("b").in_transaction(&producer.transaction), producer.abort()]);
        assert_eq!(visits(&log, "b", 0..80), [Bundle(0..40)]);
    }
}

#[test]
fn a_bundle_with_a_removed_record_is_not_offered() {
    let (disk, log) = new_log(&config());
    let mut sent = Sent::new(&mut Random(1), disk.now_ms());
    sent.records[9].key = Some(b"erased".to_vec());
    sent.bundle = super::bundle_of(&sent.records, super::BundleCodec::Zstd).unwrap();
    log.run([sent.to("a")]);
    log.erase_key("a", b"erased").unwrap();
    assert_eq!(visits(&log, "a", 0..40), [Records(0..9), Records(10..40)]);
}

#[test]
fn the_pages_of_a_prefix_end_inside_bundles() {
    let leader = Leader::new();
    leader.node.replica.raise_to_level_10().unwrap();
    assert!(leader.streams.stores_bundles("s"));
    let sent = Sent::new(&mut Random(1), leader.node.disk.now_ms());
    leader.run([sent.to("s"), sent.to("t"), sent.to("s")]);

    let mut paged = Vec::new();
    let mut next_lsn = Lsn::NONE;
    while next_lsn < leader.node.log().end_lsn() {
        let (page, lsn) = leader.streams.read_folder("s", next_lsn, (7, 1 << 20)).unwrap();
        paged.extend(page.iter().map(|(_, record)| Seen::numbered(record)));
        next_lsn = lsn;
    }
    let records = leader.streams.read("s", 0).unwrap();
    assert_eq!(paged.len(), 80);
    assert!(records.map(|record| Seen::numbered(&record.unwrap())).eq(paged));
}

#[test]
fn async_tails_begin_inside_a_bundle() {
    let (disk, log) = new_log(&config());
    let sent = Sent::new(&mut Random(1), disk.now_ms());
    log.run([sent.add_bundle(sent.to("a")), sent.to("a")]);

    let first = log.read("a", 5).unwrap().next().unwrap().unwrap();
    let mut of_stream = log.tail("a", 5).unwrap();
    let mut of_log = log.log().tail(first.record.lsn).unwrap();
    for expected in log.read("a", 5).unwrap() {
        let expected = Seen::numbered(&expected.unwrap());
        let found = block_on(of_stream.next_record_async()).unwrap().unwrap();
        assert_eq!(Seen::numbered(&found), expected);
        assert_eq!(Seen::of(&block_on(of_log.next_record_async()).unwrap().unwrap()), expected.1);
    }
    assert_eq!(of_stream.next_sequence(), 120);
}

#[test]
fn a_consumer_resumes_inside_a_bundle() {
    let (disk, log) = new_log(&config());
    let sent = Sent::new(&mut Random(1), disk.now_ms());
    log.run([sent.to("a")]);
    assert_eq!(bundled_batches(&log), 1);
    let records = log.read("a", 0).unwrap();
    let all: Vec<Seen> = records.map(|found| Seen::of(&found.unwrap().record)).collect();
    log.log().consumer("mailer").unwrap().commit(all[5].lsn).unwrap();
    log.close().unwrap();
    disk.restart_losing_all();

    let reader = LogReader::open_on(sim(&disk)).unwrap();
    for index in [5, 6] {
        let mut mailer = reader.consumer("mailer").unwrap();
        assert_eq!(Seen::all(reader.iter(mailer.next_lsn()..).unwrap()), all[index..]);
        mailer.commit(all[index + 1].lsn).unwrap();
    }
}

#[test]
fn a_salvage_loses_only_the_damaged_bundle() {
    let mut config = config();
    config.parity = false;
    let (disk, log) = new_log(&config);
    let sent = [1, 2, 3].map(|seed| Sent::new(&mut Random(seed), disk.now_ms()));
    for one in &sent {
        log.run([one.to("a")]);
    }
    assert_eq!(bundled_batches(&log), 3);
    let records = log.read("a", 0).unwrap();
    let mut expected: Vec<_> = records.map(|found| Seen::numbered(&found.unwrap())).collect();
    expected.retain(|(sequence, _)| !(40..80).contains(sequence));
    log.close().unwrap();
    disk.restart_losing_all();

    let body = sent[1].bundle.body();
    let segment = disk.read_file(&file_name(1));
    let offset = segment.windows(body.len()).position(|part| part == body).unwrap();
    disk.flip_bit(&file_name(1), offset as u64 * 8);

    let mut salvaged = Vec::new();
    let mut losses = Vec::new();
    for found in salvage_stream_on(&disk, "a").unwrap().unwrap() {
        match found.unwrap() {
            SalvagedFromStream::Record(record) => salvaged.push(Seen::numbered(&record)),
            SalvagedFromStream::Lost(sequences) => losses.push((sequences.start, sequences.end)),
            SalvagedFromStream::Unknown(lsns) => panic!("{lsns:?} are unknown"),
        }
    }
    assert_eq!(losses, [(40, 80)]);
    assert_eq!(salvaged, expected);
}
