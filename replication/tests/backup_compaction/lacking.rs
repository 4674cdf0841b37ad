//! A prune spares live records. Backups from which version 0.1.5 has pruned them say so.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_backup::{Kept, RestoreOptions, lacking_records, prune, read_outline};
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::streams::server::LackingStream;

use super::{Fixture, Streams, doom_records_before, streams_in};

type Counts = BTreeMap<String, u64>;

fn counts_of(streams: &[LackingStream]) -> Counts {
    assert!(streams.iter().all(|stream| stream.is_exact));
    streams.iter().map(|stream| (stream.name.clone(), stream.records)).collect()
}

/// How many records each stream has in `before`, and lacks in `after`.
fn difference(before: &Streams, after: &Streams) -> Counts {
    let lost = |name: &String| (before[name].len() - after[name].len()) as u64;
    before.keys().map(|name| (name.clone(), lost(name))).filter(|(_, count)| *count > 0).collect()
}

/// PRUNE-6.
#[test]
fn a_prune_by_checkpoints_spares_live_records() {
    let fixture = Fixture::paused();
    for _ in 0..3 {
        fixture.fill("first", 7);
        fixture.back_up();
    }
    prune(&*fixture.store, Kept { checkpoints: 1, time: None }, true, &mut |_| ()).unwrap();
    assert_eq!(fixture.manifest().spans[0].checkpoints.len(), 1);
    fixture.assert_restores(&*fixture.store);
}

#[test]
fn a_backup_counts_exactly_what_a_restore_lacks() {
    let fixture = Fixture::paused();
    fixture.append("quiet", b"only at the start");
    fixture.append("returns", b"at the start");
    for stream in ["first", "deleted", "trimmed", "first"] {
        fixture.fill(stream, 7);
        fixture.back_up();
    }
    // No checkpoint has these.
    fixture.append("returns", b"at the end");
    fixture.log.delete("deleted").unwrap();
    fixture.log.append_all(&[StreamAppend::to("trimmed").trimming(3)]).unwrap();
    fixture.copy_to(Arc::clone(&fixture.store), false).unwrap();
    let whole = streams_in(&fixture.directory());

    for checkpoints in [3, 1] {
        doom_records_before(&*fixture.store, checkpoints);
        prune(&*fixture.store, Kept { checkpoints, time: None }, true, &mut |_| ()).unwrap();
        let restored = fixture.restore_from(&*fixture.store, RestoreOptions::default()).unwrap();
        let after = streams_in(&restored);
        assert!(after != whole);
        let outline = read_outline(&*fixture.store).unwrap();
        let lacking = lacking_records(&*fixture.store, &outline, fixture.end_lsn());
        assert_eq!(counts_of(&lacking.unwrap()), difference(&whole, &after));
    }
}
