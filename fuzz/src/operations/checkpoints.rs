//! Checkpoints of the embedder, and what each of them may hold (O8).

use std::collections::BTreeMap;
use std::io::Read;

use cairnlog_engine::Lsn;
use cairnlog_engine::errors::ChangeError;

use super::world::World;

#[derive(Default)]
pub(super) struct KnownCheckpoints {
    /// For each LSN, the last state that was stored, and those of interrupted calls since.
    states: BTreeMap<Lsn, Vec<Vec<u8>>>,
    /// The newest checkpoint that exists for certain.
    newest: Option<Lsn>,
}

impl KnownCheckpoints {
    pub(super) fn note_truncated(&mut self, lsn: Lsn) {
        self.states.retain(|at, _| *at <= lsn);
        self.newest = self.newest.filter(|newest| *newest <= lsn);
    }

    /// No trim may drop the record at this LSN.
    pub(super) fn needed_lsn(&self) -> Lsn {
        self.newest.unwrap_or(Lsn::MAX)
    }

    /// Whether there may be a checkpoint after this LSN.
    pub(super) fn has_one_after(&self, lsn: Lsn) -> bool {
        self.states.keys().any(|at| *at > lsn)
    }
}

impl World {
    /// Takes a checkpoint in the place of the newest one, or else at the durable end.
    pub(super) fn checkpoint_again(&mut self, bytes: u16) {
        self.checkpoint(self.checkpoints.newest.unwrap_or(self.log().durable_lsn()), bytes);
    }

    pub(super) fn checkpoint(&mut self, lsn: Lsn, bytes: u16) {
        // Long enough to differ from all other states.
        let state = self.model.make(usize::from(bytes) + size_of::<u64>());
        let durable = self.log().durable_lsn();
        match self.log().checkpoint(lsn, |out| out.write_all(&state)) {
            Ok(()) => {
                assert!(lsn <= durable && self.checkpoints.newest <= Some(lsn), "O8");
                self.checkpoints.states.insert(lsn, vec![state]);
                self.checkpoints.newest = Some(lsn);
            }
            Err(ChangeError::OutOfRange { .. }) => assert!(lsn > durable, "O8"),
            Err(ChangeError::Outdated { .. }) => assert!(self.checkpoints.has_one_after(lsn), "O8"),
            Err(ChangeError::Trimmed { .. }) => assert!(lsn < self.log().first_lsn(), "O8"),
            Err(ChangeError::NotTaken(failure) | ChangeError::Poisoned(failure)) => {
                self.checkpoints.states.entry(lsn).or_default().push(state);
                self.reopen_if_failed(&failure);
            }
            Err(error) => panic!("checkpoint: {error}"),
        }
    }

    pub(super) fn check_newest_checkpoint(&self) {
        let mut found = None;
        if let Ok(Some(mut reader)) = self.log().newest_checkpoint() {
            let lsn = reader.lsn();
            let mut state = Vec::new();
            if reader.read_to_end(&mut state).is_ok() {
                let possible = self.checkpoints.states.get(&lsn);
                assert!(possible.is_some_and(|states| states.contains(&state)), "O8: LSN {lsn}");
                found = Some(lsn);
            }
        }
        // A read error makes the log pass over a checkpoint.
        if !self.has_faults {
            let newest = self.checkpoints.newest;
            assert!(found >= newest, "O8: the newest checkpoint is {found:?}, not {newest:?}");
            let records = self.log().first_lsn()..=self.log().durable_lsn();
            assert!(found.is_none_or(|lsn| records.contains(&lsn)), "O8: {found:?}, {records:?}");
        }
    }
}
