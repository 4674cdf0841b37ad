//! Boxed futures, which keep compile times and code size down.
//!
//! An `async fn` is compiled again in each crate that polls it, with all that it awaits. So large
//! futures with many callers come from a function that returns a [`BoxFuture`], and is neither
//! generic nor inlined. That costs one allocation: use it for a request, never for a record.

use std::pin::Pin;

/// A future on the heap.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
/// For a public future that is `Sync`. Programs may rely on that.
pub type SyncBoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + Sync + 'a>>;
