//! Waits for the next records of a stream. Readers that wait at one place for the same text share
//! one read, and its text.
//!
//! Invariants
//!  W1. A reader that leaves, or takes nothing, delays no other one: the read is a task of its own.
//!  W2. A text takes memory only until the last of its readers has it.
//!  W3. Each reader gets each record once: shared records are behind all those that were there when
//!      it came.
//!                                             test `each_reader_gets_the_log` in
//!                                             tests/http/many_readers.rs
//!
//! Bound: [`SHARED_BYTES_MAX`] for a record. Each reader reads a longer one itself.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnlog_replication::Lsn;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use super::answer::Refusal;
use super::memory::SHORT_BYTES;
use super::records::{Form, Limits, Piece, RecordReader};

const SHARED_BYTES_MAX: usize = 1 << 20;
/// Time between two looks at a stream that does not change.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);

/// The next records of a stream. `None` if each reader has to look itself: at an end, a limit or an
/// error.
type Coming = BoxFuture<'static, Option<Arc<Piece>>>;
/// Readers with the same values share a read: log, id of the stream in it, next number, end, form,
/// limits, and name of the text.
type Wanted = (u32, Lsn, u64, u64, Form, Limits, &'static str);
type Waiting = HashMap<Wanted, WeakShared<Coming>>;

impl RecordReader {
    /// The next records as a text that `write` makes, and that has this name. It begins with
    /// `front`. A reader that has been at the end of the stream waits for them, and gets `None` at
    /// the time `until`.
    pub(in crate::http) async fn next_text(
        &mut self,
        (name, until): (&'static str, Instant),
        (front, end, bytes): (&'static str, u64, usize),
        write: impl Fn(&mut Piece) + Copy + Send + 'static,
    ) -> Result<Option<Arc<Piece>>, Refusal> {
        let bytes = if self.is_behind { bytes } else { SHORT_BYTES };
        if self.has_all {
            let coming = {
                let info = &self.info;
                let at = self.next.sequence;
                let key = (info.log, info.id, at, end, self.form, self.limits, name);
                let shared = Arc::clone(&self.memory.shared);
                let mut shared = shared.lock();
                let waiting = shared.get_or_insert_default::<Waiting>();
                let known = waiting.get(&key).and_then(WeakShared::upgrade);
                known.unwrap_or_else(|| {
                    let coming = self.read_ahead((front, end, bytes), write);
                    if waiting.len() == waiting.capacity() {
                        waiting.retain(|_, coming| coming.upgrade().is_some());
                        waiting.reserve(waiting.len());
                    }
                    waiting.extend(coming.downgrade().map(|coming| (key, coming)));
                    coming
                })
            };
            let Ok(found) = timeout_at(until, coming).await else { return Ok(None) };
            if let Some(piece) = found {
                self.next = piece.next;
                self.open = None;
                self.is_behind = !piece.end.is_at_end;
                return Ok(Some(piece));
            }
        }
        let mut piece = self.piece(front, end, bytes).await?;
        write(&mut piece);
        Ok(Some(Arc::new(piece)))
    }

    /// Reads in a task that ends with the last reader who waits for it.
    fn read_ahead(
        &mut self,
        (front, end, bytes): (&'static str, u64, usize),
        write: impl Fn(&mut Piece) + Send + 'static,
    ) -> Shared<Coming> {
        let streams = &self.streams;
        let info = &self.info;
        // The reader keeps it, so that the stream is watched without a gap.
        let watch = self.watch.get_or_insert_with(|| Arc::new(streams.watch(info)));
        let watch = Arc::clone(watch);
        let mut task = JoinSet::new();
        let mut reader = RecordReader::new(streams, info, &self.memory, self.next);
        reader.form = self.form;
        reader.limits = self.limits;
        reader.open = self.open.take();
        reader.limits.record_bytes.get_or_insert(SHARED_BYTES_MAX);
        task.spawn(async move {
            loop {
                let changed = watch.changed();
                let mut piece = reader.piece(front, end, bytes).await.ok()?;
                if piece.records > 0 {
                    write(&mut piece);
                    return Some(Arc::new(piece));
                }
                if !piece.end.is_at_end || piece.end.is_closed {
                    return None;
                }
                // It may hold memory that others need.
                drop(piece);
                // Looks again at times, as every reader does.
                drop(timeout(LOOK_INTERVAL, changed).await);
            }
        });
        async move { task.join_next().await?.ok()? }.boxed().shared()
    }

    /// A text with an end that only this reader gets.
    pub(in crate::http) async fn join(
        &self,
        piece: Arc<Piece>,
        end: &str,
    ) -> Result<Bytes, Refusal> {
        match Arc::try_unwrap(piece) {
            Ok(mut piece) => {
                piece.bytes.extend_from_slice(end.as_bytes());
                Ok(piece.into_bytes())
            }
            Err(piece) => {
                let held = self.memory.hold(piece.bytes.len() + end.len()).await?;
                Ok(held.with([&piece.bytes, end.as_bytes()].concat()))
            }
        }
    }
}
