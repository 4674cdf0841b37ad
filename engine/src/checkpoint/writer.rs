//! Writes a checkpoint file atomically, in chunks that each have a checksum.
//!
//! The invariants are listed in `checkpoint`.
//!
//! The caller's `save` function streams the content into a temporary file, which is synced and then
//! renamed into place.

use std::io::{self, Write};
use std::sync::Arc;

use super::CheckpointReader;
use super::parity::{self, Protection};
use crate::directory::file_names::TEMPORARY_SUFFIX;
use crate::directory::files::{DirectoryInDoubt, NewFile, Target};
use crate::disk::{Aligned, DiskFile};
use crate::error::is_full;
use crate::format::checkpoint::{
    HEADER_BYTES, PIECE_BYTES, PIECE_CONTENT_BYTES, chunk_bytes, chunk_offset, file_name,
    open_chunk, seal_chunk,
};
use crate::format::{CheckpointHeader, to_u64};

/// Writes a checkpoint, and makes it durable. Fills in `content_bytes` of the header, and returns
/// that length.
///
/// # Errors
/// If `save` or the disk fails. At most a temporary file is left behind. After a failed sync of the
/// directory, marked by [`DirectoryInDoubt`], the checkpoint may or may not exist.
pub(crate) fn write(
    target: Target<'_>,
    mut header: CheckpointHeader,
    protection: Protection,
    save: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
) -> io::Result<u64> {
    let name = file_name(header.kind, header.lsn);
    let file = write_unnamed(target, &name, &mut header, protection, save)?;
    file.rename()?;
    target.disk.sync_directory().map_err(|error| io::Error::other(DirectoryInDoubt(error)))?;
    Ok(header.content_bytes)
}

/// Like [`write_unnamed`], with the header and the content of an existing checkpoint.
pub(crate) fn copy_unnamed<'a>(
    target: Target<'a>,
    name: &str,
    mut original: CheckpointReader,
    protection: Protection,
) -> io::Result<NewFile<'a>> {
    let mut header = original.header.clone();
    write_unnamed(target, name, &mut header, protection, &mut |out| {
        io::copy(&mut original, out).map(drop)
    })
}

/// Writes and syncs a checkpoint file. The caller renames it to `name`, and syncs the directory.
fn write_unnamed<'a>(
    target: Target<'a>,
    name: &str,
    header: &mut CheckpointHeader,
    protection: Protection,
    save: &mut dyn FnMut(&mut dyn Write) -> io::Result<()>,
) -> io::Result<NewFile<'a>> {
    let file = target.create(name, TEMPORARY_SUFFIX, to_u64(HEADER_BYTES))?;
    let mut writer = ChunkWriter::new(Arc::clone(&file), header);
    let mut out = ErrorLatchingWriter::new(&mut writer);
    let saved = save(&mut out);
    out.end(saved)?;
    writer.finish(header, protection)?;
    Ok(file)
}

/// A writer that remembers a failed write, because its caller may miss the error: a buffered writer
/// that is dropped without a flush discards the error of its last write.
pub(crate) struct ErrorLatchingWriter<W> {
    out: W,
    failed: Option<io::Error>,
}

impl<W: Write> ErrorLatchingWriter<W> {
    pub(crate) fn new(out: W) -> ErrorLatchingWriter<W> {
        ErrorLatchingWriter { out, failed: None }
    }

    /// Returns the error of the first failed write. If no write failed, returns `saved`, the result
    /// that the caller's `save` callback reported.
    pub(crate) fn end(self, saved: io::Result<()>) -> io::Result<()> {
        match self.failed {
            Some(error) => Err(error),
            None => saved,
        }
    }
}

impl<W: Write> Write for ErrorLatchingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(error) = &self.failed {
            return Err(copy_error(error));
        }
        match self.out.write(bytes) {
            Ok(written) => Ok(written),
            Err(error) => {
                let copy = copy_error(&error);
                // Callers retry an interrupted write, so that error is not final.
                if error.kind() != io::ErrorKind::Interrupted {
                    self.failed = Some(error);
                }
                Err(copy)
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// A new error with the same kind and text, because `io::Error` cannot be cloned.
fn copy_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Writes the content of a checkpoint to a file that does not have its final name yet.
#[derive(Debug)]
pub(crate) struct ChunkWriter {
    file: Arc<dyn DiskFile>,
    /// The start value of the chunks' checksums.
    seed: u32,
    /// The number of the chunk that is being filled.
    chunk_number: u64,
    chunk: Aligned,
    /// Bytes of content in `chunk`.
    filled: usize,
    /// Bytes of content in the chunks that were written.
    content_bytes: u64,
}

impl ChunkWriter {
    pub(crate) fn new(file: Arc<dyn DiskFile>, header: &CheckpointHeader) -> ChunkWriter {
        let seed = header.seed();
        let chunk = Aligned::zeroed(PIECE_BYTES);
        ChunkWriter { file, seed, chunk_number: 0, chunk, filled: 0, content_bytes: 0 }
    }

    /// Continues an unfinished file after its leading chunks that are full and intact, and removes
    /// the rest.
    pub(crate) fn resume(
        file: Arc<dyn DiskFile>,
        header: &CheckpointHeader,
    ) -> io::Result<ChunkWriter> {
        let mut writer = ChunkWriter::new(file, header);
        loop {
            let offset = chunk_offset(writer.chunk_number);
            let filled = writer.file.read_direct_at(&mut writer.chunk, offset)?;
            let chunk = &writer.chunk[..filled];
            if open_chunk(chunk, PIECE_CONTENT_BYTES, writer.chunk_number, writer.seed).is_err() {
                writer.file.resize(offset)?;
                return Ok(writer);
            }
            writer.content_bytes += to_u64(PIECE_CONTENT_BYTES);
            writer.chunk_number += 1;
        }
    }

    /// The bytes of content so far.
    pub(crate) fn accepted_bytes(&self) -> u64 {
        self.content_bytes + to_u64(self.filled)
    }

    pub(crate) fn write_header(&self, header: &CheckpointHeader) -> io::Result<()> {
        let mut block = Aligned::zeroed(HEADER_BYTES);
        header.encode(&mut block);
        self.file.write_at(&block, 0)
    }

    fn flush_chunk(&mut self) -> io::Result<()> {
        if self.filled == 0 {
            return Ok(());
        }
        let bytes = chunk_bytes(self.filled);
        seal_chunk(&mut self.chunk[..bytes], self.filled, self.chunk_number, self.seed);
        self.file.write_at(&self.chunk[..bytes], chunk_offset(self.chunk_number))?;
        self.content_bytes += to_u64(self.filled);
        self.chunk_number += 1;
        self.filled = 0;
        Ok(())
    }

    /// Writes the last chunk, the header and the parity, and syncs the file.
    pub(crate) fn finish(
        mut self,
        header: &mut CheckpointHeader,
        protection: Protection,
    ) -> io::Result<()> {
        self.flush_chunk()?;
        header.content_bytes = self.content_bytes;
        self.write_header(header)?;
        if protection == Protection::Parity {
            match parity::append(&self.file, header) {
                // On a full disk, keep the checkpoint without parity: it may be what allows space
                // to be freed. The scrub adds the parity later.
                Err(error) if is_full(&error) && !parity::is_present(&*self.file, header)? => {}
                appended => appended?,
            }
        }
        self.file.sync()
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let accepted = bytes.len().min(PIECE_CONTENT_BYTES - self.filled);
        self.chunk[self.filled..self.filled + accepted].copy_from_slice(&bytes[..accepted]);
        self.filled += accepted;
        if self.filled == PIECE_CONTENT_BYTES {
            self.flush_chunk()?;
        }
        Ok(accepted)
    }

    fn flush(&mut self) -> io::Result<()> {
        // Only the last chunk may be partial, so `finish` writes it.
        Ok(())
    }
}
