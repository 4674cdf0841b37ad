//! The end of a transaction, and what readers and other writers can do until then.

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::{ClientConnection, ConsumerFilter, TransactionFault};
use cairnlog_engine::streams::{
    Command, OptionsChange, ProducerBatch, StreamAppend, TimestampMode,
};

use super::fixture::{Leader, PRODUCER, Producer, Writer, letters, new_stream, records};

#[test]
fn an_end_counts_for_readers_only_when_it_is_committed() {
    let leader = Leader::new();
    let x = leader.start("x");
    leader.run([records("s", "a"), x.send("s", "b"), records("s", "c"), x.offset("s", "g", 1)]);
    leader.submit(x.commit()).unwrap();
    let committed = leader.streams.committed_info("s", &ConsumerFilter::All).0.unwrap();
    assert_eq!((committed.stable_end(), committed.next_of("g")), (1, 0));
    assert_eq!(committed.pending_consumers, ["g"]);
    assert_eq!(leader.stable_text("s"), "a");

    leader.run([x.begin(), x.send("s", "d")]);
    leader.submit(x.abort()).unwrap();
    assert_eq!([leader.stable_text("s"), leader.text("s")], ["abc|", "abc|d"]);
    leader.settle().unwrap();
    assert_eq!(leader.stable_text("s"), "abc||");
}

#[test]
fn an_end_that_the_next_leader_has_replaced_never_counts() {
    let leader = Leader::new();
    let x = leader.start("x");
    leader.run([records("s", "a"), x.send("s", "b")]);
    let before_commit = leader.node.place();
    leader.submit(x.commit()).unwrap();
    leader.node.log().sync().unwrap();

    // The table has not heard of the next leader, whose records get the LSNs of the commit.
    leader.node.replica.follow();
    leader.node.replica.truncate_to(before_commit).unwrap();
    leader.node.lead(2);
    for _ in 0..4 {
        leader.node.append(10);
    }
    leader.node.replica.set_commit_lsn(leader.node.log().end_lsn());
    assert_eq!(leader.stable_text("s"), "a");
}

#[test]
fn a_hole_carries_no_reader_into_an_open_transaction() {
    let leader = Leader::new();
    let [x, y] = ["x", "y"].map(|id| leader.start(id));
    leader.run([records("s", "a"), x.send("s", "b"), y.send("s", "c"), x.abort()]);
    assert_eq!([leader.stable_text("s"), leader.text("s")], ["a", "ac|"]);
}

/// PREFIXSTABLE-1.
#[test]
fn a_stable_page_has_no_record_that_is_aborted_after_its_read() {
    let leader = Leader::new();
    let x = leader.start("x");
    leader.run([records("s", "a"), x.send("s", "b"), records("s", "c")]);
    let (page, _) = leader.streams.read_folder("s", Lsn::FIRST, (10, 1000)).unwrap();
    let stable_part = || {
        let mut kept = page.clone();
        let first_unstable = leader.streams.keep_stable(&mut kept);
        let sequences: Vec<u64> = kept.iter().map(|(_, record)| record.sequence).collect();
        (sequences, first_unstable.map(|(_, record)| record.sequence))
    };
    assert_eq!(stable_part(), (vec![0], Some(1)));
    leader.run([x.abort()]);
    assert_eq!(stable_part(), (vec![0, 2], None));
}

/// STAGING-1.
#[test]
fn after_the_end_only_retries_succeed() {
    let leader = Leader::new();
    let x = leader.start("x");
    let batch = |number| x.send("s", "a").with_batch(ProducerBatch::new(PRODUCER, 0, number, 1));
    leader.run([batch(0), batch(0), x.commit()]);
    let end_lsn = leader.node.log().end_lsn();
    leader.run([batch(0), x.commit()]);
    for late in [batch(1), x.offset("s", "g", 1), x.abort()] {
        assert_eq!(leader.fault(late), TransactionFault::NotOpen);
    }
    assert_eq!(leader.node.log().end_lsn(), end_lsn);
    assert_eq!(leader.stable_text("s"), "a|");
}

/// ENDING-3.
#[test]
fn a_late_end_does_not_tear_the_next_transaction() {
    let leader = Leader::new();
    let x = leader.start("x");
    let over = |leader_epoch, first_number, number| Producer {
        connection: ClientConnection { leader_epoch, first_number, number },
        ..x.clone()
    };
    let [old, new] = [8, 9].map(|number| over(1, 0, number));
    // A late request may also be the one that begins the transaction.
    for [first, second] in [[&old, &new], [&new, &old]] {
        leader.run([new.commit(), first.begin(), second.begin(), new.send("s", "a")]);
        assert_eq!(leader.fault(old.commit()), TransactionFault::OldConnection);
    }

    // The next leader has its own numbers, and distrusts connections from before its term.
    leader.lead_again();
    assert_eq!(leader.fault(over(2, 3, 2).commit()), TransactionFault::OldConnection);
    leader.run([over(2, 3, 3).commit()]);
    assert_eq!(leader.stable_text("s"), "a|a|");
}

/// SUPERSEDING-1.
#[test]
fn the_offset_that_was_sent_last_wins() {
    let leader = Leader::new();
    leader.run([records("s", "abcdefghi")]);
    let [x, y, z] = ["x", "y", "z"].map(|id| leader.start(id));
    let position_after = |parts: Vec<StreamAppend<'_>>| {
        leader.run(parts);
        leader.run([x.begin(), y.begin(), z.begin()]);
        leader.info("s").next_of("g")
    };
    let sent = |producer: &Producer, next| producer.offset("s", "g", next);
    let plain = |next| StreamAppend::to("s").committing("g", next);

    assert_eq!(position_after(vec![sent(&x, 1), plain(5), x.commit()]), 5);
    assert_eq!(position_after(vec![sent(&x, 1), plain(5), sent(&x, 1), x.commit()]), 1);
    assert_eq!(position_after(vec![sent(&x, 2), sent(&y, 3), y.abort(), x.commit()]), 2);
    assert_eq!(position_after(vec![sent(&z, 6), sent(&y, 5), sent(&x, 4), y.commit()]), 5);
    assert_eq!(position_after(vec![z.commit()]), 5);
    assert_eq!(position_after(vec![x.commit()]), 4);
    let repeated = vec![sent(&x, 7), sent(&y, 8), sent(&x, 7), x.commit(), y.commit()];
    assert_eq!(position_after(repeated), 7);
}

#[test]
fn a_request_is_bound_to_the_epoch_of_its_coordinator() {
    let leader = Leader::new();
    let x = leader.start("x");
    let epoch = leader.streams.led();
    leader.run([x.offset("s", "g", 0).led_in(epoch)]);
    leader.lead_again();
    leader.attempt(x.offset("s", "h", 0).led_in(epoch)).unwrap_err();
    assert_eq!(leader.info("s").pending_consumers, ["g"]);
}

#[test]
fn a_transaction_has_nothing_that_an_abort_cannot_take_back() {
    let leader = Leader::new();
    let x = leader.start("x");
    for part in [
        x.send("s", "a").closing(),
        x.send("s", "a").trimming(0),
        x.send("s", "a").marked("1"),
        x.send("s", "a").command(Command::Fence("f"), None),
        x.send("s", "").removing_consumer("g"),
        x.commit().record("a"),
    ] {
        leader.assert_refused(part, "transaction");
    }
    assert_eq!(leader.text("s"), "");
}

#[test]
fn a_stream_closes_only_after_its_markers() {
    let leader = Leader::new();
    let x = leader.start("x");
    leader.run([x.send("s", "a"), records("t", "b"), x.offset("t", "g", 1)]);
    leader.assert_refused(StreamAppend::to("s").closing(), "a transaction is open");
    leader.run([StreamAppend::to("t").closing(), x.commit(), StreamAppend::to("s").closing()]);
    assert_eq!([leader.text("s"), leader.text("t")], ["a|", "b"]);
    assert_eq!(leader.info("t").next_of("g"), 1);
}

#[test]
fn no_option_of_a_stream_refuses_its_marker() {
    let change = OptionsChange::default;
    for options in [
        change().timestamps(TimestampMode::ClientRequire),
        change().timestamps(TimestampMode::Arrival),
        change().uncapped(true),
    ] {
        let leader = Leader::new();
        let x = leader.start("x");
        leader.run([x.send("s", "a"), StreamAppend::to("s").configuring(options)]);
        leader.lead_again();
        leader.time_out();
        assert_eq!(leader.stable_text("s"), "|");
    }
}

#[test]
fn a_branch_inherits_no_open_record() {
    let leader = Leader::new();
    let x = leader.start("x");
    leader.run([records("s", "a"), x.send("s", "b"), records("s", "c")]);
    leader.assert_refused(new_stream("late").branching("s", Some(2)), "a transaction is open");
    leader.run([new_stream("branch").branching("s", None), x.abort()]);
    leader.assert_refused(new_stream("late").branching("s", None), "aborted records");

    leader.run([x.begin(), x.send("s", "d"), x.send("branch", "e")]);
    leader.run([StreamAppend::to("s").deleting(), x.abort()]);
    assert_eq!(leader.stable_text("branch"), "a|");
}

#[test]
fn a_waiting_reader_drops_the_aborted_records_of_its_batch() {
    let leader = Leader::new();
    let x = leader.start("x");
    leader.run_many([records("s", "a"), x.send("s", "b"), records("s", "c")]);
    let mut reader = leader.streams.read_stable("s", 0).unwrap();
    assert_eq!(reader.by_ref().count(), 1);
    leader.run([x.abort()]);
    reader.end_before(leader.info("s").stable_end());
    assert_eq!(letters(reader), "c|");
}
