//! Tests of plans.

use super::Plan;
use crate::Lsn;
use crate::format::envelope::Command;
use crate::streams::append::{BatchForm, StreamAppend};
use crate::streams::operation::settings::StreamSettings;
use crate::streams::table::StreamTable;
use crate::wal::space_use::SpaceUse;

fn plan<'a>(table: &StreamTable, parts: &'a [StreamAppend<'a>]) -> Plan<'a> {
    Plan::build(table, parts, 0, BatchForm::Joint, &|_| unreachable!("no timestamps")).unwrap()
}

#[test]
fn an_append_uses_space_as_its_least_helpful_record_does() {
    let a = || StreamAppend::to("a");
    let b = || StreamAppend::to("b");
    let mut table = StreamTable::new(Lsn::FIRST);
    let creation = [a(), b()].map(|part| part.creating(StreamSettings::default()).record("x"));
    plan(&table, &creation).apply(&mut table, Lsn::FIRST);

    let trim = || a().command(Command::Trim(1), None);
    for (parts, expected) in [
        (vec![], SpaceUse::Takes),
        (vec![a().record("x")], SpaceUse::Takes),
        (vec![a().record(r#"{"operation":"delete","stream":"b"}"#)], SpaceUse::Takes),
        (vec![a().record("x"), b().deleting()], SpaceUse::Takes),
        (vec![b().deleting(), StreamAppend::to_log().record("x")], SpaceUse::Takes),
        (vec![a().closing(), b().deleting()], SpaceUse::Takes),
        (vec![a().command(Command::Fence("t"), None)], SpaceUse::Takes),
        (vec![trim().record("")], SpaceUse::Takes),
        (vec![trim(), b().record("x")], SpaceUse::Takes),
        (vec![a().committing("c", 1), b().deleting()], SpaceUse::Positions),
        (vec![b().deleting(), a().committing("c", 1)], SpaceUse::Positions),
        (vec![a().trimming(1).marked("09")], SpaceUse::Configures),
        (vec![trim()], SpaceUse::Trims),
        (vec![trim().command(Command::Trim(2), None)], SpaceUse::Trims),
        (vec![trim(), b().deleting()], SpaceUse::Trims),
        (vec![a().expecting(1), b().deleting()], SpaceUse::Deletes),
        (vec![StreamAppend::to_log().compacting()], SpaceUse::Compacts),
    ] {
        assert_eq!(plan(&table, &parts).space_use(), expected, "{parts:?}");
    }
}
