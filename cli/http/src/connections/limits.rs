//! Limits on the number and the duration of connections, which apply across all threads.
//!
//! Idle time is measured in sweeps, which are the periodic checks of all connections for idleness.

use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const CONNECTIONS_MIN: usize = 128;
const CONNECTIONS_MAX: usize = 16 << 10;
/// `cairnlog serve` warns if the process may open fewer files than this.
const OPEN_FILES_MIN: u64 = 4096;
/// `OPEN_MAX` of macOS, the highest limit that its setrlimit(2) is documented to accept.
const MACOS_OPEN_MAX: u64 = 10_240;
/// A new connection must send the head of its first request within this many sweeps.
pub(super) const FIRST_HEAD_SWEEPS: u32 = 5;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// The soft limit on open connections. Above it, old connections are closed gracefully.
    pub(super) connections: usize,
    /// The timeout for the first bytes of a connection, and separately for the TLS handshake.
    pub(super) handshake: Duration,
    /// The timeout for the head of the first request.
    pub(super) first_head: Duration,
    /// After its first request, a connection is closed when this many sweeps have found it idle.
    pub(super) idle_sweeps: u32,
    /// A client is disconnected if it accepts no byte of a response for this long.
    pub(super) stalled_write: Duration,
}

impl Limits {
    /// The time between two sweeps for idle connections.
    pub(super) fn sweep_interval(&self) -> Duration {
        self.first_head / FIRST_HEAD_SWEEPS
    }

    /// The hard limit on open connections. At this limit, old connections are aborted without
    /// finishing their responses.
    pub(super) fn connections_hard_max(&self) -> usize {
        self.connections + self.connections / 8
    }
}

impl Default for Limits {
    fn default() -> Limits {
        // Connections may use half of the file descriptors. The other half is left to the log.
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 2;
        let files = usize::try_from(files).unwrap_or(usize::MAX);
        Limits {
            connections: files.clamp(CONNECTIONS_MIN, CONNECTIONS_MAX),
            handshake: Duration::from_secs(5),
            first_head: Duration::from_secs(75),
            // 42 sweeps at intervals of 15 s are 630 s. Load balancers close idle connections after
            // up to 600 s, and can lose a request if the server closes first.
            idle_sweeps: 42,
            // A client that reads 100 kB/s may buffer several MB at once, and then accept nothing
            // for 50 s. `TCP_USER_TIMEOUT` is not used because it would treat such a client as
            // dead.
            stalled_write: Duration::from_secs(120),
        }
    }
}

/// Raises this process's soft limit on open files to its hard limit. Returns a warning if the
/// result is below `OPEN_FILES_MIN`.
pub fn raise_open_files() -> Option<String> {
    let limit = getrlimit(Resource::Nofile);
    let set_limit = |current| setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    let is_low = limit.current.is_some_and(|files| files < MACOS_OPEN_MAX);
    if set_limit(limit.maximum).is_err() && is_low {
        // macOS rejects its own hard limit, "unlimited". After an error the limit is unchanged.
        let _ = set_limit(Some(MACOS_OPEN_MAX));
    }

    // `None` means unlimited, which needs no warning.
    let files = getrlimit(Resource::Nofile).current?;
    if files >= OPEN_FILES_MIN {
        return None;
    }
    Some(format!(
        "the limit on open files is {files}, which allows only {} HTTP connections: raise the hard \
         limit (ulimit -Hn, or LimitNOFILE in systemd)",
        Limits::default().connections
    ))
}
