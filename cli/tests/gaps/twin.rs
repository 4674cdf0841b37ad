//! The digest files of an uncompacted copy of a random log hold for the compacted log.
//! `CAIRNLOG_STATES` sets the number of cases.

use std::fs;
use std::path::Path;

use cairnlog_engine::streams::{NewRecord, StreamAppend, StreamError, StreamLog, StreamSettings};

use super::{append_to, compact, open};
use crate::common::serving::text;
use crate::common::{Random, Scratch, cairnlog};

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const STEPS: u64 = 80;

/// Changes one stream, or appends a record without a stream.
fn step(log: &StreamLog, random: &mut Random) {
    let [name, source] = [(); 2].map(|()| NAMES[usize::try_from(random.below(4)).unwrap()]);
    let body = format!("{:x}", random.next());
    let Ok(info) = log.info(name) else {
        let mut part = StreamAppend::to(name).creating_new(StreamSettings::default());
        if log.info(source).is_ok() {
            part = part.branching(source, None);
        }
        // A name stays taken while branches have the records of its deleted stream.
        let created = log.append_all(&[part.record(&body)]);
        assert!(created.as_ref().err().is_none_or(StreamError::is_refusal), "{created:?}");
        return;
    };
    match random.below(8) {
        0 => log.delete(name).unwrap(),
        1 => log.trim(name, info.sequences.start.midpoint(info.sequences.end)).unwrap(),
        2 => log.log().append(body.as_bytes()).map(drop).unwrap(),
        3 | 4 => {
            let record = NewRecord::new(&body).key("key").header("name", "value");
            log.append_all(&[StreamAppend::to(name).whole(record)]).unwrap();
        }
        _ => append_to(log, name, &[body.repeat(300), body]),
    }
}

/// Writes a random log, and returns the names of its streams that have records.
fn write_log(directory: &Path, random: &mut Random) -> Vec<String> {
    let log = open(directory);
    append_to(&log, "gone", &["gone".to_owned()]);
    for _ in 0..STEPS {
        step(&log, random);
    }
    log.delete("gone").unwrap();
    let streams = log.list("", None, usize::MAX).unwrap();
    log.close().unwrap();
    streams.into_iter().filter(|info| !info.sequences.is_empty()).map(|info| info.name).collect()
}

/// Writes a new digest file of one log, and verifies the other log against it.
fn assert_digest_holds(source: &Path, other: &Path, file: &Path, flags: &[&str]) {
    text(cairnlog("digest", source).arg("--file").arg(file).args(flags).output().unwrap());
    let verified = text(cairnlog("verify", other).arg("--against").arg(file).output().unwrap());
    assert!(verified.contains("1 of 1 digests match"), "{flags:?}: {verified}");
    fs::remove_file(file).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_compacted_log_has_the_digests_of_its_twin() {
    let cases = std::env::var("CAIRNLOG_STATES").map_or(3, |cases| cases.parse().unwrap());
    for seed in 1..=cases {
        println!("seed {seed}");
        let scratch = Scratch::new();
        let (compacted, twin) = (scratch.log(), scratch.path().join("twin"));
        let names = write_log(&compacted, &mut Random::of(seed));
        fs::create_dir(&twin).unwrap();
        for entry in fs::read_dir(&compacted).unwrap().map(Result::unwrap) {
            fs::copy(entry.path(), twin.join(entry.file_name())).unwrap();
        }
        compact(&compacted);

        let file = scratch.path().join("digests");
        assert_digest_holds(&twin, &compacted, &file, &[]);
        for name in &names {
            assert_digest_holds(&twin, &compacted, &file, &["--stream", name]);
            assert_digest_holds(&compacted, &twin, &file, &["--stream", name]);
        }
    }
}
