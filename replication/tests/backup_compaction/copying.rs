//! Copies of a log that compacts itself.

use std::sync::Arc;

use cairnlog_backup::{
    Copier, DirectorySource, RestoreOptions, Source, SourceCheckpoint, SourceError, SourceState,
    Target, read_manifest, verify,
};
use cairnlog_engine::replica::LogPosition;

use super::{Fixture, MARKER, config, failing_after, store_at, streams_in};

/// A log that has erased records which its backup has not copied. The backup ends inside a gap.
pub(super) fn erased_ahead_of_its_backup() -> Fixture {
    let fixture = Fixture::with(config());
    fixture.fill(MARKER, 1);
    fixture.append(MARKER, MARKER.as_bytes());
    fixture.back_up();
    fixture.append(MARKER, MARKER.as_bytes());
    fixture.fill(MARKER, 8);
    fixture.log.delete(MARKER).unwrap();
    assert!(fixture.log.erase().unwrap().is_complete());
    fixture
}

#[test]
fn a_copy_through_gaps_brings_its_checkpoint() {
    let fixture = erased_ahead_of_its_backup();
    let other = store_at(&fixture.clone_backup());
    let mut source = WithoutHorizon(fixture.source());
    Copier::new(Arc::clone(&other)).copy(&mut source, false, &mut |_| ()).unwrap();
    assert!(verify(&*other, true, &mut |_| ()).unwrap().damaged.is_empty());

    // The newest checkpoint of the backup is too young for another one to be due.
    fixture.copy_to(Arc::clone(&fixture.store), false).unwrap();
    let span = &fixture.manifest().spans[0];
    assert_eq!(span.horizon_lsn(), fixture.log.compaction().horizon_lsn);
    assert_eq!(span.checkpoints.len(), 2);
    assert!(verify(&*fixture.store, true, &mut |_| ()).unwrap().damaged.is_empty());
    fixture.assert_restores(&*fixture.store);

    let new = store_at(&fixture.new_path());
    fixture.copy_to(Arc::clone(&new), false).unwrap();
    fixture.assert_restores(&*new);
}

#[test]
fn a_copy_never_replaces_an_object_by_a_compacted_one() {
    let fixture = Fixture::with(config());
    fixture.append(MARKER, MARKER.as_bytes());
    fixture.append(MARKER, MARKER.as_bytes());
    fixture.back_up();
    // The next object is longer and in the same segment, so it could absorb the first one.
    fixture.fill("later", 3);
    fixture.log.delete(MARKER).unwrap();
    assert!(fixture.log.erase().unwrap().is_complete());

    let before = fixture.manifest().spans.remove(0);
    fixture.back_up();
    assert!(fixture.manifest().spans[0].objects.starts_with(&before.objects));
    let options = RestoreOptions::default().with_target(Target::Lsn(before.end_place().lsn));
    let restored = fixture.restore_from(&*fixture.store, options).unwrap();
    assert_eq!(streams_in(&restored)[MARKER].len(), 2);
}

/// A log that offers only its newest checkpoint. The copier then stores the manifest between the
/// compacted objects and their checkpoint, as it does in any copy that takes long.
struct WithoutHorizon(DirectorySource);

impl Source for WithoutHorizon {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        self.0.state()
    }

    fn read(&mut self, from: LogPosition, max: usize) -> Result<Option<Vec<u8>>, SourceError> {
        self.0.read(from, max)
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        self.0.checkpoint()
    }
}

/// Interrupts a copy at each of its writes. Returns how often that leaves objects without their
/// checkpoint.
fn interrupt_copies(fixture: &Fixture, source: &mut dyn Source) -> usize {
    let earlier =
        streams_in(&fixture.restore_from(&*fixture.store, RestoreOptions::default()).unwrap());
    let mut incomplete_count = 0;
    for count in 0.. {
        let store = store_at(&fixture.clone_backup());
        if Copier::new(failing_after(&store, count)).copy(source, false, &mut |_| ()).is_ok() {
            break;
        }
        let restored = fixture.restore_from(&*store, RestoreOptions::default()).unwrap();
        assert!(streams_in(&restored) == earlier, "{count}");
        let has_gaps = read_manifest(&*store).unwrap().spans[0].horizon_lsn().get() > 0;
        let damaged = verify(&*store, true, &mut |_| ()).unwrap().damaged;
        assert_eq!(damaged.len(), usize::from(has_gaps), "{count}: {damaged:?}");
        incomplete_count += damaged.len();
        fixture.copy_to(Arc::clone(&store), false).unwrap();
        fixture.assert_restores(&*store);
    }
    incomplete_count
}

#[test]
#[ignore = "long"]
fn an_interrupted_copy_through_gaps_leaves_the_last_complete_one() {
    let fixture = erased_ahead_of_its_backup();
    interrupt_copies(&fixture, &mut fixture.source());
    assert!(interrupt_copies(&fixture, &mut WithoutHorizon(fixture.source())) > 0);
}
