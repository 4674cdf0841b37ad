//! Reads the properties that a new thread inherits from the thread that starts it. Logs share
//! background threads only if these are equal. On systems other than Linux, they always are.

/// The beginnings of the lines of `/proc/thread-self/status` that show credentials and sandboxes.
#[cfg(target_os = "linux")]
const PRIVILEGE_FIELDS: [&str; 5] = ["Uid:", "Gid:", "CapEff:", "NoNewPrivs:", "Seccomp"];

/// The mounts that a thread sees, its privileges, its priority, and the processors that it may use.
/// A property is `None` if the system does not report it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ThreadContext {
    #[cfg(target_os = "linux")]
    mount_namespace: Option<std::path::PathBuf>,
    #[cfg(target_os = "linux")]
    privileges: Option<Vec<String>>,
    #[cfg(target_os = "linux")]
    nice: Option<i32>,
    #[cfg(target_os = "linux")]
    processors: Option<rustix::thread::CpuSet>,
}

impl ThreadContext {
    /// The context of the calling thread.
    pub(crate) fn current() -> ThreadContext {
        ThreadContext {
            #[cfg(target_os = "linux")]
            mount_namespace: std::fs::read_link("/proc/thread-self/ns/mnt").ok(),
            #[cfg(target_os = "linux")]
            privileges: privileges(),
            #[cfg(target_os = "linux")]
            nice: rustix::process::getpriority_process(None).ok(),
            #[cfg(target_os = "linux")]
            processors: rustix::thread::sched_getaffinity(None).ok(),
        }
    }
}

#[cfg(target_os = "linux")]
fn privileges() -> Option<Vec<String>> {
    let status = std::fs::read_to_string("/proc/thread-self/status").ok()?;
    let is_privilege = |line: &&str| PRIVILEGE_FIELDS.iter().any(|field| line.starts_with(field));
    Some(status.lines().filter(is_privilege).map(str::to_owned).collect())
}
