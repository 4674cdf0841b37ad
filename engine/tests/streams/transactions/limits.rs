//! STAGING-2: a limit refuses records and offsets when they arrive, and never the end.

use cairnlog_engine::Config;
use cairnlog_engine::streams::server::{TransactionFault, TransactionQuery};
use cairnlog_engine::streams::{StreamAppend, StreamError};

use super::fixture::{Leader, PRODUCER, Producer, Writer, init, new_stream, records};
use crate::common::config_of;

fn names(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("n{number}")).collect()
}

fn large_leader() -> Leader {
    Leader::with(Config::with_segment_bytes(32 << 20))
}

fn leader_with_hole_limit(bytes_max: u64) -> Leader {
    let mut config = config_of(1 << 20);
    config.abort_hole_bytes_max = bytes_max;
    Leader::with(config)
}

/// HOLELIMIT-1.
#[test]
fn aborts_stop_at_the_limit_for_holes_until_a_trim() {
    let leader = leader_with_hole_limit(160);
    let [x, y] = ["x", "y"].map(|id| leader.start(id));
    leader.run([y.send("t", "c")]);
    // Each hole takes 2 bytes, and so does the open record of `y`.
    for _ in 0..89 {
        leader.run([x.send("s", "a"), x.abort(), x.begin(), records("s", "k")]);
    }
    for stream in ["s", "t"] {
        leader.assert_refused(x.send(stream, "a"), "limit of 160 bytes");
    }
    leader.run([records("s", "k"), x.offset("s", "g", 1), x.commit(), y.abort(), x.begin()]);
    assert_eq!(leader.text("s"), "|k".repeat(89) + "k");
    assert_eq!(leader.text("t"), "|");
    leader.lead_again();
    leader.assert_refused(x.send("s", "a"), "\"s\" has 178 of them");

    leader.run([StreamAppend::to("s").trimming(3 * 88), x.send("s", "b"), x.commit()]);
    assert_eq!(leader.stable_text("s"), "|kkb|");
}

/// HOLELIMIT-2. The ranges of an open transaction count like holes.
#[test]
#[ignore = "slow"]
fn streams_with_many_holes_are_refused_first() {
    let leader = leader_with_hole_limit(64 << 10);
    let [x, y] = ["x", "y"].map(|id| leader.start(id));
    leader.run_many((0..32 << 10).flat_map(|_| [x.send("s", "a"), records("s", "k")]));
    leader.assert_refused(x.send("s", "a"), "\"s\" has 65536 of them");
    leader.run([x.abort(), y.send("t", "a"), y.abort(), y.begin(), y.send("t", "b"), y.commit()]);
    leader.run([y.begin()]);
    leader.assert_refused(y.send("s", "a"), "\"s\" has 65536 of them");
    assert_eq!(leader.stable_text("s"), "k".repeat(32 << 10) + "|");
    assert_eq!(leader.stable_text("t"), "|b|");
}

#[test]
fn the_largest_transaction_still_ends() {
    // JSON needs six bytes for each of these characters.
    let metadata = "\u{1}".repeat(200);
    for has_offsets in [false, true] {
        let leader = Leader::new();
        let x = leader.start("x");
        let names = names(2000);
        let refused = names.iter().find_map(|name| {
            leader.run([new_stream(name)]);
            let offset = x.send(name, "").committing_with("g", 0, &metadata);
            leader.attempt(if has_offsets { offset } else { x.send(name, "a") }).err()
        });
        assert!(refused.unwrap().to_string().contains("the markers and offsets"));
        leader.run([x.commit()]);
        if has_offsets {
            assert_eq!(leader.info("n0").consumers[0].metadata, metadata);
        } else {
            assert_eq!(leader.stable_text("n0"), "a|");
        }
    }
}

#[test]
fn a_commit_may_exceed_the_limit_for_consumers() {
    let leader = large_leader();
    let x = leader.start("x");
    let names = names(2000);
    leader.run_many(names[..1000].iter().map(|name| x.offset("s", name, 0)));
    leader.assert_refused(x.offset("s", "g", 0), "limit of 1000 offsets");
    leader.run_many(names[1000..].iter().map(|name| StreamAppend::to("s").committing(name, 0)));
    leader.run([x.commit(), x.begin()]);
    assert_eq!(leader.info("s").consumers.len(), 2000);
    assert_eq!(leader.attempt(x.offset("s", "g", 0)), Err(StreamError::TooManyConsumers(1000)));
}

#[test]
fn a_transaction_has_up_to_10_000_streams_and_all_share_a_bound_of_memory() {
    let leader = large_leader();
    let [x, y, z] = ["x", "y", "z"].map(|id| leader.start(id));
    let names = names(10_000);
    leader.run_many(
        names.iter().flat_map(|name| [new_stream(name), x.send(name, "a"), y.send(name, "b")]),
    );
    leader.assert_refused(x.send("s", "a"), "limit of 10000 streams");
    let refused = names.iter().find_map(|name| leader.submit(z.send(name, "c")).err());
    assert!(refused.unwrap().to_string().contains("limit of 32 MiB"));
    leader.run([x.commit(), y.abort(), z.send("s", "c")]);
    assert_eq!(leader.stable_text("n9999"), "a||");
}

#[test]
fn a_stream_has_up_to_10_000_open_transactions() {
    let leader = Leader::with(config_of(1 << 20));
    leader.run_many(names(10_000).iter().flat_map(|id| {
        let producer = Producer::new(id, 0);
        [init(id, PRODUCER), producer.begin(), producer.send("s", "a")]
    }));
    let x = leader.start("x");
    leader.assert_refused(x.send("s", "b"), "limit of 10000 transactions");
    leader.run([Producer::new("n0", 0).commit(), x.send("s", "b")]);
    assert_eq!(leader.stable_text("s"), "a");
}

#[test]
#[ignore = "slow"]
fn the_id_that_was_idle_longest_makes_room() {
    let leader = Leader::with(config_of(1 << 20));
    let [open, used, idle] = ["open", "used", "idle"].map(|id| leader.start(id));
    leader.run([open.send("s", "a"), idle.commit(), StreamAppend::to("t").deleting()]);
    let names = names(102_000);
    leader.run_many(names[..3000].iter().map(|id| init(id, PRODUCER)));
    leader.run([used.commit()]);
    leader.run_many(names[3000..].iter().map(|id| init(id, PRODUCER)));

    let (ids, _) = leader.streams.transactions(&TransactionQuery::After(String::new()), usize::MAX);
    assert_eq!(ids.len(), 100_000);
    assert_eq!(leader.fault(idle.begin()), TransactionFault::UnknownProducer);
    leader.run([used.begin(), open.commit()]);
    assert_eq!(leader.stable_text("s"), "a|");
    assert_eq!(leader.streams.info("t").0, Err(StreamError::Deleted("t".to_owned())));
}
