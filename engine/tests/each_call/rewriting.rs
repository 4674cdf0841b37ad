//! The operations that replace sealed segments: packing and compaction.

use cairnlog_engine::offline::verify_on;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::{CompactionWait, StreamLog};

use super::Error;
use super::fixture::{Content, Form, UNDO_SECONDS, copy, plain_log, stream_log, streams_of};
use crate::common::sim;
use crate::common::sweep::sweep;

fn packed_segments(disk: &SimDisk) -> usize {
    let is_packed = |name: &&String| disk.read_file(name).starts_with(b"CLpk");
    disk.files().iter().filter(|name| name.ends_with(".seg")).filter(is_packed).count()
}

/// Packing is background work, which a later round repeats. So only the records are compared.
#[test]
fn packing() {
    let plain = plain_log(Form::WithParity);
    let pack = |disk: &SimDisk| -> Result<(), Error> { Ok(Form::Packed.open(disk)?.close()?) };
    let packed = copy(&plain);
    pack(&packed).unwrap();
    assert!(packed_segments(&packed) > 0);
    sweep("pack", || copy(&plain), pack, |disk, ()| Content::of(disk));
}

#[test]
fn compaction() {
    let closed = stream_log(Form::WithParity);
    let log = StreamLog::open_on(sim(&closed), Form::WithParity.config_of_streams()).unwrap();
    log.delete("doomed").unwrap();
    log.close().unwrap();
    let compact = |disk: &SimDisk| -> Result<(), Error> {
        let log = StreamLog::open_on(sim(disk), Form::WithParity.config_of_streams())?;
        log.checkpoint()?;
        disk.pass_ms(2 * UNDO_SECONDS * 1000);
        // The status, and not the result, tells of a segment that could not be compacted.
        let waits_for = log.compact()?.waits_for;
        log.close()?;
        match waits_for {
            Some(wait @ (CompactionWait::Damage(_) | CompactionWait::Failure(_))) => {
                Err(format!("{wait:?}").into())
            }
            _ => Ok(()),
        }
    };
    let outcome = |disk: &SimDisk, ()| {
        let report = verify_on(disk, &mut |_, _| ()).unwrap();
        (streams_of(disk).unwrap(), report.is_whole(), report.removed_records)
    };
    let compacted = copy(&closed);
    compact(&compacted).unwrap();
    assert!(outcome(&compacted, ()).2 > 0, "records are removed");
    sweep("compact", || copy(&closed), compact, outcome);
}
