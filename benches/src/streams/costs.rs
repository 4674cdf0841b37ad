//! What streams cost besides appends: creation, memory, files, threads, reads, and an open after
//! `kill -9`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use cairnlog_benches::load::record_of;
use cairnlog_benches::machine::{bytes_read_by, resident_bytes};
use cairnlog_benches::{Result, approximate};
use cairnlog_engine::streams::StreamLog;
use cairnlog_engine::{Config, Log};

use crate::targets::Streams;
use crate::{RECORD_BYTES, in_new_folder};

/// The hidden option with which the program starts itself.
pub(crate) const CHILD_OPTION: &str = "fill";
/// Records of each stream that is read, and the streams that are read.
const DEPTH: usize = 50;
const STREAMS_READ: usize = 100;

/// Prints how long a log takes to open after a crash, with streams and without.
pub(crate) fn open(dir: &Path, streams: u32, rounds: usize) -> Result<()> {
    for target in ["log", "streams"] {
        let mut times = Vec::new();
        for _ in 0..rounds {
            times.push(in_new_folder(dir, |folder| open_after_kill(target, folder, streams))?);
        }
        times.sort_unstable();
        let median = times[rounds / 2].as_secs_f64() * 1000.0;
        println!("| open after `kill -9` | {target} | {median:.0} ms | | | |");
    }
    Ok(())
}

/// Creates streams and reads some. Prints a row for each cost.
pub(crate) fn create_and_read(dir: &Path, streams: u32) -> Result<()> {
    let before = resident_bytes()?;
    let target = Streams::open(dir, streams)?;
    let (files, threads) = handles()?;
    let started = Instant::now();
    target.create_all()?;
    let elapsed = started.elapsed().as_secs_f64();
    let count = f64::from(streams);
    // Their threads end, and the background work is done.
    thread::sleep(Duration::from_secs(1));
    let memory = approximate(resident_bytes()?.saturating_sub(before)) / count;
    println!("| created, 256 calls in flight | streams | {:.0}/s | | | |", count / elapsed);
    println!("| memory of a new stream | streams | {memory:.0} B | | | |");
    let (files_now, threads_now) = handles()?;
    println!("| files and threads, without streams | streams | {files} and {threads} | | | |");
    println!("| files and threads | streams | {files_now} and {threads_now} | | | |");

    let record = record_of(RECORD_BYTES);
    target.append_to_all(&record, DEPTH)?;
    let read_before = bytes_read_by(std::process::id())?;
    let started = Instant::now();
    let step = target.names.len() / STREAMS_READ;
    let mut returned = 0;
    for name in target.names.iter().step_by(step) {
        for read in target.log.read(name, 0)? {
            returned += u64::try_from(read?.len())?;
        }
    }
    let factor =
        approximate(bytes_read_by(std::process::id())? - read_before) / approximate(returned);
    let each = started.elapsed().as_secs_f64() * 1000.0 * approximate(RECORD_BYTES as u64);
    let each = each * approximate(DEPTH as u64) / approximate(returned);
    println!("| read {DEPTH} records of a stream | streams | {each:.2} ms | | | |");
    println!("| bytes read for each byte returned | streams | {factor:.0} | | | |");
    Ok(target.log.close()?)
}

/// Open files and threads of this process.
fn handles() -> Result<(usize, usize)> {
    let count = |folder: &str| Ok::<_, std::io::Error>(fs::read_dir(folder)?.count());
    Ok((count("/proc/self/fd")?, count("/proc/self/task")?))
}

/// Lets another process fill a log, kills it, and opens the log.
fn open_after_kill(target: &str, dir: &Path, streams: u32) -> Result<Duration> {
    let mut child = Command::new(std::env::current_exe()?)
        .args([format!("--{CHILD_OPTION}={target}"), format!("--streams={streams}")])
        .arg("--dir")
        .arg(dir)
        .stdout(Stdio::piped())
        .spawn()?;
    let output = child.stdout.take().ok_or("the output is piped")?;
    let mut line = String::new();
    BufReader::new(output).read_line(&mut line)?;
    child.kill()?;
    child.wait()?;
    if line != "filled\n" {
        return Err("the process that fills the log has failed".into());
    }
    let started = Instant::now();
    if target == "log" {
        let (log, _report) = Log::open(dir, Config::default())?;
        let elapsed = started.elapsed();
        log.close()?;
        return Ok(elapsed);
    }
    let log = StreamLog::open(dir, Config::default())?;
    let elapsed = started.elapsed();
    if log.stream_count() != usize::try_from(streams)? {
        return Err(format!("{} streams are left", log.stream_count()).into());
    }
    log.close()?;
    Ok(elapsed)
}

/// Runs in the child: fills a log, says so, and waits for its end.
pub(crate) fn run_child(target: &str, dir: &Path, streams: u32) -> Result<()> {
    let record = record_of(RECORD_BYTES);
    // Open until the process is killed.
    let _log: Box<dyn std::any::Any> = if target == "log" {
        let (log, _report) = Log::open(dir, Config::default())?;
        for _ in 0..2 * streams {
            let _accepted = log.append_buffered(&record)?;
        }
        log.sync()?;
        Box::new(log)
    } else {
        let filled = Streams::open(dir, streams)?;
        filled.create_all()?;
        filled.append_to_all(&record, 1)?;
        Box::new(filled)
    };
    println!("filled");
    loop {
        thread::park();
    }
}
