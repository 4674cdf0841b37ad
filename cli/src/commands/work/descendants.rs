//! Finds the descendants of the user's command that have left its process group, as GNU `timeout`
//! does. A signal to the group misses these processes, so they are signalled one by one.
//!
//! Processes are listed from `/proc`. Without `/proc` none are found, and only the group is
//! signalled.

use std::fs;

use rustix::process::{Pid, Signal, getpid, kill_process};

/// Fields from `/proc/PID/stat`. The kernel reports ids outside this PID namespace as 0.
struct Process {
    pid: Pid,
    is_zombie: bool,
    parent: i32,
    group: i32,
    session: i32,
}

impl Process {
    fn read(pid: Pid) -> Option<Process> {
        let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        // The fields follow the program name, which is in parentheses and may itself contain `) `.
        let mut fields = stat.rsplit_once(") ")?.1.split(' ');
        let is_zombie = fields.next()? == "Z";
        let mut next_number = || fields.next()?.parse().ok();
        Some(Process {
            pid,
            is_zombie,
            parent: next_number()?,
            group: next_number()?,
            session: next_number()?,
        })
    }
}

/// Whether `/proc` belongs to the PID namespace of this process. If not, its ids are unusable.
fn proc_matches_pid_namespace() -> bool {
    let own_pid = getpid().as_raw_pid().to_string();
    fs::read_link("/proc/self").is_ok_and(|link| link.as_os_str() == own_pid.as_str())
}

fn all_processes() -> Vec<Process> {
    if !proc_matches_pid_namespace() {
        return Vec::new();
    }
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    pids.filter_map(Process::read).collect()
}

/// The running descendants of `supervisor` outside of `group`. Daemons, which run in their own
/// sessions, are excluded.
pub(super) fn outside_of_group(supervisor: Pid, group: Pid) -> Vec<Pid> {
    let mut unvisited = all_processes();
    let root = unvisited.iter().find(|process| process.pid == supervisor);
    let Some(session) = root.map(|root| root.session) else { return Vec::new() };
    unvisited.retain(|process| process.session == session);
    let mut parents = vec![supervisor];
    let mut found = Vec::new();
    while let Some(parent) = parents.pop() {
        for child in unvisited.extract_if(.., |process| process.parent == parent.as_raw_pid()) {
            parents.push(child.pid);
            if child.group != group.as_raw_pid() && !child.is_zombie {
                found.push(child.pid);
            }
        }
    }
    found
}

/// Sends a signal to the processes that [`outside_of_group`] returns.
pub(super) fn signal_outside_of_group(supervisor: Pid, group: Pid, signal: Signal) {
    for pid in outside_of_group(supervisor, group) {
        // This fails if the process has just exited.
        let _ = kill_process(pid, signal);
    }
}

/// Whether a process is in a group. This reads `/proc`, because rustix's `getpgid` panics for a
/// group outside of this PID namespace.
#[cfg(target_os = "linux")]
pub(super) fn is_in_group(pid: Pid, group: Pid) -> bool {
    proc_matches_pid_namespace()
        && Process::read(pid).is_some_and(|process| process.group == group.as_raw_pid())
}

/// Whether a process is in a group.
#[cfg(not(target_os = "linux"))]
pub(super) fn is_in_group(pid: Pid, group: Pid) -> bool {
    rustix::process::getpgid(Some(pid)) == Ok(group)
}
