//! Segments: the files that hold the batches of a log.
//!
//! | module | owns |
//! | --- | --- |
//! | `list`, `handle` | the segments of an open log, and the state of each |
//! | `census` | running totals over these segments |
//! | `open` | opening the file of a segment, plain or packed |
//! | `cache`, `lru` | the open files and unpacked frames that are kept for readers |
//! | `footer` | the index and trailer of a sealed segment |
//! | `packed` | reading a compressed segment as a plain one |
//! | `parity` | the parity of a sealed segment, and repair from it |
//! | `batches` | reading validated batches in order |
//! | `loss` | finding where the records begin that a repair has marked as lost |
//! | `rewriter` | writing a segment to a new file |
//! | `compacting` | writing a segment to a new file without its dead records |
//! | `fork` | copies of the batches that a truncation discards |
//!
//! `wal` writes the active segment. `log::maintenance` creates and drops segments.

pub(crate) mod batches;
mod cache;
mod census;
pub(crate) mod compacting;
mod footer;
pub(crate) mod fork;
mod handle;
mod list;
mod loss;
mod lru;
mod open;
pub(crate) mod packed;
pub(crate) mod parity;
pub(crate) mod rewriter;

pub(crate) use batches::ReadPath;
pub(crate) use cache::ReadCache;
pub(crate) use footer::{
    Index, Summary, check_header_and_footer, footer, read_index, read_summary,
};
pub(crate) use handle::{Extent, Segment};
pub(crate) use list::Segments;
pub(crate) use lru::Release;
pub(crate) use open::open_segment;
