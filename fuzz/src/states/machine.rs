//! A `StateLog` whose state is the list of the checksums of its records. So a record that is
//! applied twice, out of order or not at all changes the state.

use std::io::{self, Read, Write};
use std::sync::Arc;

use arbitrary::Arbitrary;
use cairnlog_engine::disk::Disk;
use cairnlog_engine::errors::{ChangeError, StateError};
use cairnlog_engine::{Config, RecordRef, StateLog, StateLogOptions, StateMachine};

use super::{Failed, Subject, record_of};
use crate::model::RECORD_BYTES_MAX;

/// Less than a segment, so that checkpoints are taken and segments are dropped in most cases.
const CHECKPOINT_BYTES: u64 = 48 << 10;
const RECORDS_MAX: u8 = 4;

#[derive(Arbitrary, Debug)]
pub(super) enum Change {
    Append {
        bytes: u16,
    },
    AppendBatch {
        bytes: u16,
        records: u8,
    },
    /// Appends with a ticket, and waits for it.
    Submit {
        bytes: u16,
    },
    Checkpoint,
}

impl Change {
    fn records(&self, step: u64) -> Vec<Vec<u8>> {
        match *self {
            Change::Append { bytes } | Change::Submit { bytes } => {
                vec![record_of(step, usize::from(bytes) % RECORD_BYTES_MAX)]
            }
            Change::AppendBatch { bytes, records } => {
                let bytes = usize::from(bytes) % (RECORD_BYTES_MAX / usize::from(RECORDS_MAX + 1));
                let lengths = bytes..=bytes + usize::from(records % RECORDS_MAX);
                lengths.map(|bytes| record_of(step, bytes)).collect()
            }
            Change::Checkpoint => Vec::new(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Checksums(Vec<u32>);

impl StateMachine for Checksums {
    fn apply(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
        self.0.push(crc32fast::hash(record.bytes()));
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.iter().try_for_each(|checksum| out.write_all(&checksum.to_le_bytes()))
    }

    fn restore(&mut self, input: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let (checksums, rest) = bytes.as_chunks();
        assert!(rest.is_empty(), "C4: a part of a checkpoint is restored");
        self.0 = checksums.iter().copied().map(u32::from_le_bytes).collect();
        Ok(())
    }
}

pub(super) struct Machine(StateLog<Checksums>);

impl Subject for Machine {
    type Change = Change;
    type Model = Checksums;

    fn open(disk: Arc<dyn Disk>, config: Config) -> Result<Machine, String> {
        let options =
            StateLogOptions::new().config(config).checkpoint_every_bytes(CHECKPOINT_BYTES);
        let opened = options.open_on(disk, Checksums::default());
        opened.map(|(log, _)| Machine(log)).map_err(|error| error.to_string())
    }

    fn predict(model: &Checksums, change: &Change, step: u64) -> Option<Checksums> {
        let mut model = model.clone();
        model.0.extend(change.records(step).iter().map(|record| crc32fast::hash(record)));
        Some(model)
    }

    fn change(&self, _: &Checksums, change: &Change, step: u64) -> Result<(), Failed> {
        let records = change.records(step);
        let changed = match change {
            Change::Append { .. } => self.0.append(&records[0]).map(drop),
            Change::AppendBatch { .. } => self.0.append_batch(&records).map(drop),
            Change::Submit { .. } => {
                self.0.submit_batch(&records).and_then(|ticket| ticket.wait()).map(drop)
            }
            Change::Checkpoint => self.0.checkpoint().map(drop),
        };
        changed.map_err(|error| match error {
            StateError::Append(error) => Failed::of_append(&error),
            StateError::Change(ChangeError::NotTaken(_) | ChangeError::Full(_)) => Failed::NoSpace,
            error => Failed::Storage(error.to_string()),
        })
    }

    fn is_in(&self, model: &Checksums) -> Result<bool, String> {
        Ok(self.0.read(|state| state == model))
    }

    fn close(self) -> Result<(), String> {
        self.0.close().map_err(|error| error.to_string())
    }
}
