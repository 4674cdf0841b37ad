//! Waits for the addresses and the lock of a server that was just killed.
//!
//! A killed process keeps them until the kernel has ended all its threads. A supervisor or a script
//! may start the next server before that.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// After this time, the holder is taken to be a server that continues to run.
const WAIT_MAX: Duration = Duration::from_secs(4);
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Retries `acquire` for up to 4 s while it fails with an error that `is_in_use` accepts.
///
/// # Errors
/// The error of the last attempt.
pub async fn retry_while_in_use<T, E, F: Future<Output = Result<T, E>>>(
    mut acquire: impl FnMut() -> F,
    is_in_use: fn(&E) -> bool,
) -> Result<T, E> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        match acquire().await {
            Err(error) if is_in_use(&error) && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_PAUSE).await;
    }
}
