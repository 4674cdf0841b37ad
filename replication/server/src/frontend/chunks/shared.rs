//! Coalesces the reads of clients that tail a stream. Readers that wait for the same chunk share
//! one read of the log, and all receive its result.
//!
//! Invariants
//!  SHARED-1. A reader that leaves, or whose client is slow, delays no other reader: the read runs
//!      as a separate task, which is aborted when its last reader leaves. Test:
//!      `a_read_ends_with_its_last_reader`.
//!  SHARED-2. A chunk holds memory only until the last of its readers has it: the registry keeps
//!      weak references.
//!  SHARED-3. Each reader gets each record once: a read is shared only by readers that are at its
//!      first record. Test: `each_reader_gets_the_log` in cli/tests/http/durable/many_readers.rs.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use cairnlog_engine::Lsn;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::{Chunk, Encoder, ReadLimits};
use crate::frontend::node_streams::ServerId;

/// Resolves to the next chunk with records, or to `None` if each reader must do its own read.
type PendingChunk = BoxFuture<'static, Option<Arc<Chunk>>>;

/// One reader's handle of a shared read.
pub(super) type SharedRead = Shared<PendingChunk>;

/// The shared reads of one type of encoder.
type Registry<E> = HashMap<ReadKey<E>, WeakShared<PendingChunk>>;

/// Everything that determines the content of a chunk. Readers with equal keys share a read.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct ReadKey<E> {
    /// Several servers in a process may share their resources.
    pub(super) server: ServerId,
    pub(super) log: u32,
    pub(super) stream_id: Lsn,
    /// The chunk begins at the start of this range, and ends within it.
    pub(super) sequences: Range<u64>,
    pub(super) records_max: usize,
    pub(super) header: &'static [u8],
    pub(super) limits: ReadLimits,
    pub(super) encoder: E,
}

/// The shared reads of a process. Clones refer to the same reads.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedReads {
    /// Maps the `TypeId` of an encoder `E` to its `Registry<E>`.
    registries: Arc<Mutex<HashMap<TypeId, Box<dyn Any + Send>>>>,
}

impl SharedReads {
    /// Joins the read with this key. If no reader waits for such a read, spawns the future that
    /// `start` returns. `start` runs under the lock of the registries.
    pub(super) fn join_or_start<E: Encoder, F>(
        &self,
        key: ReadKey<E>,
        start: impl FnOnce() -> F,
    ) -> SharedRead
    where
        F: Future<Output = Option<Arc<Chunk>>> + Send + 'static,
    {
        let mut registries = self.registries.lock();
        let registry: &mut Registry<E> = registries
            .entry(TypeId::of::<E>())
            .or_insert_with(|| Box::new(Registry::<E>::new()))
            .downcast_mut()
            .expect("a registry is stored under the type of its encoder");
        if let Some(read) = registry.get(&key).and_then(WeakShared::upgrade) {
            return read;
        }

        let read = spawn(start());
        if registry.len() == registry.capacity() {
            // The map is full, so remove the finished reads before it grows. Then reserve as many
            // free slots as there are live entries, which keeps the amortized cost of this cleanup
            // constant per insertion.
            registry.retain(|_, read| read.upgrade().is_some());
            registry.reserve(registry.len());
        }
        // `downgrade` fails only if this handle was polled to completion, which has not happened.
        if let Some(weak) = read.downgrade() {
            registry.insert(key, weak);
        }
        read
    }
}

/// Runs `read` as a task. Dropping the last handle drops the `JoinSet`, which aborts the task.
fn spawn(read: impl Future<Output = Option<Arc<Chunk>>> + Send + 'static) -> SharedRead {
    let mut task = JoinSet::new();
    task.spawn(read);
    // A task that has panicked yields `None`, so each reader falls back to its own read.
    async move { task.join_next().await?.ok()? }.boxed().shared()
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::sync::oneshot;

    use super::*;
    use crate::frontend::RecordView;

    #[derive(Clone, PartialEq, Eq, Hash)]
    struct Format(u8);

    impl Encoder for Format {
        fn encode(&self, _: RecordView<'_>, _: &mut Vec<u8>) {}
    }

    fn key(from: u64, encoder: Format) -> ReadKey<Format> {
        ReadKey {
            server: ServerId::for_test(1),
            log: 1,
            stream_id: Lsn::new(1),
            sequences: from..u64::MAX,
            records_max: usize::MAX,
            header: b"",
            limits: ReadLimits::default(),
            encoder,
        }
    }

    #[tokio::test]
    async fn only_equal_reads_are_shared() {
        let reads = SharedReads::default();
        let first = reads.join_or_start(key(7, Format(1)), pending);
        assert!(first.ptr_eq(&reads.clone().join_or_start(key(7, Format(1)), pending)));
        assert!(!first.ptr_eq(&reads.join_or_start(key(8, Format(1)), pending)));
        assert!(!first.ptr_eq(&reads.join_or_start(key(7, Format(2)), pending)));
        let of_other_server = ReadKey { server: ServerId::for_test(2), ..key(7, Format(1)) };
        assert!(!first.ptr_eq(&reads.join_or_start(of_other_server, pending)));
    }

    /// SHARED-1.
    #[tokio::test]
    async fn a_read_ends_with_its_last_reader() {
        let reads = SharedReads::default();
        let (mut sender, receiver) = oneshot::channel();
        let first = reads.join_or_start(key(7, Format(1)), || async { receiver.await.ok() });
        let second = reads.join_or_start(key(7, Format(1)), pending);

        drop(first);
        tokio::task::yield_now().await;
        assert!(!sender.is_closed());

        drop(second);
        sender.closed().await;
    }
}
