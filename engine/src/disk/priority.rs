//! Lowers the CPU priority of threads that do background work.

/// Sets the nice value of this thread, from 0 to 19 for the lowest priority. Does nothing on macOS
/// and Windows, where the value applies to a whole process or does not exist.
pub fn set_thread_nice(nice: i32) {
    // After a failure, the thread merely competes with appends for the CPU.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::setpriority_process(None, nice);
    #[cfg(not(target_os = "linux"))]
    let _ = nice;
}
