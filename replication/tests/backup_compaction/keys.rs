//! Backups of streams with holes.

use cairnlog_backup::{RestoreOptions, Target, verify};
use cairnlog_engine::offline;
use cairnlog_engine::streams::{KeyOptions, NewRecord, OptionsChange, StreamAppend};

use super::{Fixture, prune_all, streams_in};

fn keep_last_per_key(fixture: &Fixture) {
    let change = OptionsChange::default().keys(KeyOptions::default().lag_seconds(0));
    fixture.log.append_all(&[StreamAppend::to("prices").configuring(change)]).unwrap();
}

/// Gives each of three keys four values that cannot be compressed.
fn update_keys(fixture: &Fixture) {
    for key in ["a", "b", "c"].repeat(4) {
        let mut value = vec![0; 7000];
        let mut hasher = blake3::Hasher::new();
        hasher.update(&fixture.end_lsn().get().to_le_bytes()).finalize_xof().fill(&mut value);
        let part = StreamAppend::to("prices").whole(NewRecord::new(&value).key(key));
        fixture.log.append_all(&[part]).unwrap();
    }
}

#[test]
fn a_restore_has_the_holes_of_its_moment_and_a_prune_frees_them() {
    let fixture = Fixture::paused();
    fixture.append("prices", b"no key");
    fixture.turn_compaction_on();
    keep_last_per_key(&fixture);
    let mut moments = Vec::new();
    for removed in [9, 12] {
        update_keys(&fixture);
        moments.push((fixture.end_lsn(), streams_in(&fixture.directory())));
        assert_eq!(fixture.log.clean("prices").unwrap(), removed);
        moments.push((fixture.end_lsn(), streams_in(&fixture.directory())));
        fixture.back_up();
    }
    for (lsn, streams) in moments {
        let options = RestoreOptions::default().with_target(Target::Lsn(lsn));
        let restored = fixture.restore_from(&*fixture.store, options).unwrap();
        assert!(streams_in(&restored) == streams, "at LSN {lsn}");
    }

    let pruned = prune_all(&*fixture.store).unwrap();
    assert!(pruned.compaction_freed_bytes > 70_000, "{pruned:?}");
    assert!(verify(&*fixture.store, true, &mut |_| ()).unwrap().damaged.is_empty());
    let restored = fixture.restore_from(&*fixture.store, RestoreOptions::default()).unwrap();
    assert!(streams_in(&restored) == streams_in(&fixture.directory()));
    let report = offline::verify(&restored, &mut |_, _| ()).unwrap();
    assert!(report.is_whole(), "{report:?}");
}
