//! Tests of how the table applies, rolls back and saves the steps of transactions. The steps come
//! in any order, as they do after a repair has discarded some of them.

use proptest::prelude::*;

use crate::Lsn;
use crate::streams::StreamSettings;
use crate::streams::names::stream_of_transactional_id;
use crate::streams::operation::transaction::{
    LastConnection, Owner, PendingOffset, ProducerEpoch, TransactionOutcome, TransactionStep,
};
use crate::streams::operation::{Branch, Operation};
use crate::streams::table::{Holes, StreamTable};

const IDS: [&str; 2] = ["x", "y"];
const STREAMS: [&str; 2] = ["a", "b"];

fn apply(table: &mut StreamTable, operation: Operation) {
    let lsn = table.end_lsn();
    table.apply_operation(lsn, &Operation::decode(&operation.encode()).expect("it was encoded"));
    table.advance(lsn.next());
}

fn create(stream: String, branch: Option<Branch>) -> Operation {
    Operation::Create { stream, time_ms: 0, settings: StreamSettings::default(), branch }
}

fn step_of(id: &str, step: TransactionStep) -> Operation {
    Operation::Transaction { id: id.to_owned(), step }
}

fn init(id: &str) -> Operation {
    let current = ProducerEpoch { producer: 7, epoch: 0 };
    let owner = Owner { current, previous: None, timeout_ms: 1, timeline: String::new() };
    step_of(id, TransactionStep::Init(owner))
}

fn apply_choice(table: &mut StreamTable, choice: u8) {
    let id = IDS[usize::from(choice % 2)];
    let stream = STREAMS[usize::from(choice / 2 % 2)].to_owned();
    let Ok(slot) = table.find_slot(&stream) else { return apply(table, create(stream, None)) };
    let lsn = table.end_lsn();
    let end = table.at(slot).next_sequence;
    let connection = LastConnection { leader_epoch: 1, number: lsn.get() };
    let operation = match choice / 4 {
        0 => Operation::delete(&stream_of_transactional_id(id)),
        1 => create(stream_of_transactional_id(id), None),
        2..4 => Operation::delete(&stream),
        4 => create(stream, None),
        5 => {
            let source_id = table.at(slot).id;
            let branch =
                Branch { source_id, next_sequence: 0, last_lsn: Lsn::NONE, copied_bytes: 0 };
            create(format!("branch {lsn}"), Some(branch))
        }
        6 => return table.apply_loss(lsn..lsn.next()),
        7 => Operation::AcceptLoss { end_lsn: lsn.get() },
        8..11 => Operation::Trim { stream, first_sequence: end.saturating_sub(3), first_lsn: 0 },
        11..16 => init(id),
        16..22 => step_of(id, TransactionStep::Begin { time_ms: 7, connection }),
        22..24 => step_of(id, TransactionStep::Reconnect(connection)),
        24..30 => step_of(id, TransactionStep::End(TransactionOutcome::Commit)),
        30..36 => step_of(id, TransactionStep::End(TransactionOutcome::Abort)),
        36..44 => {
            let consumer = format!("c{}", choice % 3);
            let offset = PendingOffset::new(&consumer, end, &lsn.to_string());
            step_of(id, TransactionStep::Offset { stream, offset })
        }
        _ => {
            table.apply_records(slot, lsn, end, [5, 5].into_iter());
            table.advance(lsn.plus(2));
            step_of(id, TransactionStep::Records { stream, count: 2, bytes: 10 })
        }
    };
    apply(table, operation);
}

fn table_of(choices: &[u8]) -> StreamTable {
    let mut table = StreamTable::new(Lsn::FIRST);
    for id in IDS {
        apply(&mut table, create(stream_of_transactional_id(id), None));
        apply(&mut table, init(id));
    }
    for choice in choices {
        apply_choice(&mut table, *choice);
        assert!(table.are_all_shares_open());
    }
    table
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// TRANSACTIONS-1.
    #[test]
    fn no_share_outlives_its_transaction(choices: Vec<u8>) {
        let mut table = table_of(&choices);
        for id in IDS {
            let name = stream_of_transactional_id(id);
            if table.open_transactions(Lsn::NONE).any(|(stream, _)| *stream.name == *name) {
                apply(&mut table, step_of(id, TransactionStep::End(TransactionOutcome::Abort)));
            }
        }
        prop_assert!(table.streams.iter().all(|stream| stream.shares().is_empty()));
        prop_assert_eq!((table.open_transaction_count(), table.share_bytes()), (0, 0));
    }

    /// TABLE-2.
    #[test]
    fn refused_steps_leave_no_trace(kept: Vec<u8>, refused: Vec<u8>) {
        let expected = table_of(&kept);
        let mut table = table_of(&[kept, refused].concat());
        let streams = STREAMS.iter().flat_map(|name| expected.find(name));
        let ids: Vec<Lsn> = streams.map(|stream| stream.id).collect();
        for stream in table.streams_before(&ids, expected.end_lsn()) {
            prop_assert_eq!(Some(&stream), expected.find_by_id(stream.id));
        }
        table.roll_back(expected.end_lsn());
        prop_assert_eq!(&table.transactions, &expected.transactions);
        prop_assert_eq!(table, expected);
    }

    /// TABLE-3.
    #[test]
    fn a_saved_table_has_the_transactions_of_one_lsn(before: Vec<u8>, meanwhile: Vec<u8>) {
        let mut table = table_of(&before);
        table.begin_saving();
        meanwhile.iter().for_each(|choice| apply_choice(&mut table, *choice));
        let mut saved = table.save_head(Lsn::FIRST).unwrap();
        saved.extend(table.save_chunk(u32::MAX, usize::MAX).unwrap().bytes);

        let loaded = StreamTable::read(&mut saved.as_slice()).unwrap().unwrap();
        let expected = table_of(&before);
        prop_assert!(expected.equals_saved(&mut saved.as_slice()).unwrap());
        prop_assert_eq!(&loaded.transactions, &expected.transactions);
        prop_assert_eq!(loaded, expected);
    }
}

/// The id `x` has two open records in the stream `a`.
fn table_with_open_records() -> StreamTable {
    table_of(&[252, 252])
}

/// ENCODING-1.
#[test]
fn a_saved_share_needs_an_open_transaction() {
    let mut table = table_with_open_records();
    table.set_id_state(0, None);
    let error = StreamTable::read(&mut table.into_saved(Lsn::FIRST).as_slice()).unwrap_err();
    assert!(error.to_string().contains("not open"), "{error}");
}

#[test]
fn the_holes_of_aborts_count_only_for_their_own_limit() {
    let mut table = table_with_open_records();
    let lsn = table.end_lsn();
    apply(&mut table, step_of("x", TransactionStep::End(TransactionOutcome::Abort)));
    assert_eq!(table.find("a").unwrap().holes().count(), 2);
    assert_eq!((table.hole_bytes(), table.removal_lsn()), (0, lsn));
    assert_eq!(table.abort_hole_bytes(), 2);
}

/// The table's lock is held while `bytes` is encoded.
#[test]
fn the_holes_of_a_million_aborts_are_saved_outside_the_lock() {
    let mut table = table_with_open_records();
    let holes: Holes = (1..=1_000_000).map(|number| 4 * number..4 * number + 1).collect();
    let slot = table.find_slot("a").unwrap();
    let stream = table.at_mut(slot);
    stream.next_sequence = holes.span().end + 1;
    stream.add_aborted(Lsn::FIRST, &holes);

    table.begin_saving();
    let mut saved = table.save_head(Lsn::FIRST).unwrap();
    loop {
        let chunk = table.save_chunk(u32::MAX, 128 << 10).unwrap();
        assert!(chunk.bytes.len() < 1000);
        chunk.write(&mut saved).unwrap();
        if chunk.is_last {
            break;
        }
    }
    assert!((2_000_000..2_002_000).contains(&saved.len()), "{}", saved.len());
    assert!(saved == table.into_saved(Lsn::FIRST));
}

#[test]
fn an_id_whose_creation_is_lost_still_aborts_its_records() {
    let mut table = StreamTable::new(Lsn::FIRST);
    apply(&mut table, create("a".to_owned(), None));
    apply_choice(&mut table, 252);
    assert_eq!(table.find("a").unwrap().stable_end(), 0);
    apply(&mut table, step_of("x", TransactionStep::End(TransactionOutcome::Abort)));
    assert_eq!(table.find("a").unwrap().holes().count(), 2);
}

#[test]
fn a_scan_visits_no_transactional_id() {
    let mut table = StreamTable::new(Lsn::FIRST);
    let mut expected = Vec::new();
    for number in 0..5000 {
        let name = stream_of_transactional_id(&number.to_string());
        apply(&mut table, create(name.clone(), None));
        if number % 1000 == 0 {
            expected.push(format!("s{number}"));
            apply(&mut table, create(format!("s{number}"), None));
        }
        // The deletions renumber the slots.
        if number % 10 != 0 {
            apply(&mut table, Operation::delete(&name));
        }
        table.settle(table.end_lsn());
    }
    assert!(table.streams.len() < 5000);
    apply(&mut table, create("rolled back".to_owned(), None));
    apply(&mut table, create(stream_of_transactional_id("rolled back"), None));
    table.roll_back_unsettled();

    let slots = table.slots_from(0, usize::MAX).iter();
    let visited: Vec<String> = slots.map(|slot| table.at(*slot).name.to_string()).collect();
    assert_eq!(visited, expected);
}
