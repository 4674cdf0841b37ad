//! The file, pipe or terminal from which `append` reads lines.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustix::event::PollFlags;

use super::rejected::Rejected;
use crate::args::AppendArgs;
use crate::exit::{Context, Failure};
use crate::output::has_event;
use crate::progress::Progress;

/// The capacity requested for an input pipe: the most that an unprivileged process may set.
#[cfg(target_os = "linux")]
const PIPE_BYTES: usize = 1 << 20;

/// The user's input. Clones share their state.
#[derive(Clone)]
pub(super) struct Source {
    file: Arc<File>,
    /// The path, or "standard input", for error messages.
    name: String,
    is_pipe: bool,
    /// Set once a read has reached end of file, or has failed.
    has_ended: Arc<AtomicBool>,
    /// The file size, if the input is a regular file.
    file_bytes: Option<u64>,
    progress: Progress,
    rejected: Arc<Mutex<Rejected>>,
}

impl Source {
    /// Opens the file given by `--input`, or standard input.
    pub(super) fn open(args: &AppendArgs) -> Result<Source, Failure> {
        let path = args.input.as_deref().filter(|path| *path != Path::new("-"));
        let name = path.map_or("standard input".to_owned(), |path| path.display().to_string());
        let mut file = match path {
            // The descriptor is duplicated, because `io::Stdin` has a small buffer.
            None => File::from(io::stdin().as_fd().try_clone_to_owned().context(&name)?),
            Some(path) => File::open(path).context(&name)?,
        };
        // An empty read detects a directory, which can be opened but not read.
        let _ = file.read(&mut []).context(&name)?;

        let metadata = file.metadata().context(&name)?;
        let is_pipe = metadata.file_type().is_fifo() || metadata.file_type().is_socket();
        #[cfg(target_os = "linux")]
        if is_pipe {
            // A larger pipe lets its writer continue for longer during an outage. Best effort.
            let _ = rustix::pipe::fcntl_setpipe_size(&file, PIPE_BYTES);
        }

        // A progress bar would mix with the LSNs on a terminal.
        let shows_progress = metadata.is_file() && !(args.print_lsn && io::stdout().is_terminal());
        Ok(Source {
            file: Arc::new(file),
            name,
            is_pipe,
            has_ended: Arc::default(),
            file_bytes: metadata.is_file().then_some(metadata.len()),
            progress: if shows_progress { Progress::of_bytes() } else { Progress::hidden() },
            rejected: Arc::new(Mutex::new(Rejected::open(args.rejected.as_deref())?)),
        })
    }

    pub(super) fn reader(&self) -> Box<dyn Read + Send> {
        Box::new(Arc::clone(&self.file))
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Whether another program writes the lines, to a pipe or a socket.
    pub(super) fn is_pipe(&self) -> bool {
        self.is_pipe
    }

    /// Whether the input is a terminal.
    pub(super) fn is_interactive(&self) -> bool {
        self.file.is_terminal()
    }

    /// Whether a program or a person may still write more lines.
    pub(super) fn is_open(&self) -> bool {
        (self.is_pipe || self.is_interactive())
            && !self.has_ended.load(Ordering::Relaxed)
            && !has_event(&self.file, PollFlags::IN, PollFlags::HUP)
    }

    /// Records that a read has reached the end of the input, or has failed.
    pub(super) fn mark_ended(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    pub(super) fn rejected(&self) -> MutexGuard<'_, Rejected> {
        self.rejected.lock()
    }

    pub(super) fn progress(&self) -> &Progress {
        &self.progress
    }

    pub(super) fn show_progress(&mut self) {
        if let Some(file_bytes) = self.file_bytes {
            let position = (&*self.file).stream_position().unwrap_or(0);
            self.progress.show(position, file_bytes);
        }
    }
}
