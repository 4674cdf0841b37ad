//! Collects the standard output of the user's command, whose lines `--results` stores as records.
//!
//! Bounds: [`BYTES_MAX`] bytes and [`RECORDS_MAX`] lines, which are the limits of a single append.

use std::future::pending;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use cairnlog_client::wire::frame::FRAME_BYTES_MAX;
use cairnlog_client::wire::request::RECORDS_MAX;
use rustix::io::Errno;
use tokio::net::unix::pipe::Receiver;
use tokio::time::timeout;

use crate::output::print_message;

const BYTES_MAX: usize = FRAME_BYTES_MAX;
const READ_BYTES: usize = 64 << 10;
/// How long to wait for output from the command's children after the command has exited.
const LATE_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Output {
    /// `None` after end of file, and without `--results`.
    pipe: Option<Receiver>,
    bytes: Vec<u8>,
    newlines: usize,
}

impl Output {
    /// Collects the output through a pipe. Also returns the standard output for the command.
    pub(super) fn collected() -> io::Result<(Output, OwnedFd)> {
        let (reader, writer) = io::pipe()?;
        let pipe = Receiver::from_owned_fd(reader.into())?;
        Ok((Output { pipe: Some(pipe), ..Output::default() }, writer.into()))
    }

    /// Collects nothing. Also returns the worker's own standard output, for the command to inherit.
    pub(super) fn inherited() -> io::Result<(Output, OwnedFd)> {
        Ok((Output::default(), io::stdout().as_fd().try_clone_to_owned()?))
    }

    /// Collects output while the command runs. Completes only on failure, such as too much output,
    /// and returns the reason. At end of file it stays pending.
    pub(super) async fn collect(&mut self) -> String {
        match self.read_to_end().await {
            Ok(()) => pending().await,
            Err(reason) => reason,
        }
    }

    /// Discards output and never returns, so that a terminating command cannot block on a full
    /// pipe.
    pub(super) async fn discard(&mut self) {
        while self.pipe.is_some() {
            self.bytes.clear();
            self.newlines = 0;
            // Exceeding a limit only restarts the loop, and a read error closes the pipe.
            let _ = self.read_to_end().await;
        }
        pending().await
    }

    /// Returns all output of a command that has ended, or the reason why it cannot be stored.
    pub(super) async fn finish(mut self) -> Result<Vec<u8>, String> {
        self.read_available()?;
        let bytes_at_exit = self.bytes.len();
        if let Ok(read) = timeout(LATE_OUTPUT_TIMEOUT, self.read_to_end()).await {
            return read.map(|()| self.bytes);
        }
        // On a busy machine, the timeout may have expired while output was still in the pipe.
        self.read_available()?;
        if self.pipe.is_none() {
            return Ok(self.bytes);
        }
        if self.bytes.len() > bytes_at_exit {
            // A child is still printing, so drop the last line, which may be incomplete.
            let last_newline = self.bytes.iter().rposition(|byte| *byte == b'\n');
            self.bytes.truncate(last_newline.map_or(0, |at| at + 1));
        }
        print_message(format_args!(
            "warning: a child process still has standard output open, although the command exited \
             {} s ago. The child's further output is not stored in the --results stream",
            LATE_OUTPUT_TIMEOUT.as_secs()
        ));
        Ok(self.bytes)
    }

    /// Reads the bytes that are already in the pipe, without waiting.
    fn read_available(&mut self) -> Result<(), String> {
        let mut buffer = vec![0; READ_BYTES];
        while let Some(pipe) = &self.pipe {
            match rustix::io::read(pipe, &mut buffer[..]) {
                Err(Errno::AGAIN) => break,
                read => self.handle_read(read.map_err(io::Error::from), &buffer)?,
            }
        }
        Ok(())
    }

    /// Reads until the pipe is closed. Cancel safe.
    async fn read_to_end(&mut self) -> Result<(), String> {
        let mut buffer = vec![0; READ_BYTES];
        while let Some(pipe) = &self.pipe {
            let read = pipe.readable().await.and_then(|()| pipe.try_read(&mut buffer));
            self.handle_read(read, &buffer)?;
            // Yield, so that a command that prints continuously cannot starve signal handling and
            // timeouts.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Handles the result of a read into `buffer`.
    fn handle_read(&mut self, read: io::Result<usize>, buffer: &[u8]) -> Result<(), String> {
        use io::ErrorKind::{Interrupted, WouldBlock};
        let bytes = match read {
            Ok(count) => &buffer[..count],
            Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => return Ok(()),
            Err(error) => {
                self.pipe = None;
                return Err(format!("cannot read its output: {error}"));
            }
        };
        // A read of 0 bytes means end of file.
        if bytes.is_empty() {
            self.pipe = None;
        }
        self.newlines += bytes.iter().filter(|byte| **byte == b'\n').count();
        let advice = "which is the limit for --results: print less, or lower --count";
        if self.bytes.len() + bytes.len() > BYTES_MAX {
            return Err(format!("its output exceeds {} MiB, {advice}", BYTES_MAX >> 20));
        }
        if self.newlines > RECORDS_MAX {
            return Err(format!("its output exceeds {RECORDS_MAX} lines, {advice}"));
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}

/// Splits the collected output into lines, without their newlines.
pub(super) fn lines(printed: &[u8]) -> Vec<&[u8]> {
    let lines = printed.split_inclusive(|byte| *byte == b'\n');
    lines.map(|line| line.strip_suffix(b"\n").unwrap_or(line)).collect()
}
