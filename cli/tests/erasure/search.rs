//! Searches files for a text, as an auditor would. It knows nothing of the log's format, and uses
//! none of its readers.

use std::io::Read;
use std::path::{Path, PathBuf};

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// A file that has the text.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Hit {
    pub(super) path: PathBuf,
    /// Whether a zstd frame in the file has the text.
    pub(super) is_packed: bool,
}

/// The files below `folder` that have `text` in their name, their bytes, or any zstd frame.
pub(super) fn search(folder: &Path, text: &str) -> Vec<Hit> {
    let mut hits = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            hits.extend(search(&path, text));
            continue;
        }
        let bytes = match std::fs::read(&path) {
            // A running server has deleted the file.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            bytes => bytes.unwrap(),
        };
        let is_packed = unpacked_frames(&bytes).any(|frame| contains(&frame, text));
        if is_packed || contains(&bytes, text) || path.to_string_lossy().contains(text) {
            hits.push(Hit { path, is_packed });
        }
    }
    hits
}

fn contains(bytes: &[u8], text: &str) -> bool {
    // Invalid bytes are replaced, but never the ASCII characters around them.
    String::from_utf8_lossy(bytes).contains(text)
}

/// Unpacks whatever begins like a zstd frame, as far as that works.
fn unpacked_frames(bytes: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let starts = (0..bytes.len()).filter(|start| bytes[*start] == ZSTD_MAGIC[0]);
    starts.filter(|start| bytes[*start..].starts_with(&ZSTD_MAGIC)).map(|start| {
        let mut content = Vec::new();
        let mut frame = zstd::Decoder::with_buffer(&bytes[start..]).unwrap().single_frame();
        let _ = frame.read_to_end(&mut content);
        content
    })
}
