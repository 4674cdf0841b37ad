//! A truncation keeps the streams of the records that stay, and splits no append.

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::StreamAppend;
use cairnlog_engine::{Log, Lsn};

use super::model::{Content, content_of};
use super::{create, open};
use crate::common::{config, sim};

/// The content of the streams after appends, by the end of the log. `None` after those that others
/// follow at once.
fn filled(disk: &SimDisk) -> Vec<(Lsn, Option<Content>)> {
    let log = open(disk);
    let mut all = Vec::new();
    create(&log, &["a", "b"]);
    let content = || Some(content_of(&log).expect("it is readable"));
    all.push((log.log().end_lsn(), content()));
    for n in 0..6 {
        let one = format!("one {n}");
        // They get into one batch.
        let first = log.submit("a", &[&one]).unwrap();
        all.push((log.log().end_lsn(), None));
        let second = log.submit("b", &["two", "three"]).unwrap();
        first.wait().and(second.wait()).unwrap();
        all.push((log.log().end_lsn(), content()));
        let both = [StreamAppend::to("b").record("x"), StreamAppend::to("a").records(&["y", "z"])];
        log.append_all(&both).unwrap();
        all.push((log.log().end_lsn(), content()));
    }
    all
}

/// S7.
#[test]
fn a_truncation_splits_no_append_to_streams() {
    let end = filled(&SimDisk::new(1)).last().unwrap().0.get();
    for lsn in 3..=end {
        let disk = SimDisk::new(1);
        let states = filled(&disk);
        let (log, _) = Log::open_on(sim(&disk), config()).unwrap();
        log.truncate(Lsn::new(lsn)).unwrap();
        let kept = log.end_lsn();
        assert!(kept <= Lsn::new(lsn) && kept.get() + 3 > lsn, "{kept} for {lsn}");
        log.close().unwrap();
        let log = super::StreamLog::open_on(sim(&disk), config()).unwrap();
        let found = content_of(&log).unwrap();
        let state = states.iter().find(|(end, _)| *end == kept);
        let (_, expected) = state.unwrap_or_else(|| panic!("LSN {lsn} splits an append"));
        assert!(expected.as_ref().is_none_or(|expected| *expected == found), "LSN {lsn}");
        log.append("a", &["goes on"]).unwrap();
    }
}
