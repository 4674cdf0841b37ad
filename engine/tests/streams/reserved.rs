//! The streams below `__cairnlog/`, in which a server keeps its own state.

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamSettings};

use super::{create, open};

fn creating(name: &str) -> StreamAppend<'_> {
    StreamAppend::to(name).creating_new(StreamSettings::default())
}

#[test]
fn only_a_reserved_append_reaches_a_reserved_stream() {
    const NAME: &str = "__cairnlog/tokens/a";
    let log = open(&SimDisk::new(1));
    create(&log, &["a"]);
    log.append_all(&[creating(NAME).reserved()]).unwrap();

    for part in [
        StreamAppend::to(NAME).record("x"),
        StreamAppend::to(NAME).deleting(),
        StreamAppend::to(NAME).committing("c", 0),
        creating("b").branching(NAME, None),
        creating("__cairnlog/tokens/b").branching(NAME, None).reserved(),
    ] {
        let refused = log.append_all(&[StreamAppend::to("a").record("x"), part]);
        assert!(matches!(&refused, Err(StreamError::Unknown(name)) if name == NAME), "{refused:?}");
    }
    assert!(matches!(log.append_all(&[creating(NAME)]), Err(StreamError::Name(_))));
    log.append_all(&[StreamAppend::to(NAME).deleting().reserved()]).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_full_folder_leaves_capacity_for_other_streams() {
    let log = open(&SimDisk::new(1));
    let names: Vec<String> = (0..100_000).map(|n| format!("__cairnlog/tokens/{n}")).collect();
    for names in names.chunks(100) {
        let parts: Vec<_> = names.iter().map(|name| creating(name).reserved()).collect();
        log.append_all(&parts).unwrap();
    }

    let one_more = [creating("__cairnlog/tokens/x").reserved()];
    assert!(matches!(log.append_all(&one_more), Err(StreamError::TooMany(100_000))));
    log.append_all(&[creating("__cairnlog/basins/x").reserved(), creating("x")]).unwrap();
    log.append_all(&[StreamAppend::to(&names[7]).deleting().reserved()]).unwrap();
    log.append_all(&one_more).unwrap();
}
