//! Lets a task use a reader without blocking its thread. The task reads what is in memory, and
//! lends the reader to a worker thread for everything else.
//!
//! Invariants
//!  TASK-READER-1. A dropped future loses no record, because what a worker has read stays in the
//!     reader. Test: `a_tail_changes_between_tasks_and_threads` in tests/awaited/reading.rs.

use std::fmt::Debug;
use std::task::{Context, Poll, ready};

use crate::error::ReadError;
use crate::log::shared::LogShared;
use crate::log::tasks::Offloaded;

/// A worker reads batches of about this many bytes at once.
pub(crate) const READ_AHEAD_BYTES: usize = 1 << 20;

/// Where the next record of a reader is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextRecord {
    /// The record is buffered, and can be returned without I/O.
    InMemory,
    /// Finding the record may block, so a worker has to call [`Reader::read_ahead`].
    OnDisk,
    /// There is no next record yet.
    Absent,
}

/// A sequential reader of a log or of a stream.
pub(crate) trait Reader: Send + 'static {
    type Record;
    type Error: From<ReadError> + Debug + Send;

    /// The LSN or sequence number of the next record.
    fn position(&self) -> u64;

    /// Whether the reader is finished, and will return no record even if more are appended.
    fn is_over(&self) -> bool;

    /// The next record. May wait for the disk.
    fn read(&mut self) -> Result<Option<Self::Record>, Self::Error>;

    /// Looks for the next record in memory. Never waits for the disk.
    fn find_next(&mut self) -> Result<NextRecord, Self::Error>;

    /// Brings the next record into memory, if there is one, and about [`READ_AHEAD_BYTES`] after
    /// it. Fails only if the next record cannot be read.
    fn read_ahead(&mut self) -> Result<(), Self::Error>;
}

/// Wraps a reader so that an async task can poll it.
#[derive(Debug)]
pub(crate) struct TaskReader<R: Reader> {
    /// `None` while the reader is lent to a worker.
    reader: Option<R>,
    /// `Some` exactly while `reader` is `None`.
    lent: Option<Lent<R>>,
}

/// A reader that is currently lent to a worker thread.
#[derive(Debug)]
struct Lent<R: Reader> {
    /// The position of the reader. Reading ahead does not change it.
    position: u64,
    work: Offloaded<Returned<R>>,
    /// Is applied to the reader when it comes back.
    change: Option<fn(&mut R)>,
}

/// What a worker hands back.
#[derive(Debug)]
struct Returned<R: Reader> {
    reader: R,
    result: Result<(), R::Error>,
}

impl<R: Reader> TaskReader<R> {
    pub(crate) fn new(reader: R) -> TaskReader<R> {
        TaskReader { reader: Some(reader), lent: None }
    }

    pub(crate) fn position(&self) -> u64 {
        match &self.reader {
            Some(reader) => reader.position(),
            None => self.lent.as_ref().expect("`lent` is set while `reader` is None").position,
        }
    }

    /// The reader. Panics while it is lent, so call this only after [`TaskReader::poll_next`] was
    /// ready or [`TaskReader::wait_for_worker`] returned.
    pub(crate) fn reader(&mut self) -> &mut R {
        self.reader.as_mut().expect("the reader is not lent")
    }

    /// Changes the reader before its next read, without waiting for a worker. Replaces a change
    /// that is still pending.
    pub(crate) fn change(&mut self, change: fn(&mut R)) {
        match &mut self.lent {
            Some(lent) => lent.change = Some(change),
            None => change(self.reader()),
        }
    }

    /// Ready with true if the next record is in memory, and with false if there is none.
    pub(crate) fn poll_next(
        &mut self,
        log: &LogShared,
        context: &Context<'_>,
    ) -> Poll<Result<bool, R::Error>> {
        loop {
            if let Some(lent) = &self.lent {
                let returned = ready!(lent.work.poll(context));
                self.take_back(returned)?;
            }
            match self.reader().find_next()? {
                NextRecord::InMemory => return Poll::Ready(Ok(true)),
                NextRecord::Absent => return Poll::Ready(Ok(false)),
                NextRecord::OnDisk => self.lend_to_worker(log),
            }
        }
    }

    /// Blocks until a worker has returned the reader, if one has it.
    pub(crate) fn wait_for_worker(&mut self) -> Result<(), R::Error> {
        let Some(lent) = &self.lent else { return Ok(()) };
        let returned = lent.work.wait();
        self.take_back(returned)
    }

    fn lend_to_worker(&mut self, log: &LogShared) {
        let mut reader = self.reader.take().expect("the reader is not lent");
        let position = reader.position();
        let work = log.offload(move || {
            let result = reader.read_ahead();
            Returned { reader, result }
        });
        self.lent = Some(Lent { position, work, change: None });
    }

    fn take_back(&mut self, returned: Returned<R>) -> Result<(), R::Error> {
        let reader = self.reader.insert(returned.reader);
        if let Some(change) = self.lent.take().and_then(|lent| lent.change) {
            change(reader);
        }
        returned.result
    }
}
