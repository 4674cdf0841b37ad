//! The smallest state machine for the test suite of openraft 0.10: it stores only the last applied
//! log id.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use futures_core::Stream;
use openraft_0_10::entry::RaftEntry;
use openraft_0_10::storage::{EntryResponder, RaftStateMachine};
use openraft_0_10::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft_0_10::{OptionalSend, RaftSnapshotBuilder};

use super::Types;

type Id = LogIdOf<Types>;
type Meta = SnapshotMetaOf<Types>;
type Snapshot = SnapshotOf<Types, Vec<u8>>;

#[derive(Default)]
struct Applied {
    last: Option<Id>,
    membership: StoredMembershipOf<Types>,
    snapshot: Option<(Meta, Vec<u8>)>,
}

#[derive(Clone, Default)]
pub(super) struct Machine(Arc<Mutex<Applied>>);

impl Machine {
    fn with<T>(&self, change: impl FnOnce(&mut Applied) -> T) -> T {
        change(&mut self.0.lock().expect("no thread panics"))
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(self.with(|applied| {
            let meta =
                Meta { last_log_id: applied.last, last_membership: applied.membership.clone() };
            applied.snapshot = Some((meta.clone(), Vec::new()));
            Snapshot { meta, snapshot: Vec::new() }
        }))
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> io::Result<(Option<Id>, StoredMembershipOf<Types>)> {
        Ok(self.with(|applied| (applied.last, applied.membership.clone())))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some(entry) = poll_fn(|context| Pin::new(&mut entries).poll_next(context)).await {
            let (entry, responder) = entry?;
            self.with(|applied| {
                applied.last = Some(entry.log_id);
                if let Some(membership) = entry.get_membership() {
                    applied.membership = StoredMembershipOf::<Types>::new(applied.last, membership);
                }
            });
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: Vec<u8>) -> io::Result<()> {
        self.with(|applied| {
            applied.last = meta.last_log_id;
            applied.membership = meta.last_membership.clone();
            applied.snapshot = Some((meta.clone(), snapshot));
        });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let current = self.with(|applied| applied.snapshot.clone());
        Ok(current.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}
