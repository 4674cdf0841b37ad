//! `append --buffer`: a log in a directory keeps the lines until the servers have them.
//!
//! The input thread adds lines to the log. The main thread sends them in passes, each with one
//! connection and one producer. `mark` chooses the producers, `directory` opens the log, and `kept`
//! reads it.
//!
//! Invariants
//!  B1. The servers store every line once, also if the command was killed: they know how many lines
//!      of the buffer they have.          test `a_buffer_survives_its_command` in tests/terminal.rs
//!  B2. While the input is open, only an error that stays ends the command.
//!                         test `a_lasting_error_ends_a_command_with_a_buffer` in tests/terminal.rs
//!  B3. Lines that are kept go to the log and stream for which they came.
//!                                     test `kept_lines_stay_with_their_stream` in
//!                                     tests/terminal.rs
//!  B4. Damage costs only the lines of the damaged batches. The command reports them, and fails at
//!      its end. test `damage_costs_only_the_damaged_lines` in tests/buffer.rs
//!
//! Bounds: [`BYTES_MAX`] on the disk. Then the command stops reading, and the pipe fills.

mod directory;
mod kept;
mod mark;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnlog_engine::{AppendError, ChangeError, Config, Log, Lsn, RECORD_BYTES_MAX};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::input::{Input, Lines, Source, Taken};
use super::{BATCH_BYTES_MAX, STREAM_LINE_BYTES_MAX, Transfer, append_to_servers, join, start};
use crate::args::Cluster;
use crate::exit::Failure;
use crate::output::print_message;
use kept::{Kept, end_of_damage};
use mark::Mark;

/// In unit tests, the first segment fills the buffer.
const BYTES_MAX: u64 = if cfg!(test) { 1 } else { 1 << 30 };
/// Time between two looks for room, or for the end of the input.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Time between two attempts to send the lines.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Time between two changes of the mark on the disk.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter wait for room is not reported: a small buffer is full whenever the input is faster
/// than the servers.
const QUIET_WAIT: Duration = Duration::from_secs(1);
/// Longer names of streams are saved as a hash.
const NAME_BYTES_MAX: usize = 400;

/// Where the lines belong. `None` if that is not known yet, or for the stream: no stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Destination {
    log_id: Option<String>,
    stream: Option<String>,
}

impl Destination {
    fn of(stream: Option<&str>) -> Destination {
        let saved = |name: &str| match name.len() {
            0..=NAME_BYTES_MAX => name.to_owned(),
            _ => format!("{:?}", digest(&SHA256, name.as_bytes())),
        };
        Destination { log_id: None, stream: stream.map(saved) }
    }

    fn refuse(&self, kept: u64) -> Failure {
        let stream = self.stream.as_ref().map(|name| format!("the stream {name:?}"));
        let place = stream.as_deref().unwrap_or("another log");
        let advice = "send them there first, or use another --buffer";
        format!("the buffer keeps {kept} lines for {place}: {advice}").into()
    }
}

/// What the user cell of the log holds.
struct Saved {
    mark: Mark,
    destination: Destination,
}

impl Saved {
    fn decode(cell: &[u8]) -> Option<Saved> {
        let (mark, destination) = serde_json::from_slice(cell).ok()?;
        Some(Saved { mark, destination })
    }

    fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&(&self.mark, &self.destination)).expect("it has numbers and texts")
    }
}

/// How far the sending has come.
struct Sending {
    saved: Saved,
    saved_at: Instant,
    /// Whether the servers may have lines under the numbers of the mark.
    is_mark_used: bool,
    /// Whether the current pass has read the last line of the input.
    is_drained: Arc<AtomicBool>,
    /// Lines that damage has destroyed before they were sent.
    lost: u64,
}

#[derive(Clone)]
pub(super) struct Buffer {
    directory: PathBuf,
    log: Log,
    sending: Arc<Mutex<Sending>>,
    /// The number of the line behind one that a log does not take, or 0.
    skipped: Arc<AtomicU64>,
    /// The longest line that the servers take, as far as their refusals have told it.
    line_bytes_max: Arc<AtomicUsize>,
    /// Lives until the last line is in the log.
    filling: Weak<()>,
}

/// Stores the lines in a buffer, and sends them from there.
pub(super) fn append(
    transfer: Transfer<'_>,
    cluster: &Cluster,
    directory: &Path,
) -> Result<(), Failure> {
    let Transfer { args, input, terminal, outage, .. } = transfer;
    let filling = Arc::new(());
    let emptying = Arc::new(());
    let config = directory::config(directory)?;
    let stream = args.stream.as_deref();
    let buffer = Buffer::open(directory, &config, Arc::downgrade(&filling), stream)?;
    let source = input.source.clone();
    let keeper = Keeper {
        buffer: buffer.clone(),
        source: source.clone(),
        timeout: args.timeout(),
        emptying: Arc::downgrade(&emptying),
    };
    let lines = Lines::new(STREAM_LINE_BYTES_MAX.min(config.record_bytes_max), BATCH_BYTES_MAX);
    let keep = move |lines: &[&[u8]], _| {
        let _lives = &filling;
        keeper.keep(lines)
    };
    let (feeding, _) = start(input, lines, keep, Some((terminal, 2 * args.timeout())))?;
    let sent = loop {
        let pass = Transfer {
            args,
            // `resume` sets where it begins.
            input: Input::new(source.clone(), Box::new(io::empty())),
            terminal,
            outage: outage.clone(),
            publisher: None,
            buffer: Some(buffer.clone()),
        };
        match append_to_servers(pass, cluster) {
            Err(failure)
                if failure.is_temporary
                    && outage.note(failure.message.as_deref().unwrap_or_default()) =>
            {
                std::thread::sleep(RETRY_INTERVAL);
            }
            Ok(()) if buffer.pass_skipped()? => {}
            Ok(()) if !buffer.is_drained() && !terminal.is_stopped() => {}
            // The next pass skips what is too long.
            Err(failure) if buffer.learn_limit(&failure) => {}
            sent => break sent,
        }
    };
    drop(emptying);
    // The input thread may wait for a line, and then ends with the process.
    let waits = sent.is_err() && source.is_open();
    buffer.finish(sent.and(if waits { Ok(()) } else { join(feeding, terminal) }))
}

impl Buffer {
    fn open(
        directory: &Path,
        config: &Config,
        filling: Weak<()>,
        stream: Option<&str>,
    ) -> Result<Buffer, Failure> {
        let log = directory::open(directory, config)?;
        let first = log.first_lsn().since(Lsn::FIRST);
        let end = log.durable_lsn().since(Lsn::FIRST);
        let wanted = Destination::of(stream);
        let saved = match Saved::decode(&log.cell()) {
            Some(Saved { mark, destination }) if mark.sent < end => {
                if destination.stream != wanted.stream {
                    return Err(destination.refuse(end - mark.sent));
                }
                Saved { mark: mark.restarted(end, stream), destination }
            }
            Some(Saved { mark, .. }) => {
                Saved { mark: mark.restarted(end, stream), destination: wanted }
            }
            None if end == 0 => Saved { mark: Mark::new(0), destination: wanted },
            None if directory::has_label(directory) => {
                print_message(format_args!(
                    "the buffer has lost its note of what was sent: it sends all its {} lines, and \
                     the servers may store some of them twice",
                    end - first
                ));
                Saved { mark: Mark::new(first), destination: wanted }
            }
            None => {
                return Err(format!("{} has a log that is no buffer", directory.display()).into());
            }
        };
        directory::add_label(directory);
        let sending = Sending {
            is_mark_used: saved.mark.end.is_some(),
            saved,
            saved_at: Instant::now(),
            is_drained: Arc::default(),
            lost: 0,
        };
        let buffer = Buffer {
            directory: directory.to_owned(),
            log,
            sending: Arc::new(Mutex::new(sending)),
            skipped: Arc::default(),
            line_bytes_max: Arc::new(RECORD_BYTES_MAX.into()),
            filling,
        };
        // Before a line is added, so that the next start knows which lines came from this one.
        buffer.save(&mut buffer.sending.lock())?;
        Ok(buffer)
    }

    /// The result of the command, with what the buffer has kept and lost.
    fn finish(&self, mut ended: Result<(), Failure>) -> Result<(), Failure> {
        let kept = self.kept();
        let mut sending = self.sending.lock();
        // The servers know the mark, too.
        let _ = self.save(&mut sending);
        if sending.lost > 0 {
            let text = format!("{} lines were lost by damage to the buffer", sending.lost);
            ended = Err(match ended {
                Ok(()) => Failure::no(text),
                Err(failure) => failure.and(&text),
            });
        }
        ended.map_err(|failure| match kept {
            0 => failure,
            _ => failure.and(&format!("{kept} lines are kept for the next start")),
        })
    }

    /// Checks that the lines are for the log with this id. Servers without a log do not tell it.
    pub(super) fn check_log(&self, log_id: Option<&str>) -> Result<(), Failure> {
        let Some(log_id) = log_id else { return Ok(()) };
        let kept = self.kept();
        let mut sending = self.sending.lock();
        match &sending.saved.destination.log_id {
            Some(known) if known == log_id => return Ok(()),
            Some(_) => return Err(Destination::default().refuse(kept)),
            None => sending.saved.destination.log_id = Some(log_id.to_owned()),
        }
        self.save(&mut sending)
    }

    pub(super) fn line_bytes_max(&self) -> usize {
        self.line_bytes_max.load(Ordering::Relaxed)
    }

    /// Whether the servers have refused a line, and named a limit that was not known. Older ones
    /// tell it only then.
    fn learn_limit(&self, failure: &Failure) -> bool {
        let text = failure.message.as_deref().unwrap_or_default();
        let limit = text
            .split_once(" is over the limit of ")
            .and_then(|(_, limit)| limit.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok());
        limit.is_some_and(|limit| limit < self.line_bytes_max.fetch_min(limit, Ordering::Relaxed))
    }

    /// The number of the next line.
    fn end(&self) -> u64 {
        self.log.durable_lsn().since(Lsn::FIRST)
    }

    /// The number of lines that are not known to be sent.
    fn kept(&self) -> u64 {
        let sent = self.sending.lock().saved.mark.sent;
        self.end().saturating_sub(sent)
    }

    fn is_drained(&self) -> bool {
        self.sending.lock().is_drained.load(Ordering::Relaxed)
    }

    /// Lets the input begin with the first intact line that the servers do not have. `ask` gets
    /// from them the number of a mark's producer; see [`Mark::number_at`].
    pub(super) fn resume(
        &self,
        input: &mut Input,
        ask: impl FnOnce(&Mark) -> Result<u64, Failure>,
    ) -> Result<Mark, Failure> {
        let sending = self.sending.lock();
        let mut mark = sending.saved.mark;
        let is_used = sending.is_mark_used;
        drop(sending);
        // For a producer that is new to them, servers may search their whole log.
        if is_used {
            mark = mark.confirmed(ask(&mark)?, self.end());
        }
        let intact = self.first_intact_line(mark.sent)?;
        let lost = intact - mark.sent;
        if lost > 0 {
            print_message(format_args!(
                "{}: damage has destroyed {lost} lines before they were sent: lines {} to {intact} \
                 of the buffer",
                self.directory.display(),
                mark.sent + 1
            ));
        }
        // A log accepts no number after a gap.
        if lost > 0 || mark.is_finished() {
            mark = Mark::new(intact);
        }
        let mut sending = self.sending.lock();
        let is_new = mark.id != sending.saved.mark.id;
        sending.saved.mark = mark;
        sending.is_mark_used = true;
        sending.is_drained = Arc::default();
        sending.lost += lost;
        if is_new {
            self.save(&mut sending)?;
        }
        input.lines = mark.sent;
        let start = Lsn::FIRST.plus(mark.sent);
        input.reader = Box::new(Kept {
            tail: self.log.tail(start)?,
            start,
            end: mark.end.map_or(Lsn::MAX, |end| Lsn::FIRST.plus(end)),
            text: VecDeque::new(),
            filling: self.filling.clone(),
            is_drained: Arc::clone(&sending.is_drained),
        });
        Ok(mark)
    }

    /// The first line from this one on that damage has not destroyed.
    fn first_intact_line(&self, line: u64) -> Result<u64, Failure> {
        let mut next = Lsn::FIRST.plus(line);
        loop {
            match end_of_damage(&self.log, next) {
                Ok(Some(end)) => next = end,
                Ok(None) => return Ok(next.since(Lsn::FIRST)),
                Err(error) => return Err(Failure::from(error).and_repair(&self.directory)),
            }
        }
    }

    /// The lines before this one are skipped. A log takes no number behind a gap, so that the next
    /// lines need another producer.
    pub(super) fn skip(&self, next: u64, is_log: bool) -> Taken {
        if is_log {
            self.skipped.store(next, Ordering::Relaxed);
            return Taken::Over;
        }
        self.note_sent(next);
        Taken::All
    }

    /// Continues behind a line that was skipped. All lines before it are sent.
    fn pass_skipped(&self) -> Result<bool, Failure> {
        let next = self.skipped.swap(0, Ordering::Relaxed);
        if next > 0 {
            let mut sending = self.sending.lock();
            sending.saved.mark = Mark::new(next);
            sending.is_mark_used = false;
            self.save(&mut sending)?;
        }
        Ok(next > 0)
    }

    /// The servers have all lines before this one, or these are skipped.
    pub(super) fn note_sent(&self, next: u64) {
        let mut sending = self.sending.lock();
        sending.saved.mark.sent = next;
        if sending.saved_at.elapsed() > SAVE_INTERVAL {
            // The servers know the mark, too.
            let _ = self.save(&mut sending);
        }
    }

    /// Notes the mark on the disk, and drops what was sent. The lock of `sending` keeps an older
    /// mark from replacing a newer one.
    fn save(&self, sending: &mut Sending) -> Result<(), Failure> {
        sending.saved_at = Instant::now();
        self.log.set_cell(&sending.saved.encode())?;
        match self.log.trim(Lsn::FIRST.plus(sending.saved.mark.sent)) {
            // The next save tries again.
            Ok(_) | Err(ChangeError::Full(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Adds the lines of the input to a buffer.
struct Keeper {
    buffer: Buffer,
    source: Source,
    /// How long to wait for free space after the input has ended.
    timeout: Duration,
    /// Lives while lines are sent.
    emptying: Weak<()>,
}

/// What a full buffer waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Servers,
    FreeSpace,
}

impl Keeper {
    /// Adds lines. Waits for room while lines are sent.
    fn keep(&self, lines: &[&[u8]]) -> Result<Taken, Failure> {
        let Buffer { log, sending, directory, .. } = &self.buffer;
        let mut awaited = Awaited::Servers;
        let mut since = Instant::now();
        let mut is_told = false;
        loop {
            let has_room = log.stats().segment_bytes <= BYTES_MAX;
            let now_awaited = match has_room.then(|| log.append_batch(lines)) {
                Some(Err(AppendError::Full(_))) if self.buffer.kept() == 0 => Awaited::FreeSpace,
                None | Some(Err(AppendError::Full(_))) => Awaited::Servers,
                // The line was skipped.
                Some(Err(AppendError::Empty)) => return Ok(Taken::All),
                Some(kept) => return Ok(kept.map(|_| Taken::All)?),
            };
            if now_awaited != awaited {
                awaited = now_awaited;
                since = Instant::now();
                is_told = false;
            }
            if self.emptying.strong_count() == 0 {
                print_message("the buffer is full: the rest of the input is not kept");
                return Ok(Taken::Over);
            }
            let name = directory.display();
            let is_late = since.elapsed() > self.timeout && !self.source.is_open();
            if awaited == Awaited::FreeSpace && is_late {
                let advice = "free some space, or use another --buffer";
                let text = "the disk is full, and the rest of the input is not stored";
                return Err(format!("{name}: {text}: {advice}").into());
            }
            if !is_told && since.elapsed() > QUIET_WAIT {
                is_told = true;
                match awaited {
                    Awaited::Servers => print_message(
                        "the buffer is full: the input waits until the servers take lines",
                    ),
                    Awaited::FreeSpace => print_message(format_args!(
                        "{name}: the disk is full, although the servers have all lines of the \
                         buffer: the input waits for free space"
                    )),
                }
            }
            // Drops what was sent. If that fails, there is no room yet.
            let _ = self.buffer.save(&mut sending.lock());
            std::thread::sleep(LOOK_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::sync::mpsc::channel;

    use clap::Parser;

    use super::*;
    use crate::args::{Args, Command};

    #[test]
    fn a_full_buffer_does_not_outlast_the_servers() {
        let scratch = tempfile::tempdir().unwrap();
        let input = scratch.path().join("input");
        let buffer = scratch.path().join("buffer");
        std::fs::write(&input, "one\ntwo\n").unwrap();
        // A server that does not answer.
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let server = silent.local_addr().unwrap().to_string();
        let mut args = vec!["cairnlog", "append", "--timeout", "1", "--server", &server];
        args.extend(["--input", input.to_str().unwrap(), "--buffer", buffer.to_str().unwrap()]);
        let Command::Append(args) = Args::try_parse_from(args).unwrap().command else {
            panic!("it is `append`")
        };
        let (ending, ended) = channel();
        std::thread::spawn(move || ending.send(crate::commands::append::run(&args)));
        let ended = ended.recv_timeout(Duration::from_secs(60)).expect("it waits for room");
        let said = ended.unwrap_err().message.unwrap();
        assert!(said.contains(&format!("cannot reach {server}")), "{said}");
    }

    #[test]
    fn refusals_name_the_limit() {
        let scratch = tempfile::tempdir().unwrap();
        let buffer = Buffer::open(scratch.path(), &Config::default(), Weak::new(), None).unwrap();
        let refusal = |bytes_max| {
            let error = AppendError::RecordTooLarge { bytes: 1 << 20, bytes_max };
            Failure::from(error).and("lines stored: 7")
        };
        assert!(buffer.learn_limit(&refusal(9000)) && !buffer.learn_limit(&refusal(9000)));
        assert!(!buffer.learn_limit(&"the disk is full".into()));
        assert_eq!(buffer.line_bytes_max(), 9000);
    }
}
