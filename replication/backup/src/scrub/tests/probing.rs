//! The probe, and which damage prevents a restore.

use cairnlog_engine::answers::{Epoch, EpochEntry};
use cairnlog_engine::replica::LogStart;
use cairnlog_format::batch::EpochStart;

use super::*;
use crate::manifest::Span;
use crate::scrub::{Findings, Point, Probe};

fn probe(backup: &Backup) -> Findings {
    Probe::default().run(backup, 8).unwrap()
}

fn change_head(backup: &Backup, change: impl FnOnce(&mut Manifest)) {
    let mut head = read_head(&backup.inner, MANIFEST).unwrap();
    change(&mut head.recent);
    PageWriter::new(&backup.inner, &mut PageCache::default()).shrink(&mut head, 0).unwrap();
    backup.inner.put(MANIFEST, head.encode()).unwrap();
}

/// Adds a checkpoint, before which the log has deleted the records below `first_lsn`.
fn add_checkpoint(backup: &Backup, lsn: u64, first_lsn: u64) {
    let parts = vec![(3, digest(b"one"))];
    let checkpoint =
        Checkpoint { lsn, time_ms: 1000 * lsn, first_lsn, parts, owner_tag: 0, is_tiered: false };
    backup.inner.put(&checkpoint.names().next().unwrap(), b"one".to_vec()).unwrap();
    change_head(backup, |manifest| manifest.spans.last_mut().unwrap().checkpoints.push(checkpoint));
}

#[test]
fn a_probe_costs_the_same_in_a_large_backup() {
    let backup = Backup::new(5);
    let mut probe = Probe::default();
    let findings = probe.run(&backup, 8).unwrap();
    assert_eq!(
        findings.first,
        Some(Point { lsn: 1, time_ms: None }),
        "the objects have no batches"
    );
    assert_eq!((findings.copied.end_lsn.get(), findings.missing), (1001, None));
    assert_eq!(backup.reads_in(SEGMENTS), 1, "the object with the first record");

    for _ in 0..3 {
        probe.run(&backup, 8).unwrap();
    }
    backup.reads.lock().clear();
    // This counts the requests.
    *backup.erasure_after.lock() = Some(100);
    probe.run(&backup, 8).unwrap();
    assert_eq!(*backup.erasure_after.lock(), Some(93));
    assert_eq!(*backup.reads.lock(), [MANIFEST, MANIFEST], "the pages are in memory");

    // A binary search among 40 pages finds those of the listed objects.
    let large = Backup::new(40);
    Probe::default().run(&large, 8).unwrap();
    assert!(large.reads_in(PAGES) <= 13, "{:?}", large.reads.lock());
    assert!(matches!(probe.run(&backup, 9), Err(BackupError::AnotherLineage)));
}

#[test]
fn a_probe_misses_the_objects_at_both_ends() {
    let backup = Backup::new(2);
    let names = backup.names();
    // The oldest object, the first part of the checkpoint, and the newest object.
    for name in [&names[0], &names[40], &names[39]] {
        backup.inner.delete(name).unwrap();
        assert_eq!(probe(&backup).missing.as_ref(), Some(name));
    }
    let page = backup.first_page();
    for name in &page {
        backup.inner.delete(name).unwrap();
    }
    assert_eq!(probe(&backup).missing.as_ref(), Some(&page[0]));
}

#[test]
fn the_probes_find_a_hole_anywhere() {
    let backup = Backup::new(5);
    let mut probe = Probe::default();
    // 4 probes list all 100 objects.
    for name in backup.names()[..100].iter().rev() {
        backup.inner.delete(name).unwrap();
        let missing: Vec<_> = (0..5).map(|_| probe.run(&backup, 8).unwrap().missing).collect();
        assert_eq!(missing[3..], [Some(name.clone()), Some(name.clone())]);
        std::fs::write(backup.folder.path().join(name), BATCHES).unwrap();
        assert_eq!(probe.run(&backup, 8).unwrap().missing, None);
    }
}

#[test]
fn an_erasure_during_a_probe_is_no_damage() {
    let backup = Backup::new(0);
    backup.extend(1);
    // The probe reads the manifest before the erasure, and looks for the object after it.
    backup.inner.delete(&backup.names()[0]).unwrap();
    *backup.erasure_after.lock() = Some(1);
    assert_eq!(probe(&backup).missing, None);
}

#[test]
fn only_damage_to_what_the_newest_checkpoint_needs_is_fatal() {
    let backup = Backup::new(1);
    // Segment 11 begins at LSN 101.
    add_checkpoint(&backup, 151, 105);
    let names = backup.names();
    let host = Host { has_other_bytes: true.into(), ..Host::default() };
    for (day, (index, is_fatal)) in (0..).zip([(0, false), (9, false), (10, true)]) {
        backup.inner.delete(&names[index]).unwrap();
        host.days.set(day);
        let expected = is_fatal.then(|| format!("{} is missing", names[index]));
        assert_eq!(backup.scrub(&host).fatal_damage(&probe(&backup)), expected);
    }
}

#[test]
fn the_probe_does_not_wait_for_a_listing_to_call_an_object_old() {
    let backup = Backup::new(1);
    let state = backup.scrub(&Host::default());
    add_checkpoint(&backup, 151, 105);
    backup.inner.delete(&backup.names()[0]).unwrap();
    let findings = probe(&backup);
    assert_eq!(state.fatal_damage(&findings), None);
    assert!(!state.spares_all_points(&findings));
}

#[test]
fn a_lost_checkpoint_is_not_fatal_while_the_older_records_are_intact() {
    let backup = Backup::new(1);
    add_checkpoint(&backup, 151, 105);
    let host = Host { has_other_bytes: true.into(), ..Host::default() };
    let state = backup.scrub(&host);
    let names = backup.names();
    // The store lacks this part, and the log cannot repair it.
    change_head(&backup, |manifest| {
        manifest.spans[0].checkpoints.last_mut().unwrap().parts[0].1 = digest(b"six");
    });
    assert!(state.fatal_damage(&probe(&backup)).is_some(), "only a listing knows the rest");

    host.days.set(1);
    let state = backup.scrub(&host);
    assert!(state.damage().is_some() && state.spares_all_points(&probe(&backup)));
    assert_eq!(state.fatal_damage(&probe(&backup)), None);

    backup.inner.delete(&names[3]).unwrap();
    host.days.set(2);
    assert!(backup.scrub(&host).fatal_damage(&probe(&backup)).is_some());
}

#[test]
fn damage_without_a_name_is_fatal_only_while_a_restore_needs_it() {
    let backup = Backup::new(6);
    // Segment 111 begins at LSN 1101.
    add_checkpoint(&backup, 1151, 1105);
    let names = backup.names();
    let host = Host { has_other_bytes: true.into(), ..Host::default() };
    let scrub_next_day = || {
        host.days.set(host.days.get() + 1);
        backup.scrub(&host)
    };
    let is_fatal = |state: &ScrubState| state.fatal_damage(&probe(&backup)).is_some();
    for name in &names[..110] {
        std::fs::remove_file(backup.folder.path().join(name)).unwrap();
    }
    let state = scrub_next_day();
    assert!(state.has_more_damage && !is_fatal(&state));
    assert!(is_fatal(&ScrubState { unnamed: None, ..state }), "an older version has saved it");

    backup.inner.delete(&names[110]).unwrap();
    assert!(is_fatal(&scrub_next_day()));
    host.steps_left.set(Some(20));
    assert!(is_fatal(&scrub_next_day()), "an interrupted listing proves nothing");

    for name in &names[..111] {
        std::fs::write(backup.folder.path().join(name), BATCHES).unwrap();
    }
    assert_eq!(scrub_next_day().damage(), None);
}

#[test]
fn the_period_begins_at_a_checkpoint_after_a_gap_or_a_horizon() {
    let backup = Backup::new(1);
    let start = EpochStart { lineage_id: 8, incarnation: 3, nonce: 4 };
    let started = EpochEntry::new(Epoch::new(1), Lsn::FIRST, (1, 4096), start);
    let start = LogStart { at: position(30, 8192, 500), time_ms: 3, started };
    change_head(&backup, |manifest| manifest.spans.push(Span::new(Some(start))));
    let findings = probe(&backup);
    assert_eq!(findings.gaps.first(), Some(&(201..500)));
    assert_eq!((findings.gaps.len(), findings.first), (1, None));

    let extend = |horizon_lsn: u64| {
        change_head(&backup, |manifest| {
            let span = &mut manifest.spans[1];
            let start = span.end_place();
            let end = position(start.segment + 1, 8192, start.lsn.get() + 100);
            let object = Object {
                start,
                end,
                last_ms: DAY_MS,
                bytes: 0,
                digest: String::new(),
                owner_tag: 0,
            };
            span.objects.push(object.with_content(BATCHES, Lsn::new(horizon_lsn)));
        });
    };
    extend(0);
    (510..560).for_each(|lsn| add_checkpoint(&backup, lsn, 500));
    assert!(read_head(&backup.inner, MANIFEST).unwrap().pages[1].checkpoints.len() > 2);
    for (horizon_lsn, lsn) in [(0, 510), (512, 512), (533, 533), (559, 559)] {
        extend(horizon_lsn);
        assert_eq!(probe(&backup).first, Some(Point { lsn, time_ms: Some(1000 * lsn) }));
        let manifest = read_manifest(&backup.inner).unwrap();
        assert_eq!(manifest.restorable(&manifest.spans[1]).unwrap().start.get(), lsn);
    }
}
