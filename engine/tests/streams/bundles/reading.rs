//! Which bundles a merged read passes on as they are stored.

use std::ops::Range;

use cairnlog_engine::disk::Disk as _;
use cairnlog_engine::streams::server::{
    MergeStep, MergeVisitor, StreamBundle, read_merged_batches,
};
use cairnlog_engine::streams::{StreamAppend, StreamLog, StreamRecord, StreamSettings};

use super::{Sent, config, new_log};
use crate::common::Random;
use crate::streams::transactions::fixture::Writer;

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
