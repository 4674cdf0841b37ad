//! Identifies the caller of an append or a sync: by its `Log` handle, its thread and its async
//! task. Each of these is a party of the call.
//!
//! If the log drops buffered records, for which nobody waits, a later call of whoever appended them
//! has to fail. So the log has to recognize its callers.
//!
//! A handle may be shared by many threads, a thread may use many handles, and a task moves between
//! threads. So none of the three identifies a caller alone, and `dropped_records` tracks each.
//!
//! A caller may also use a new clone for each call, on any thread of a pool. Then only the origin
//! of these clones links the calls. The *family* of a handle is that handle, its clones, and all
//! their clones.

use std::future::poll_fn;
use std::iter::successors;
use std::num::NonZeroUsize;
use std::task::Poll;

use super::state::RefusalCount;
use crate::sync::{Arc, Weak};

/// A handle keeps its ancestors in memory, so a chain of clones must not grow without end.
const ANCESTORS_MAX: usize = 64;

thread_local! {
    static THREAD: Identity = Identity::default();
}

/// The identity of a handle or a thread: the address of a small allocation.
#[derive(Debug, Default)]
pub(super) struct Identity(Arc<Origin>);

#[derive(Debug, Default)]
struct Origin {
    /// The handle that this one was cloned from.
    parent: Option<Identity>,
    ancestor_count: usize,
}

impl Identity {
    /// Another reference to the same identity. Unlike `clone`, it creates no new one.
    pub(super) fn share(&self) -> Identity {
        Identity(Arc::clone(&self.0))
    }

    pub(super) fn parent(&self) -> Option<Identity> {
        self.0.parent.as_ref().map(Identity::share)
    }

    /// This handle and its ancestors, nearest first.
    pub(super) fn lineage(&self) -> impl Iterator<Item = &Identity> {
        successors(Some(self), |handle| handle.0.parent.as_ref())
    }

    pub(super) fn family(&self) -> Party {
        Party::Family(self.address())
    }

    fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    pub(super) fn presence(&self) -> Presence {
        Presence(Some(Arc::downgrade(&self.0)))
    }
}

impl Clone for Identity {
    /// The clone of a handle is another handle, in the family of this one. At [`ANCESTORS_MAX`], it
    /// joins only the families of this one's ancestors.
    fn clone(&self) -> Identity {
        let origin = match self.0.ancestor_count {
            ANCESTORS_MAX => Origin { parent: self.parent(), ancestor_count: ANCESTORS_MAX },
            count => Origin { parent: Some(self.share()), ancestor_count: count + 1 },
        };
        Identity(Arc::new(origin))
    }
}

/// A weak reference that shows whether a [`Party`] still exists, and keeps its address from being
/// reused. A handle counts as existing while any handle of its family does. A task has no such
/// reference, so a later task with the same address is mistaken for it.
#[derive(Clone, Debug, Default)]
pub(super) struct Presence(Option<Weak<Origin>>);

impl Presence {
    pub(super) fn has_ended(&self) -> bool {
        self.0.as_ref().is_some_and(|identity| identity.strong_count() == 0)
    }
}

/// A handle, its family, a thread or a task, by its address. Threads and tasks are ordered last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Party {
    Handle(usize),
    Family(usize),
    Thread(usize),
    Task(NonZeroUsize),
}

impl Party {
    /// Whether this is a handle, or a family of handles.
    pub(super) fn is_handle(self) -> bool {
        matches!(self, Party::Handle(_) | Party::Family(_))
    }

    /// The family of a handle.
    pub(super) fn family(self) -> Option<Party> {
        match self {
            Party::Handle(address) => Some(Party::Family(address)),
            Party::Family(_) | Party::Thread(_) | Party::Task(_) => None,
        }
    }

    pub(super) fn is_task(self) -> bool {
        matches!(self, Party::Task(_))
    }
}

/// The handle, the thread and the task of a call, as far as it has them.
pub(super) type Parties = [Option<Party>; 3];

/// The caller of an append or a sync. The default is the log itself, which has no parties.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Caller<'a> {
    /// With `Some(count)`, the call fails if the log has refused (rolled back) records that were
    /// not durable yet since `State::refusal_count` returned `count`. This keeps a caller from
    /// appending later records after it has lost earlier ones.
    pub(super) known_refusals: Option<RefusalCount>,
    /// The call comes through an [`OrderedAppender`](super::OrderedAppender).
    pub(super) is_ordered: bool,
    handle: Option<&'a Identity>,
    /// The address in the waker of an async caller.
    task: Option<NonZeroUsize>,
}

impl<'a> Caller<'a> {
    /// A call of the program through this handle.
    pub(super) fn through(handle: &'a Identity) -> Caller<'a> {
        Caller { handle: Some(handle), ..Caller::default() }
    }

    /// A call through an appender that was created after this many refusals.
    pub(super) fn in_order(handle: &'a Identity, refusals: RefusalCount) -> Caller<'a> {
        Caller { is_ordered: true, ..Caller::through(handle).unless_refused_since(refusals) }
    }

    /// The same caller, whose call fails if the log has refused records since it had this count.
    pub(crate) fn unless_refused_since(self, refusals: RefusalCount) -> Caller<'a> {
        Caller { known_refusals: Some(refusals), ..self }
    }

    /// Whether the call comes through a handle, and not from the log itself.
    pub(super) fn is_program(self) -> bool {
        self.handle.is_some()
    }

    /// The same caller, with the task that polls this future. Completes at its first poll.
    pub(super) async fn in_task(self) -> Caller<'a> {
        let address = poll_fn(|context| Poll::Ready(context.waker().data().addr())).await;
        Caller { task: NonZeroUsize::new(address), ..self }
    }

    /// The parties of the call. The thread is the current one, because a task may have moved. A
    /// thread that is destroying its local variables has no identity.
    pub(super) fn parties(self) -> Parties {
        let Some(handle) = self.handle else { return Parties::default() };
        let thread = THREAD.try_with(Identity::address).ok();
        [
            Some(Party::Handle(handle.address())),
            thread.map(Party::Thread),
            self.task.map(Party::Task),
        ]
    }

    /// The parties of the call, and all families of its handle.
    pub(super) fn parties_and_families(self) -> impl Iterator<Item = Party> {
        let families = self.handle.into_iter().flat_map(Identity::lineage).map(Identity::family);
        self.parties().into_iter().flatten().chain(families)
    }

    /// The handle that the caller's handle was cloned from.
    pub(super) fn parent(self) -> Option<Identity> {
        self.handle?.parent()
    }

    /// The presence of one of [`Caller::parties`].
    pub(super) fn presence(self, party: Party) -> Presence {
        let presence = match party {
            Party::Handle(_) => self.handle.map(Identity::presence),
            Party::Thread(_) => THREAD.try_with(Identity::presence).ok(),
            Party::Family(_) | Party::Task(_) => None,
        };
        presence.unwrap_or_default()
    }
}
