//! `append --buffer`: spools lines in a local log, the *buffer*, until the servers have committed
//! them.
//!
//! The input thread adds lines to the buffer (`writer`). The main thread sends them in *passes*
//! (`reader`): a pass uses one connection and one idempotent producer. The *bookmark* (`bookmark`)
//! records that producer and how many lines were sent, and `saved` persists the bookmark across
//! restarts. `directory` opens the log, and `damage` finds lines that corruption has destroyed.
//!
//! Invariants
//!  LINEBUFFER-1. The servers store every line exactly once, even after a kill: they know how
//!                many lines of the buffer they have.
//!                Test: `a_buffer_survives_its_command` in tests/commands/terminal.rs.
//!  LINEBUFFER-2. While the input is open, only a permanent error ends the command.
//!                Test: `a_lasting_error_ends_a_command_with_a_buffer` in
//!                tests/commands/terminal.rs.
//!  LINEBUFFER-3. Unsent lines go to the log and the stream for which they were added.
//!                Test: `kept_lines_stay_with_their_stream` in tests/commands/terminal.rs.
//!  LINEBUFFER-4. Corruption loses only the lines in damaged batches. The command reports them, and
//!                fails on exit. Test: `damage_costs_only_the_damaged_lines` in
//!                tests/commands/buffer.rs.
//!  LINEBUFFER-5. A line counts as sent only when it is committed, so the next pass repeats a line
//!                that a failover has lost. Test: `the_table_of_lost_records_holds` in
//!                tests/cluster/lost_records.rs.
//!
//! Units: lines are counted from 0, so line N is the record with LSN N + 1.

mod bookmark;
mod damage;
mod directory;
mod reader;
mod saved;
mod writer;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::{Config, Log, Lsn, RECORD_BYTES_MAX};
use parking_lot::Mutex;

use super::input::Input;
use super::lines::Lines;
use super::transfer::{Gate, InputThread, Transfer};
use super::{BATCH_BYTES_MAX, STREAM_LINE_BYTES_MAX, remote};
use crate::args::Cluster;
use crate::exit::Failure;
use crate::output::print_message;
pub(super) use bookmark::Bookmark;
use damage::end_of_damage;
use reader::PassReader;
use saved::{Destination, Saved};
use writer::BufferWriter;

/// Time between two checks for free space, or for the end of the input.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time between two attempts to send the lines.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum time between two periodic saves of the bookmark.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Spools the input in the buffer at `directory`, and sends the spooled lines to the servers.
pub(super) fn append(
    transfer: Transfer<'_>,
    cluster: &Cluster,
    directory: &Path,
) -> Result<(), Failure> {
    let Transfer { args, input, terminal, outage, .. } = transfer;
    let source = input.source.clone();
    // The writer and the sender each hold a token while they run. Each side detects that the other
    // has finished when its `Weak` reference to the other's token is dead.
    let writer_token = Arc::new(());
    let sender_token = Arc::new(());
    let config = directory::config(directory)?;
    let stream = args.stream.as_deref();
    let buffer = Buffer::open(directory, &config, Arc::downgrade(&writer_token), stream)?;

    let writer = BufferWriter {
        buffer: buffer.clone(),
        source: source.clone(),
        timeout: args.timeout(),
        sender_token: Arc::downgrade(&sender_token),
    };
    let gate = Gate::new(move |lines: &[&[u8]], _: u64| {
        // The closure owns the token, so closing the gate drops it.
        let _token = &writer_token;
        writer.add(lines)
    });
    terminal.handle_signals(&source, args.timeout(), gate.closer())?;
    let lines = Lines::new(STREAM_LINE_BYTES_MAX.min(config.record_bytes_max), BATCH_BYTES_MAX);
    let input_thread = InputThread::start(input, lines, gate)?;

    let send_result = loop {
        let pass_transfer = Transfer {
            args,
            // `Buffer::resume` replaces the empty reader.
            input: Input::new(source.clone(), Box::new(io::empty())),
            terminal,
            outage: outage.clone(),
            publisher: None,
            buffer: Some(buffer.clone()),
            commit_check: None,
        };
        match remote::append(pass_transfer, cluster) {
            Ok(()) => {
                let has_skipped_line = buffer.continue_after_skipped_line()?;
                if !has_skipped_line && (buffer.is_drained() || terminal.is_stopped()) {
                    break Ok(());
                }
            }
            Err(failure) => {
                let reason = failure.message.as_deref().unwrap_or_default();
                if failure.is_temporary && outage.retry_after_failure(reason) {
                    std::thread::sleep(RETRY_INTERVAL);
                } else if !buffer.lower_limit_from_error(&failure) {
                    break Err(failure);
                }
            }
        }
    };
    drop(sender_token);

    // After a failure the input thread may be blocked on an open input. It ends with the process.
    let may_be_blocked = send_result.is_err() && source.is_open();
    let input_result = if may_be_blocked { Ok(()) } else { input_thread.join(terminal) };
    buffer.finish(send_result.and(input_result))
}

/// The log with the lines, and the progress of sending them. Clones share both.
#[derive(Clone)]
pub(super) struct Buffer {
    directory: PathBuf,
    log: Log,
    sending: Arc<Mutex<Sending>>,
    /// If the current pass has skipped a line, the number of the following line. Otherwise 0.
    line_after_skipped: Arc<AtomicU64>,
    /// The longest line that the servers accept, as learned from their error messages.
    line_bytes_max: Arc<AtomicUsize>,
    /// Alive until the last line of the input is in the log.
    writer_token: Weak<()>,
}

/// The progress of sending.
struct Sending {
    saved: Saved,
    saved_at: Instant,
    /// Whether the bookmark's producer may already have appended lines to the servers.
    is_bookmark_used: bool,
    /// Whether the current pass has read the last line of the input.
    is_drained: Arc<AtomicBool>,
    /// The number of unsent lines that were lost to corruption.
    lost_lines: u64,
}

impl Buffer {
    fn open(
        directory: &Path,
        config: &Config,
        writer_token: Weak<()>,
        stream: Option<&str>,
    ) -> Result<Buffer, Failure> {
        let log = directory::open(directory, config)?;
        let saved = Saved::at_start(&log, directory, stream)?;
        directory::add_label(directory);

        let sending = Sending {
            // The bookmark has an end only if an earlier run left unsent lines behind.
            is_bookmark_used: saved.bookmark.end().is_some(),
            saved,
            saved_at: Instant::now(),
            is_drained: Arc::default(),
            lost_lines: 0,
        };
        let buffer = Buffer {
            directory: directory.to_owned(),
            log,
            sending: Arc::new(Mutex::new(sending)),
            line_after_skipped: Arc::default(),
            line_bytes_max: Arc::new(RECORD_BYTES_MAX.into()),
            writer_token,
        };
        // Save the bookmark before adding lines, so that after a restart the lines of this run can
        // be told apart from those of earlier runs.
        buffer.save(&mut buffer.sending.lock())?;
        Ok(buffer)
    }

    /// Saves the bookmark, and adds the numbers of unsent and lost lines to the command's result.
    fn finish(&self, mut result: Result<(), Failure>) -> Result<(), Failure> {
        let unsent = self.unsent_lines();
        let mut sending = self.sending.lock();
        // If this fails, the next start learns from the servers how many lines they have.
        let _ = self.save(&mut sending);

        if sending.lost_lines > 0 {
            let text = format!(
                "{} unsent lines were lost, because the buffer was corrupt",
                sending.lost_lines
            );
            result = match result {
                Ok(()) => Err(Failure::no(text)),
                Err(failure) => Err(failure.with_note(&text)),
            };
        }
        match result {
            Err(failure) if unsent > 0 => Err(failure.with_note(&format!(
                "{unsent} unsent lines remain in the buffer: run the command again with the same \
                 --buffer to send them"
            ))),
            result => result,
        }
    }

    /// Checks that the buffered lines are destined for the log with this id. Saves the id if none
    /// is saved yet. `log_id` is `None` if the servers have not opened their log.
    pub(super) fn check_log(&self, log_id: Option<&str>) -> Result<(), Failure> {
        let Some(log_id) = log_id else { return Ok(()) };
        let unsent = self.unsent_lines();
        let mut sending = self.sending.lock();
        match &sending.saved.destination.log_id {
            Some(saved_id) if saved_id == log_id => Ok(()),
            Some(_) => Err(Destination::default().mismatch(unsent)),
            None => {
                sending.saved.destination.log_id = Some(log_id.to_owned());
                self.save(&mut sending)
            }
        }
    }

    pub(super) fn line_bytes_max(&self) -> usize {
        self.line_bytes_max.load(Ordering::Relaxed)
    }

    /// Lowers the line size limit if the servers have rejected a line as too long. The status
    /// does not always have the leader's limit: it may come from a witness. Returns whether the
    /// limit has changed. The next pass then skips the line.
    fn lower_limit_from_error(&self, failure: &Failure) -> bool {
        let Some(limit) = failure.message.as_deref().and_then(parse_size_limit) else {
            return false;
        };
        let previous = self.line_bytes_max.fetch_min(limit, Ordering::Relaxed);
        limit < previous
    }

    /// The number of the next line that will be added.
    fn end_line(&self) -> u64 {
        self.log.durable_lsn().since(Lsn::FIRST)
    }

    /// The number of lines that the servers are not known to have.
    fn unsent_lines(&self) -> u64 {
        let sent = self.sending.lock().saved.bookmark.sent();
        self.end_line().saturating_sub(sent)
    }

    fn is_drained(&self) -> bool {
        self.sending.lock().is_drained.load(Ordering::Relaxed)
    }

    /// Starts a pass: points `input` at the first intact line that the servers have not stored.
    /// `fetch_number` asks the servers for the sequence or epoch of a bookmark's producer (see
    /// [`Bookmark::number_at`]). Returns the bookmark of the pass.
    pub(super) fn resume(
        &self,
        input: &mut Input,
        fetch_number: impl FnOnce(&Bookmark) -> Result<u64, Failure>,
    ) -> Result<Bookmark, Failure> {
        // A pass that has failed may have skipped a line, and lost earlier ones.
        self.line_after_skipped.store(0, Ordering::Relaxed);
        let sending = self.sending.lock();
        let mut bookmark = sending.saved.bookmark;
        let is_used = sending.is_bookmark_used;
        drop(sending);
        // Do not query an unused producer: the servers might scan their whole log for it.
        if is_used {
            bookmark = bookmark.confirmed(fetch_number(&bookmark)?, self.end_line());
        }

        let first_intact = self.first_intact_line(bookmark.sent())?;
        let lost = first_intact - bookmark.sent();
        if lost > 0 {
            print_message(format_args!(
                "{}: {lost} unsent lines are lost, because the buffer is corrupt: lines {} to \
                 {first_intact} of the buffer",
                self.directory.display(),
                bookmark.sent() + 1
            ));
        }
        // A producer's sequence numbers must have no gaps, so lost lines require a new producer.
        if lost > 0 || bookmark.is_finished() {
            bookmark = Bookmark::new(first_intact);
        }

        let mut sending = self.sending.lock();
        let is_new_producer = bookmark.id() != sending.saved.bookmark.id();
        sending.saved.bookmark = bookmark;
        sending.is_bookmark_used = true;
        sending.is_drained = Arc::default();
        sending.lost_lines += lost;
        if is_new_producer {
            self.save(&mut sending)?;
        }

        let start = Lsn::FIRST.plus(bookmark.sent());
        let end = bookmark.end().map_or(Lsn::MAX, |end| Lsn::FIRST.plus(end));
        let is_drained = Arc::clone(&sending.is_drained);
        let reader = PassReader::new(&self.log, start..end, self.writer_token.clone(), is_drained)?;
        input.continue_with(Box::new(reader), bookmark.sent());
        Ok(bookmark)
    }

    /// The first line at or after `line` that is not corrupt.
    fn first_intact_line(&self, line: u64) -> Result<u64, Failure> {
        let mut next = Lsn::FIRST.plus(line);
        loop {
            match end_of_damage(&self.log, next) {
                Ok(Some(end)) => next = end,
                Ok(None) => return Ok(next.since(Lsn::FIRST)),
                Err(error) => return Err(Failure::from(error).with_repair_hint(&self.directory)),
            }
        }
    }

    /// Records that the line before `next_line` was skipped. Not used for streams, which allow
    /// gaps. The pass must end, because the lines after the gap need a new producer.
    pub(super) fn record_skipped(&self, next_line: u64) {
        self.line_after_skipped.store(next_line, Ordering::Relaxed);
    }

    /// If the last pass has ended at a skipped line, starts a new producer after that line, and
    /// returns `true`. All lines before the skipped one must have been sent.
    fn continue_after_skipped_line(&self) -> Result<bool, Failure> {
        let next_line = self.line_after_skipped.swap(0, Ordering::Relaxed);
        if next_line == 0 {
            return Ok(false);
        }
        let mut sending = self.sending.lock();
        sending.saved.bookmark = Bookmark::new(next_line);
        sending.is_bookmark_used = false;
        self.save(&mut sending)?;
        Ok(true)
    }

    /// Records that the servers have lost lines of this pass, wherever it has ended.
    pub(super) fn require_another_pass(&self) {
        self.line_after_skipped.store(0, Ordering::Relaxed);
        self.sending.lock().is_drained = Arc::default();
    }

    /// Records that every line before `next_line` is committed on the servers, or was skipped.
    pub(super) fn record_sent(&self, next_line: u64) {
        let mut sending = self.sending.lock();
        sending.saved.bookmark.set_sent(next_line);
        if sending.saved_at.elapsed() > SAVE_INTERVAL {
            // If this fails, the next start learns from the servers how many lines they have.
            let _ = self.save(&mut sending);
        }
    }

    /// Persists the bookmark, and trims the lines that were sent. The caller holds the `sending`
    /// lock, so an older bookmark cannot overwrite a newer one.
    fn save(&self, sending: &mut Sending) -> Result<(), Failure> {
        sending.saved_at = Instant::now();
        self.log.set_cell(&sending.saved.encode())?;
        match self.log.trim(Lsn::FIRST.plus(sending.saved.bookmark.sent())) {
            // If the disk is too full to trim, the next save retries.
            Ok(_) | Err(ChangeError::Full(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Extracts the limit from an error message such as `... is over the limit of 9000 bytes`.
fn parse_size_limit(message: &str) -> Option<usize> {
    let (_, rest) = message.split_once(" is over the limit of ")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::sync::mpsc::channel;

    use cairnlog_engine::errors::AppendError;
    use clap::Parser;

    use super::*;
    use crate::args::{Args, Command};

    #[test]
    fn a_full_buffer_does_not_outlast_the_servers() {
        let scratch = tempfile::tempdir().unwrap();
        let input = scratch.path().join("input");
        let buffer = scratch.path().join("buffer");
        std::fs::write(&input, "one\ntwo\n").unwrap();
        // A server that does not respond.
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
        let message = ended.unwrap_err().message.unwrap();
        assert!(message.contains(&format!("cannot reach {server}")), "{message}");
    }

    #[test]
    fn refusals_name_the_limit() {
        let scratch = tempfile::tempdir().unwrap();
        let buffer = Buffer::open(scratch.path(), &Config::default(), Weak::new(), None).unwrap();
        let refusal = |bytes_max| {
            let error = AppendError::RecordTooLarge { bytes: 1 << 20, bytes_max };
            Failure::from(error).with_note("lines stored: 7")
        };
        assert!(
            buffer.lower_limit_from_error(&refusal(9000))
                && !buffer.lower_limit_from_error(&refusal(9000))
        );
        assert!(!buffer.lower_limit_from_error(&"the disk is full".into()));
        assert_eq!(buffer.line_bytes_max(), 9000);
    }
}
