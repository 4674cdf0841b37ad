//! Sends signals to processes, and waits for the state of their threads, which `/proc` shows.

use std::process::Child;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::serving::TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Sends a signal. After SIGSTOP, waits until every thread has stopped: on a busy machine, they
/// keep working until the one that takes the signal gets a processor.
pub(crate) fn send_signal(child: &Child, signal: Signal) {
    kill_process(Pid::from_child(child), signal).unwrap();
    if signal == Signal::STOP {
        wait_for_threads(child, 'T');
    }
}

/// Waits until every thread sleeps. The process has then reacted to the signals and the input that
/// had reached it, as far as it can without a timer or another process.
pub(crate) fn wait_until_idle(child: &Child) {
    wait_for_threads(child, 'S');
}

/// Waits for a moment at which every thread has this state of proc(5), or has ended.
fn wait_for_threads(child: &Child, state: char) {
    let start = Instant::now();
    loop {
        let threads = threads_of(child);
        let have_state = threads.iter().all(|thread| [state, 'Z', 'X'].contains(&thread.state));
        // Threads are read one by one, so a second look must show that none has run in between.
        if have_state && threads == threads_of(child) {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "not all threads have the state {state}: {threads:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Thread {
    id: u32,
    state: char,
    /// How often it has gone to sleep.
    sleeps: u64,
}

fn threads_of(child: &Child) -> Vec<Thread> {
    let entries = std::fs::read_dir(format!("/proc/{}/task", child.id())).unwrap();
    // A thread may end after it was listed.
    let statuses =
        entries.filter_map(|entry| std::fs::read_to_string(entry.ok()?.path().join("status")).ok());
    statuses.map(|status| parse_status(&status)).collect()
}

fn parse_status(status: &str) -> Thread {
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
    Thread {
        id: field("Pid:").parse().unwrap(),
        state: field("State:").chars().next().unwrap(),
        sleeps: field("voluntary_ctxt_switches:").parse().unwrap(),
    }
}
