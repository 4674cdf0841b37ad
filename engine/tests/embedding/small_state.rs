//! With default settings, the files of a `StateLog` follow the size of its state.

use std::io::{self, Read, Write};
use std::sync::Arc;

use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{RecordRef, StateLog, StateLogOptions, StateMachine};

const MIB: usize = 1 << 20;

/// A state of this many bytes, which records do not change.
struct Zeros(usize);

impl StateMachine for Zeros {
    fn apply(&mut self, _: &RecordRef<'_>) -> io::Result<()> {
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&vec![0; self.0])
    }

    fn restore(&mut self, input: &mut dyn Read) -> io::Result<()> {
        self.0 = input.read_to_end(&mut Vec::new())?;
        Ok(())
    }
}

fn open(disk: &SimDisk, options: StateLogOptions, state_bytes: usize) -> StateLog<Zeros> {
    options.open_on(Arc::new(disk.clone()), Zeros(state_bytes)).unwrap().0
}

/// Appends this many MiB, and returns the number of checkpoints that they cause.
fn checkpoints_during(store: &StateLog<Zeros>, mib: usize) -> usize {
    let record = vec![7; MIB / 4];
    let causes_checkpoint = |_: &usize| {
        let before = store.log().checkpoints();
        store.append(&record).unwrap();
        store.log().checkpoints() != before
    };
    (0..4 * mib).filter(causes_checkpoint).count()
}

#[test]
fn a_larger_state_is_saved_less_often() {
    let small = open(&SimDisk::new(1), StateLogOptions::new(), 8);
    assert_eq!(checkpoints_during(&small, 5), 2);

    let disk = SimDisk::new(1);
    let large = open(&disk, StateLogOptions::new(), MIB);
    assert_eq!(checkpoints_during(&large, 8), 1, "after 2 MiB, when its size is not known yet");
    large.close().unwrap();
    let large = open(&disk, StateLogOptions::new(), 0);
    assert_eq!(checkpoints_during(&large, 1), 0);
    assert_eq!(checkpoints_during(&large, 2), 1);
}

#[test]
fn a_chosen_interval_stays() {
    let options = StateLogOptions::new().checkpoint_every_bytes(256 << 20);
    assert_eq!(checkpoints_during(&open(&SimDisk::new(1), options, 8), 5), 0);
}
