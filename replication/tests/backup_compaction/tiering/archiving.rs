//! The archived end passes only what the backup has, and a node drops nothing after it.

use cairnlog_backup::{ArchiveReading, Archiver, MemoryStore, Object, Store, read_manifest};
use cairnlog_engine::answers::DropReason;
use cairnlog_engine::cold::{Archived, ColdAccess};
use cairnlog_engine::sim::PowerCut;
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::{Config, Lsn};

use super::node::{
    LINEAGE_ID, Node, config, copy_of, corrupt, creating, files_of, open_leader, set_index,
};
use super::query::Query;
use crate::backup_compaction::hooked;

const READINGS: [ArchiveReading; 3] =
    [ArchiveReading::IndexOnly, ArchiveReading::Download, ArchiveReading::DownloadAndIndex];

/// A node with five segments of the stream `s`, all in its backup. None was read back.
fn copied_node(config: Config) -> Node {
    let node = Node::new(config);
    node.fill("s", 5);
    node.checkpoint();
    node.copy();
    node
}

fn objects_of(node: &Node) -> Vec<Object> {
    read_manifest(&*node.memory).unwrap().spans.remove(0).objects
}

/// The end of the segment with this number.
fn end_of_segment(node: &Node, number: u64) -> Lsn {
    let ends = node.log().segment_ends(Lsn::FIRST, 1000);
    ends.iter().find(|end| end.segment == number).unwrap().lsn
}

fn end_of_sealed(node: &Node) -> Lsn {
    node.log().segment_ends(Lsn::FIRST, 1000).last().unwrap().lsn
}

/// An error leaves the archived end where it was.
fn reached_in(node: &Node, store: &dyn Store, reading: ArchiveReading) -> Lsn {
    node.archived_end_in(store, reading).unwrap_or(Lsn::FIRST)
}

/// Gives retention and the removal of dead segments several rounds, over some days.
fn pass_days(node: &Node) {
    for _ in 0..4 {
        node.disk.pass_ms(2 * 24 * 3600 * 1000);
        node.checkpoint();
        node.streams.drop_dead();
    }
}

#[track_caller]
fn assert_has_all_records(node: &Node) {
    let read = Query::Read { stream: "s".to_owned(), sequence: 0, records_max: usize::MAX };
    assert_eq!(read.ask(node, ColdAccess::Wait).unwrap().len(), 10);
}

/// ARCHIVER-2.
#[test]
fn an_object_is_archived_only_after_somebody_has_read_it() {
    let node = copied_node(config());
    let reached = |reading| node.archived_end_in(&*node.memory, reading).unwrap();
    assert_eq!(reached(ArchiveReading::IndexOnly), Lsn::FIRST);
    assert_eq!(reached(ArchiveReading::Download), end_of_sealed(&node));
    assert!(files_of(&node.memory, "index/").is_empty());
    assert_eq!(reached(ArchiveReading::DownloadAndIndex), end_of_sealed(&node));
    assert_eq!(reached(ArchiveReading::IndexOnly), end_of_sealed(&node));

    // The backup lacks the end of the next segment.
    let copied_lsn = end_of_sealed(&node);
    node.fill("s", 2);
    assert!(end_of_sealed(&node) > copied_lsn);
    assert_eq!(reached(ArchiveReading::DownloadAndIndex), copied_lsn);
}

#[test]
fn the_archived_end_stops_before_an_object_that_cannot_be_read() {
    let node = copied_node(config());
    let name = objects_of(&node).iter().find(|object| object.end.segment == 3).unwrap().name();
    let limit_lsn = end_of_segment(&node, 2);
    let missing = copy_of(&node.memory);
    missing.delete(&name).unwrap();
    let corrupted = copy_of(&node.memory);
    corrupt(&*corrupted, &name);
    let unreachable = hooked(&node.store(), move |_, requested, _| requested != name);
    let stores: [&dyn Store; 3] = [&*missing, &*corrupted, &*unreachable];
    for store in stores {
        // The second round finds what the first one has put into the index.
        for reading in [READINGS, READINGS].concat() {
            assert!(reached_in(&node, store, reading) <= limit_lsn, "{reading:?}");
        }
    }
}

#[test]
fn an_entry_of_the_index_does_not_vouch_for_another_object() {
    let node = copied_node(config());
    let other = diverged_node();
    set_index(&node.memory, &files_of(&other.memory, "index/"));
    assert_eq!(reached_in(&node, &*node.memory, ArchiveReading::IndexOnly), Lsn::FIRST);
}

/// Like [`copied_node`], with other records of the same length at the same LSNs. Has an index.
fn diverged_node() -> Node {
    let node = Node::new(config());
    node.fill("t", 5);
    node.checkpoint();
    node.archive();
    assert_eq!(node.log().archived().end_lsn, end_of_sealed(&node));
    node
}

/// ARCHIVER-1.
#[test]
fn another_backup_archives_nothing() {
    let node = copied_node(config());
    let other = diverged_node();
    assert_eq!(end_of_sealed(&other), end_of_sealed(&node));
    let ends = node.log().segment_ends(Lsn::FIRST, 1000);
    for reading in READINGS {
        assert_eq!(reached_in(&node, &*other.memory, reading), Lsn::FIRST, "{reading:?}");
        assert_eq!(reached_in(&node, &MemoryStore::default(), reading), Lsn::FIRST, "{reading:?}");
        let as_guest =
            Archiver::default().advance(&*node.memory, LINEAGE_ID + 1, Lsn::FIRST, &ends, reading);
        assert_eq!(as_guest.unwrap_or(Lsn::FIRST), Lsn::FIRST, "{reading:?}");
    }
}

/// COLD-3.
#[test]
fn a_trim_stops_at_the_archived_end() {
    let node = copied_node(config());
    assert_eq!(node.trim_log(), Lsn::FIRST);
    let end_lsn = end_of_segment(&node, 2);
    node.log().set_archived(Archived { end_lsn, may_drop: false });
    assert_eq!(node.trim_log(), Lsn::FIRST);
    node.log().set_archived(Archived { end_lsn, may_drop: true });
    assert_eq!(node.trim_log(), end_lsn);
    assert_has_all_records(&node);
}

#[test]
fn a_dead_segment_stays_until_it_is_archived() {
    let mut config = config();
    config.undo_seconds = Some(1);
    let [plain, tiered] = [Node::untiered(config.clone()), Node::new(config)];
    for node in [&plain, &tiered] {
        node.fill("s", 5);
        node.append(StreamAppend::to("s").deleting());
        pass_days(node);
    }
    assert!(plain.log().first_lsn() > Lsn::FIRST);
    assert_eq!(tiered.log().first_lsn(), Lsn::FIRST);

    tiered.copy();
    let end_lsn = end_of_segment(&tiered, 2);
    tiered.log().set_archived(Archived { end_lsn, may_drop: true });
    pass_days(&tiered);
    assert_eq!(tiered.log().first_lsn(), end_lsn);
}

#[test]
fn a_full_disk_refuses_appends_and_keeps_what_is_not_archived() {
    let node = copied_node(config());
    let end_lsn = end_of_segment(&node, 2);
    node.log().set_archived(Archived { end_lsn, may_drop: true });
    node.disk.set_free_bytes(Some(0));
    node.disk.report_space();
    let record = vec![0; 22_000];
    let is_refused = (0..100).any(|_| {
        node.disk.pass_ms(1000);
        let result = node.log().append(&record);
        node.replica.set_commit_lsn(node.log().durable_lsn());
        node.streams.drop_dead();
        result.is_err()
    });
    assert!(is_refused);
    assert_eq!(node.log().first_lsn(), end_lsn);
    assert_has_all_records(&node);
}

#[test]
fn a_limit_on_disk_drops_archived_segments_and_no_record() {
    let mut config = config();
    config.retain_disk_bytes = Some(256 << 10);
    let node = copied_node(config);
    pass_days(&node);
    assert_eq!(node.log().first_lsn(), Lsn::FIRST);

    node.archive();
    let archived = node.log().archived();
    node.log().set_archived(Archived { may_drop: false, ..archived });
    pass_days(&node);
    assert_eq!(node.log().first_lsn(), Lsn::FIRST);

    node.log().set_archived(archived);
    pass_days(&node);
    assert_eq!(node.log().first_lsn(), archived.end_lsn);
    let dropped = node.log().take_dropped();
    assert!(dropped.iter().all(|dropped| dropped.reason == DropReason::Archived), "{dropped:?}");
    assert!(node.expire().is_none());
    assert_has_all_records(&node);
}

fn with_tight_limits() -> Config {
    let mut config = config();
    config.retain_bytes = Some(64 << 10);
    config.retain_seconds = Some(1);
    config
}

#[test]
fn the_limits_of_the_whole_log_delete_nothing() {
    let node = copied_node(with_tight_limits());
    node.archive();
    pass_days(&node);
    assert_eq!(node.log().first_lsn(), Lsn::FIRST);
    assert!(node.expire().is_none());
    assert_has_all_records(&node);
}

#[test]
fn nothing_is_dropped_before_the_table_is_loaded() {
    let node = copied_node(config());
    let disk = node.disk.after(PowerCut::KeepingAll);
    let mut config = with_tight_limits();
    config.retain_disk_bytes = Some(128 << 10);
    // A server sets this, and then says what its followers need.
    config.awaits_retain_from = true;
    let replica = open_leader(&disk, config);
    replica.retain_from(u64::MAX, 0);
    for _ in 0..8 {
        disk.pass_ms(60_000);
        replica.log().append(&vec![0; 22_000]).unwrap();
        replica.set_commit_lsn(replica.log().durable_lsn());
    }
    assert_eq!(replica.log().first_lsn(), Lsn::FIRST);
}

/// A replay from the older checkpoint would take the cold records for deleted ones.
#[test]
fn no_record_becomes_cold_while_a_checkpoint_lacks_the_operation() {
    let node = Node::untiered(config());
    node.fill("s", 5);
    node.checkpoint();
    node.append(StreamAppend::to_log().tiering(Lsn::FIRST));
    node.append(creating("t").record("after the operation"));
    let saved = node.streams.begin_saving();
    node.log().checkpoint(saved.lsn(), |out| saved.write(out)).unwrap();
    drop(saved);
    node.archive();
    assert_eq!(node.trim_log(), Lsn::FIRST);

    node.checkpoint();
    node.archive();
    assert!(node.trim_log() > Lsn::FIRST);
    assert_has_all_records(&node);
}
