//! Tests of the table.

use proptest::prelude::*;

use super::*;
use crate::streams::append::{BatchForm, Plan, StreamAppend};
use crate::streams::names::{LOSS_NOTE, TEXT_NOTE};
use crate::streams::operation::Operation;
use crate::streams::operation::options::OptionsChange;
use crate::streams::operation::remove::Remove;
use crate::streams::operation::settings::StreamSettings;
use crate::streams::operation::{Branch, ProducerBatch};

impl PartialEq for StreamTable {
    /// Compares what checkpoints contain, and checks the derived indexes.
    fn eq(&self, other: &StreamTable) -> bool {
        let streams = |table: &StreamTable| -> Vec<Stream> {
            let streams = table.streams.iter().filter(|stream| !stream.is_deleted);
            streams.map(|stream| Stream { deadline_lsn: stream.id, ..stream.clone() }).collect()
        };
        let rest =
            |table: &StreamTable| serde_json::to_string(&table.metadata).expect("it is JSON");
        for table in [self, other] {
            let limited = table.streams.iter().filter(|one| !one.is_deleted && one.has_limits());
            assert!(table.limited_from(Lsn::NONE).eq(limited));
            let mut hole_bytes = HoleBytes::default();
            let mut abort_hole_bytes = 0;
            for stream in streams(table) {
                hole_bytes += stream.limited_hole_bytes();
                abort_hole_bytes += stream.abort_hole_bytes();
            }
            assert_eq!(table.hole_bytes, hole_bytes);
            assert_eq!(table.abort_hole_bytes(), abort_hole_bytes);
            let producers = streams(table).into_iter().map(|one| one.batch_producer_count());
            assert_eq!(table.batch_producer_count(), producers.sum::<usize>());
            assert_eq!(table.consumed, ConsumedSlots::of(&table.streams));
            assert_eq!(table.scanned_slots, scanning::scanned_slots_of(&table.streams));
            let consumed = table.streams.iter().skip(1);
            let consumed = consumed.filter(|one| one.consumers.get("c1").is_some());
            assert!(table.consumed_from("c1", 1).eq(consumed));
        }
        self.end_lsn == other.end_lsn
            && rest(self) == rest(other)
            && streams(self) == streams(other)
    }
}

/// A change, and the number of records that it takes.
fn apply(table: &mut StreamTable, choice: u8) {
    let lsn = table.end_lsn();
    let stream = format!("s{}", choice % 5);
    if matches!(table.find(&stream), Err(StreamError::LeftToBranches(_))) {
        return;
    }
    let known = table.find_slot(&stream).map(|slot| (slot, table.at(slot).clone()));
    let operation = match (choice / 5 % 8, &known) {
        (_, Err(_)) => {
            let settings = StreamSettings::default()
                .retain_bytes(Some(50).filter(|_| choice.is_multiple_of(2)));
            let source = table.find(&format!("s{}", choice % 7 % 5)).ok();
            let branch = source.filter(|_| !choice.is_multiple_of(3)).map(|source| Branch {
                source_id: source.id,
                next_sequence: source.first_sequence.midpoint(source.next_sequence),
                last_lsn: source.id,
                copied_bytes: 0,
            });
            Operation::Create { stream, time_ms: lsn.get(), settings, branch }
        }
        (0, _) => Operation::Delete { stream, is_expired: choice.is_multiple_of(2) },
        (1, Ok((_, found))) if choice > 80 => remove_from(found, lsn),
        (1, _) => Operation::Close { stream },
        (2, Ok((_, found))) => {
            let first_sequence = found.first_sequence.midpoint(found.next_sequence);
            Operation::Trim { stream, first_sequence, first_lsn: found.last_lsn.get().max(1) }
        }
        (3, _) => {
            table.apply_loss(lsn..lsn.plus(3));
            return;
        }
        (4, _) if lsn.get().is_multiple_of(3) => Operation::AcceptLoss { end_lsn: lsn.get() },
        (4, _) if lsn.get() % 3 == 1 => Operation::Expire { timeline: lsn.to_string() },
        (4, _) if lsn.get().is_multiple_of(5) => Operation::Renew { stream },
        (4, _) if choice > 220 => Operation::ForgetProducers { stream, producers: vec![1, 9] },
        (4, _) if choice > 127 => {
            let batch = ProducerBatch { producer: lsn.get() % 2, epoch: 0, number: 0, records: 1 };
            Operation::ProduceBatch { stream, batch, first_sequence: lsn.get(), time_ms: 7 }
        }
        (4, _) => {
            let producer = format!("p{}", choice % 2);
            let epoch = 0;
            let number = lsn.get();
            Operation::Produce { stream, producer, epoch, number, records: 1, time_ms: 7 }
        }
        (5, _) => {
            let consumer = format!("c{}", lsn.get() % 3);
            let next = Some(lsn.get() % 2);
            let stream = Some(stream).filter(|_| !choice.is_multiple_of(3));
            // The clock goes on by 20 days each time.
            let time_ms = lsn.get() * 20 * 24 * 3600 * 1000;
            let metadata = "m".repeat(usize::from(choice % 2));
            Operation::Commit {
                consumer,
                stream,
                next: next.filter(|next| *next > 0),
                time_ms,
                metadata,
            }
        }
        (_, Ok((slot, found))) => {
            table.apply_records(*slot, lsn, found.next_sequence, [5, 5].into_iter());
            table.advance(lsn.plus(2));
            return;
        }
    };
    table.apply_operation(lsn, &operation);
    table.advance(lsn.next());
}

fn remove_from(stream: &Stream, lsn: Lsn) -> Operation {
    let start = lsn.get() % 3;
    let ranges = Holes::from_iter([start..start + 1, 4..6]);
    Operation::Remove(Remove { ranges, cleaned: Some(6), ..Remove::new(&stream.name, stream.id) })
}

fn save(table: &mut StreamTable, mut between: impl FnMut(&mut StreamTable)) -> Vec<u8> {
    table.begin_saving();
    between(table);
    let mut bytes = table.save_head(Lsn::FIRST).expect("nothing was taken back");
    loop {
        between(table);
        let chunk = table.save_chunk(2, usize::MAX).expect("nothing was taken back");
        bytes.extend(chunk.bytes);
        if chunk.is_last {
            return bytes;
        }
    }
}

fn read(bytes: &[u8]) -> StreamTable {
    StreamTable::read(&mut &*bytes).expect("it was saved").expect("it is a table")
}

fn table_of(choices: &[u8]) -> StreamTable {
    let mut table = StreamTable::new(Lsn::FIRST);
    choices.iter().for_each(|choice| apply(&mut table, *choice));
    table
}

#[test]
fn a_loss_is_noted_in_the_stored_tokens() {
    let names = ["__cairnlog/access/bi", "__cairnlog/basins/bi"];
    let with_notes = || {
        let mut table = StreamTable::new(Lsn::FIRST);
        for name in names {
            let lsn = table.end_lsn();
            let stream = name.to_owned();
            let settings = StreamSettings::default();
            let create =
                Operation::Create { stream: stream.clone(), time_ms: 1, settings, branch: None };
            table.apply_operation(lsn, &create);
            let options = OptionsChange::default().note(TEXT_NOTE, "{}");
            table.apply_operation(lsn.next(), &Operation::Configure { stream, options });
            table.advance(lsn.plus(2));
        }
        table
    };
    let losses = |table: &StreamTable| {
        names.map(|name| table.find(name).unwrap().options().notes.get(LOSS_NOTE).cloned())
    };

    let mut replayed = with_notes();
    replayed.apply_loss(Lsn::new(5)..Lsn::new(7));
    assert_eq!(losses(&replayed), [Some("7".to_owned()), None]);

    // This table has seen the records before they were lost.
    let mut complete = with_notes();
    for table in [&mut replayed, &mut complete] {
        table.advance(Lsn::new(9));
        table.apply_operation(Lsn::new(9), &Operation::AcceptLoss { end_lsn: 9 });
        table.advance(Lsn::new(10));
        assert_eq!(losses(table), [Some("9".to_owned()), None]);
    }
    replayed.roll_back(Lsn::new(5));
    assert_eq!(losses(&replayed), [None, None]);
}

#[test]
fn tiering_raises_the_bounds_that_are_too_low() {
    let mut table = StreamTable::new(Lsn::FIRST);
    for name in ["low", "high"] {
        let lsn = table.end_lsn();
        let settings = StreamSettings::default();
        let stream = name.to_owned();
        table.apply_operation(
            lsn,
            &Operation::Create { stream, time_ms: 1, settings, branch: None },
        );
        let slot = table.find_slot(name).unwrap();
        table.apply_records(slot, lsn.next(), 0, [5, 5].into_iter());
        table.advance(lsn.plus(3));
    }
    // This trim leaves the bound at the removed record.
    let trim = Operation::Trim { stream: "low".to_owned(), first_sequence: 1, first_lsn: 0 };
    table.apply_operation(Lsn::new(7), &trim);
    table.apply_operation(Lsn::new(8), &Operation::Tier { oldest_lsn: Some(Lsn::new(3)) });
    table.advance(Lsn::new(9));

    let bounds =
        |table: &StreamTable| ["low", "high"].map(|name| table.find(name).unwrap().first_lsn.get());
    assert_eq!(bounds(&table), [3, 5]);
    table.roll_back(Lsn::new(8));
    assert_eq!(bounds(&table), [2, 5]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// TABLE-2.
    #[test]
    fn refused_records_leave_no_trace(kept: Vec<u8>, refused: Vec<u8>) {
        let mut table = table_of(&kept);
        table.settle(table.end_lsn());
        let end_lsn = table.end_lsn();
        refused.iter().for_each(|choice| apply(&mut table, *choice));
        table.roll_back(end_lsn);
        prop_assert_eq!(table.unsettled(), 0);
        prop_assert_eq!(&table, &table_of(&kept));
        // Its names and slots are as before too.
        [7, 3, 100, 51].into_iter().for_each(|choice| apply(&mut table, choice));
        let all = [&kept[..], &[7, 3, 100, 51]].concat();
        prop_assert_eq!(table, table_of(&all));
    }

    /// TABLE-3.
    #[test]
    fn a_saved_table_is_that_of_one_lsn(before: Vec<u8>, meanwhile: Vec<u8>) {
        let mut table = table_of(&before);
        let mut choices = meanwhile.iter();
        let bytes = save(&mut table, |table| {
            choices.next().into_iter().for_each(|choice| apply(table, *choice));
        });
        prop_assert_eq!(read(&bytes), table_of(&before));
    }

    /// ENCODING-1.
    #[test]
    fn any_bytes(choices: Vec<u8>, at: usize, byte: u8) {
        let mut bytes = save(&mut table_of(&choices), |_| ());
        let at = at % bytes.len();
        bytes[at] = byte;
        let _ = StreamTable::read(&mut &*bytes);
        let _ = StreamTable::read(&mut &bytes[..at]);
    }
}

/// TABLE-1. A leader takes each append, and a follower the runs of whole batches.
#[test]
fn a_table_does_not_depend_on_how_records_are_grouped() {
    let table_of = |groups: &[usize]| {
        let mut table = StreamTable::new(Lsn::FIRST);
        let settings = StreamSettings::default().retain_bytes(100);
        let stream = "a".to_owned();
        let create = Operation::Create { stream, time_ms: 0, settings, branch: None };
        table.apply_operation(Lsn::FIRST, &create);
        let mut sequence = 0;
        for group in groups {
            let lsn = Lsn::new(2 + sequence);
            table.apply_records(0, lsn, sequence, std::iter::repeat_n(7, *group));
            sequence += *group as u64;
            table.advance(lsn.plus(*group as u64));
        }
        table
    };
    assert_eq!(table_of(&[60]), table_of(&[1; 60]));
    assert_eq!(table_of(&[60]), table_of(&[7, 40, 13]));
}

/// Older versions created streams with every name.
#[test]
fn a_stream_with_a_reserved_name_stays_usable() {
    let mut table = StreamTable::new(Lsn::FIRST);
    let settings = StreamSettings::default();
    let stream = "__cairnlog/notes".to_owned();
    let create = Operation::Create { stream, time_ms: 0, settings: settings.clone(), branch: None };
    let append = [StreamAppend::to("__cairnlog/notes").creating(settings).record("a plum")];
    let refused = |table: &StreamTable| {
        Plan::build(table, &append, 0, BatchForm::Joint, &|_| unreachable!("no timestamps")).err()
    };
    assert!(matches!(refused(&table), Some(StreamError::Name(_))));
    table.apply_operation(Lsn::FIRST, &create);
    assert_eq!(refused(&table), None);
}

#[test]
fn deleted_streams_leave_memory() {
    let mut table = StreamTable::new(Lsn::FIRST);
    for n in 0..5000_u64 {
        let stream = format!("{n}");
        let settings = StreamSettings::default();
        let lsn = table.end_lsn();
        table.apply_operation(
            lsn,
            &Operation::Create { stream: stream.clone(), time_ms: 0, settings, branch: None },
        );
        if n % 10 > 0 {
            table.apply_operation(lsn.next(), &Operation::delete(&stream));
        }
        table.advance(lsn.plus(2));
        // The last ones may still leave the log.
        table.settle(Lsn::new(table.end_lsn().get().saturating_sub(100)));
    }
    assert!(table.len() == 500 && table.streams.len() <= 2024 + 1, "{}", table.streams.len());
    assert!(table.list("", None, 1000).all(|s| table.find(&s.name).unwrap().id == s.id));
    assert_eq!(
        table.slot_of(table.find("4990").unwrap().id),
        Some(table.find_slot("4990").unwrap())
    );
    // Each stream has taken two LSNs.
    table.roll_back(Lsn::new(1 + 2 * 4965));
    let is_there = |name: &str| table.find(name).is_ok_and(|found| *found.name == *name);
    assert!(is_there("4960") && !is_there("4970") && !is_there("4964"));
    assert_eq!(table.len(), 497);
}

#[test]
fn consumers_count_towards_the_slots_of_one_lock() {
    let mut table = StreamTable::new(Lsn::FIRST);
    let mut operations = Vec::new();
    for name in ["a", "b", "c", "d"] {
        let stream = name.to_owned();
        let settings = StreamSettings::default();
        operations.push(Operation::Create { stream, time_ms: 1, settings, branch: None });
    }
    for number in 0..5 {
        let consumer = format!("c{number}");
        let stream = Some("a".to_owned());
        operations.push(Operation::Commit {
            consumer,
            stream,
            next: Some(1),
            time_ms: 1,
            metadata: String::new(),
        });
    }
    for operation in operations {
        let lsn = table.end_lsn();
        table.apply_operation(lsn, &operation);
        table.advance(lsn.next());
    }

    assert_eq!(table.slots_from(0, 2).len(), 1);
    assert_eq!(table.slots_from(1, 2).len(), 2);
    assert_eq!(table.slots_from(3, 2).len(), 1);
    assert!(table.slots_from(4, 2).is_empty());
}

#[test]
fn equal_options_are_stored_once() {
    let mut table = StreamTable::new(Lsn::FIRST);
    for (stream, text) in [("a", "same"), ("b", "other"), ("c", "same")] {
        let stream = stream.to_owned();
        let settings = StreamSettings::default();
        let create =
            Operation::Create { stream: stream.clone(), time_ms: 1, settings, branch: None };
        let options = OptionsChange::default().note("n", text);
        for operation in [create, Operation::Configure { stream, options }] {
            let lsn = table.end_lsn();
            table.apply_operation(lsn, &operation);
            table.advance(lsn.next());
        }
    }
    let loaded = read(&save(&mut table, |_| ()));
    for table in [&table, &loaded] {
        let [a, b, c] = ["a", "b", "c"].map(|name| table.find(name).unwrap().options());
        assert!(std::ptr::eq(a, c) && a != b);
    }
}

#[test]
#[should_panic(expected = "TABLE-2")]
fn a_rollback_of_settled_changes_is_stopped() {
    let mut table = table_of(&[0]);
    table.settle(table.end_lsn());
    table.roll_back(Lsn::FIRST);
}

#[test]
#[should_panic(expected = "TABLE-4")]
fn a_deletion_of_the_wrong_stream_is_stopped() {
    let mut table = table_of(&[0, 1]);
    table.insert_name("s0".into(), 1);
    table.apply_operation(table.end_lsn(), &Operation::delete("s0"));
}

#[test]
#[should_panic(expected = "TABLE-5")]
fn an_outdated_plan_is_stopped() {
    let mut table = table_of(&[0]);
    let append = [StreamAppend::to("s0").record("a plum")];
    let mut plan =
        Plan::build(&table, &append, 0, BatchForm::Joint, &|_| unreachable!("no timestamps"))
            .unwrap();
    plan.apply(&mut table, Lsn::new(2));
    plan.apply(&mut table, Lsn::new(3));
}

/// A checkpoint may be ahead of its log, and a batch may have any sequence numbers.
#[test]
fn stored_numbers_reach_no_assertion() {
    let saved = table_of(&[0, 30, 30, 10]).into_saved(Lsn::FIRST);
    let mut table = read(&saved);
    assert_eq!(table.find("s0").unwrap().sequences(), 2..4);

    table.apply_records(0, Lsn::new(2), 0, [5].into_iter());
    let trim = Operation::Trim { stream: "s0".to_owned(), first_sequence: u64::MAX, first_lsn: 0 };
    table.apply_operation(Lsn::new(2), &trim);
    table.roll_back(Lsn::new(2));
    assert_eq!(table.find("s0").unwrap().sequences(), 2..4);
}

/// Otherwise the stream seems to have lost records when the log drops the segment of its creation.
#[test]
fn a_stream_that_begins_with_a_hole_needs_the_log_from_its_first_record() {
    let mut table = table_of(&[0]);
    for lsn in [100, 200].map(Lsn::new) {
        table.advance(lsn);
        let append = [StreamAppend::to("s0").leaving_hole(5).record("a plum")];
        let mut plan =
            Plan::build(&table, &append, 0, BatchForm::Joint, &|_| unreachable!("no timestamps"))
                .unwrap();
        plan.apply(&mut table, lsn);
        assert_eq!(table.find("s0").unwrap().needed_lsn(), Some(Lsn::new(100)));
    }
}
