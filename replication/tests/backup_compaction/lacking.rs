//! Prunes that drop live records, and backups that lack them.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_backup::{Kept, RestoreOptions, lacking_records, prune_logs, read_outline};
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::streams::server::LackingStream;

use super::{Fixture, Streams, streams_in};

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

#[test]
fn a_prune_counts_exactly_what_a_restore_then_lacks() {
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

    let mut before = whole.clone();
    for checkpoints in [3, 1] {
        let kept = Kept { checkpoints, time: None };
        let [preview, result] = [false, true].map(|is_confirmed| {
            let mut logs = prune_logs(&*fixture.store, kept, is_confirmed, &mut |_| ()).unwrap();
            counts_of(&logs.remove(0).dropped_streams.unwrap())
        });
        let restored = fixture.restore_from(&*fixture.store, RestoreOptions::default()).unwrap();
        let after = streams_in(&restored);
        assert!(!result.is_empty() && preview == result, "{preview:?} {result:?}");
        assert_eq!(result, difference(&before, &after));
        let outline = read_outline(&*fixture.store).unwrap();
        let lacking = lacking_records(&*fixture.store, &outline, fixture.end_lsn());
        assert_eq!(counts_of(&lacking.unwrap()), difference(&whole, &after));
        before = after;
    }
}
