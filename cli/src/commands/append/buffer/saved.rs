//! The state that `append --buffer` persists across restarts: the [`Bookmark`] and the destination
//! of the lines. It is stored in the cell of the local log, a small value that a log persists for
//! its application.

use std::path::Path;

use cairnlog_engine::{Log, Lsn};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::bookmark::Bookmark;
use super::directory;
use crate::exit::Failure;
use crate::output::print_message;

/// A longer stream name is saved as a hash, to keep the cell small.
const NAME_BYTES_MAX: usize = 400;

/// The log and the stream for which the lines were added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Destination {
    /// `None` until a server has reported the id.
    pub(super) log_id: Option<String>,
    /// `None` for lines without a stream.
    stream: Option<String>,
}

impl Destination {
    fn new(stream: Option<&str>) -> Destination {
        Destination { log_id: None, stream: stream.map(saved_name) }
    }

    /// The error for a command that specifies a different destination while lines for this
    /// destination are still unsent.
    pub(super) fn mismatch(&self, unsent_lines: u64) -> Failure {
        let destination = match &self.stream {
            Some(name) => format!("the stream {name:?}"),
            None => "another log".to_owned(),
        };
        let advice = "send them first by running `append` with the previous --server, --log and \
                      --stream, or use another --buffer";
        format!("the buffer still has {unsent_lines} unsent lines for {destination}: {advice}")
            .into()
    }
}

fn saved_name(stream: &str) -> String {
    if stream.len() <= NAME_BYTES_MAX {
        stream.to_owned()
    } else {
        format!("{:?}", digest(&SHA256, stream.as_bytes()))
    }
}

/// The content of the cell, which is the JSON array `[bookmark, destination]`.
pub(super) struct Saved {
    pub(super) bookmark: Bookmark,
    pub(super) destination: Destination,
}

impl Saved {
    /// Loads the state that the previous run saved, and adapts it for a run that appends to
    /// `stream`.
    pub(super) fn at_start(log: &Log, path: &Path, stream: Option<&str>) -> Result<Saved, Failure> {
        let first_line = log.first_lsn().since(Lsn::FIRST);
        let end_line = log.durable_lsn().since(Lsn::FIRST);
        let requested = Destination::new(stream);

        match Saved::decode(&log.cell()) {
            Some(Saved { bookmark, destination }) if bookmark.sent() < end_line => {
                if destination.stream != requested.stream {
                    return Err(destination.mismatch(end_line - bookmark.sent()));
                }
                Ok(Saved { bookmark: bookmark.restarted(end_line, stream), destination })
            }
            // All lines were sent, so the buffer is free for any destination.
            Some(Saved { bookmark, .. }) => {
                Ok(Saved { bookmark: bookmark.restarted(end_line, stream), destination: requested })
            }
            None if end_line == 0 => {
                Ok(Saved { bookmark: Bookmark::new(0), destination: requested })
            }
            // The cell is lost, but a marker file shows that this log is a buffer.
            None if directory::has_label(path) => {
                print_message(format_args!(
                    "the buffer has lost track of which lines were sent: all its {} lines are \
                     sent again, so the servers may store duplicates",
                    end_line - first_line
                ));
                Ok(Saved { bookmark: Bookmark::new(first_line), destination: requested })
            }
            None => Err(format!(
                "cannot use {} as --buffer: it contains a log that was not created by `append \
                 --buffer`; choose an empty directory",
                path.display()
            )
            .into()),
        }
    }

    pub(super) fn decode(cell: &[u8]) -> Option<Saved> {
        let (bookmark, destination) = serde_json::from_slice(cell).ok()?;
        Some(Saved { bookmark, destination })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&(&self.bookmark, &self.destination))
            .expect("numbers and strings always serialize")
    }
}
