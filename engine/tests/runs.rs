//! `Records::next_runs` returns the producers of each batch.

use cairnlog_engine::errors::ReadError;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Log, Lsn, LsnRange};

use crate::common::{config, sim};

/// Consecutive records of one producer.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Run {
    producer_id: u128,
    first_sequence: u64,
    lsns: LsnRange,
}

/// Reads the runs of a range.
fn runs(log: &Log, range: LsnRange) -> Result<Vec<Run>, ReadError> {
    let mut records = log.iter(range)?;
    let mut found = Vec::new();
    while let Some((lsns, runs)) = records.next_runs()? {
        assert!(lsns.start < lsns.end && lsns.end == records.next_lsn());
        for run in runs {
            let first = lsns.start.plus(run.first_record.into());
            let end = first.plus(run.record_count.into());
            assert!(end <= lsns.end);
            found.push(Run {
                producer_id: run.producer_id,
                first_sequence: run.first_sequence,
                lsns: first..end,
            });
        }
    }
    Ok(found)
}

/// The batches come from memory, from sealed segments and from the last one.
#[test]
fn producer_runs_are_read_batch_by_batch() {
    for hot_bytes_max in [0, 8 << 20] {
        let mut config = config();
        config.hot_bytes_max = hot_bytes_max;
        let (log, _) = Log::open_on(sim(&SimDisk::new(7)), config).expect("a new log");
        let mut expected: Vec<Run> = Vec::new();
        let mut next = [0, 1 << 40];
        for step in 0..300_usize {
            let records = vec![vec![1; step % 1000]; 1 + step % 3];
            let count = records.len() as u64;
            let who = step % 2;
            if step % 5 == 0 {
                log.append_batch(&records).expect("nothing fails");
                continue;
            }
            let id = who as u128 + 1;
            let ticket = log.submit_batch_as(id, next[who], &records).expect("space");
            let lsns = ticket.lsns_if_durable();
            ticket.wait().expect("nothing fails");
            expected.push(Run { producer_id: id, first_sequence: next[who], lsns });
            next[who] += count;
        }
        assert!(log.stats().segments > 2, "sealed ones too");
        let end = log.end_lsn();
        assert_eq!(runs(&log, Lsn::FIRST..end).expect("they can be read"), expected);
        // The range may start at the start of a batch. A batch that is only partly in the range is
        // left out.
        let middle = &expected[expected.len() / 2].lsns;
        let later = expected.iter().filter(|run| run.lsns.start >= middle.start);
        let found = runs(&log, middle.start..end).expect("they can be read");
        assert_eq!(found, later.cloned().collect::<Vec<_>>());
        let is_long = |run: &&Run| run.lsns.end > run.lsns.start.next();
        let last = &expected.iter().rfind(is_long).expect("there are many").lsns;
        let cut = runs(&log, Lsn::FIRST..Lsn::new(last.end.get() - 1)).expect("they can be read");
        assert_eq!(cut.last().map(|run| run.lsns.end <= last.start), Some(true));
    }
}

/// A batch is returned once, also if some of its records were read before.
#[test]
fn the_rest_of_a_batch_is_skipped() {
    for hot_bytes_max in [0, 8 << 20] {
        let mut config = config();
        config.hot_bytes_max = hot_bytes_max;
        let (log, _) = Log::open_on(sim(&SimDisk::new(7)), config).expect("a new log");
        for _ in 0..2 {
            log.append_batch(&["one", "two", "three"]).expect("nothing fails");
        }
        for read in 1..=3 {
            let mut records = log.iter(..).expect("it starts there");
            for _ in 0..read {
                records.next_record().expect("it is whole").expect("there are three");
            }
            let (lsns, _) = records.next_runs().expect("it is whole").expect("the second batch");
            assert_eq!(lsns, Lsn::new(4)..Lsn::new(7), "after {read} records");
            assert_eq!(records.next_runs().expect("it is the end"), None);
        }
    }
}
