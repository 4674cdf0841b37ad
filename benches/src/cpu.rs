//! CPU time of servers and their children, from `/proc/PID/stat`.
//!
//! User and system time, in steps of 10 ms. Includes children that have ended, if their parent has
//! waited for them. Includes io_uring workers, which are threads of the process. The kernel charges
//! soft interrupts to the thread that they interrupt.

use std::fs;

use rustix::param::clock_ticks_per_second;

use crate::{Result, approximate};

/// Fields of `/proc/PID/stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stat {
    id: u32,
    parent: u32,
    ticks: u64,
}

/// CPU seconds of the processes `roots` and their children since their start.
pub fn seconds_of(roots: &[u32]) -> Result<f64> {
    let mut stats = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let path = entry?.path().join("stat");
        // Not a process, or the process has just ended.
        let Ok(line) = fs::read_to_string(path) else { continue };
        stats.extend(parse(&line));
    }
    if let Some(root) = roots.iter().find(|root| stats.iter().all(|stat| stat.id != **root)) {
        return Err(format!("the server with process id {root} has ended").into());
    }
    Ok(approximate(ticks_below(roots, &stats)) / approximate(clock_ticks_per_second()))
}

fn ticks_below(roots: &[u32], stats: &[Stat]) -> u64 {
    let mut ticks = 0;
    let mut ids = roots.to_vec();
    while let Some(id) = ids.pop() {
        ticks += stats.iter().filter(|stat| stat.id == id).map(|stat| stat.ticks).sum::<u64>();
        ids.extend(stats.iter().filter(|stat| stat.parent == id).map(|stat| stat.id));
    }
    ticks
}

/// Parses `PID (NAME) STATE PPID ...`. The name may contain spaces and brackets. Fields 14 and 15,
/// counted from 1, are user and system time, fields 16 and 17 those of children that have ended.
fn parse(line: &str) -> Option<Stat> {
    let (before, after) = line.rsplit_once(") ")?;
    let id = before.split(' ').next()?.parse().ok()?;
    let fields: Vec<&str> = after.split_ascii_whitespace().collect();
    let ticks = fields.get(11..15)?.iter().map(|field| field.parse::<u64>().ok());
    Some(Stat { id, parent: fields.get(1)?.parse().ok()?, ticks: ticks.sum::<Option<u64>>()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_of_the_kernel_is_parsed() {
        let line = "42 (a) b (c) S 7 42 42 0 -1 4194560 1 2 3 4 100 20 3 4 20 0 1 0 99";
        assert_eq!(parse(line), Some(Stat { id: 42, parent: 7, ticks: 127 }));
        assert_eq!(parse("42 (a) S 7"), None);
        assert_eq!(parse(""), None);
    }

    #[test]
    fn only_children_count() {
        let stat = |id, parent, ticks| Stat { id, parent, ticks };
        let stats =
            [stat(1, 0, 1), stat(5, 1, 10), stat(6, 5, 100), stat(7, 6, 1000), stat(8, 1, 1)];
        assert_eq!(ticks_below(&[5], &stats), 1110);
        assert_eq!(ticks_below(&[6, 8], &stats), 1101);
    }

    #[test]
    fn a_missing_process_is_an_error() {
        let used = || seconds_of(&[std::process::id()]).expect("this process is running");
        let before = used();
        let started = std::time::Instant::now();
        while used() <= before {
            assert!(started.elapsed().as_secs() < 60, "a busy loop uses CPU time");
        }
        assert!(seconds_of(&[u32::MAX]).is_err());
    }
}
