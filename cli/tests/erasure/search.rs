//! Searches files for a text, as an auditor would. It knows nothing of the log's format, and uses
//! none of its readers. It finds zstd and lz4 frames by their magic numbers, also inside others.

use std::io::Read;
use std::path::{Path, PathBuf};

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const LZ4_MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];

/// A file that has the text.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Hit {
    pub(super) path: PathBuf,
    /// Whether a compressed frame in the file has the text.
    pub(super) is_packed: bool,
}

/// The files below `folder` that have `text` in their name, their bytes, or any frame.
pub(crate) fn search(folder: &Path, text: &str) -> Vec<Hit> {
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
        let is_packed = is_in_frames(&bytes, text);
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

/// Whatever begins like a frame, unpacked as far as that works.
struct Frame {
    start: usize,
    /// `None` if the frame is incomplete or invalid.
    end: Option<usize>,
    content: Vec<u8>,
}

/// Whether a frame has the text, or a frame inside frames. An inner frame may span several outer
/// ones, so this replaces each complete frame by its content, and searches the result again.
fn is_in_frames(bytes: &[u8], text: &str) -> bool {
    let mut unpacked = Vec::new();
    let mut copied_end = 0;
    for frame in frames_in(bytes) {
        if contains(&frame.content, text) {
            return true;
        }
        if let Some(end) = frame.end
            && frame.start >= copied_end
        {
            unpacked.extend_from_slice(&bytes[copied_end..frame.start]);
            unpacked.extend(frame.content);
            copied_end = end;
        }
    }
    if copied_end == 0 {
        return false;
    }
    unpacked.extend_from_slice(&bytes[copied_end..]);
    let spans_frames = contains(&unpacked, text) && !contains(bytes, text);
    spans_frames || is_in_frames(&unpacked, text)
}

fn frames_in(bytes: &[u8]) -> impl Iterator<Item = Frame> {
    let may_begin = |start: &usize| bytes[*start] == ZSTD_MAGIC[0] || bytes[*start] == LZ4_MAGIC[0];
    (0..bytes.len()).filter(may_begin).filter_map(|start| {
        let mut rest = &bytes[start..];
        let mut content = Vec::new();
        let result = if rest.starts_with(&ZSTD_MAGIC) {
            zstd::Decoder::with_buffer(&mut rest).unwrap().single_frame().read_to_end(&mut content)
        } else if rest.starts_with(&LZ4_MAGIC) {
            lz4_flex::frame::FrameDecoder::new(&mut rest).read_to_end(&mut content)
        } else {
            return None;
        };
        let end = result.is_ok().then_some(bytes.len() - rest.len());
        Some(Frame { start, end, content })
    })
}
