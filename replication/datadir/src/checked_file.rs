//! Reads and atomically replaces the small files with a checksum that a server keeps next to its
//! log. A damaged file counts as missing.
//!
//! Format: magic (4 bytes), the content in its wire encoding, and a CRC-32 of the preceding bytes.
//!
//! Crash: leaves the old file or the new one.

use std::fs::File;
use std::io;
use std::io::Write;
use std::path::Path;

use cairnlog_engine::disk::sync_directory;
use cairnlog_protocol::layout::{Decoder, Layout, put};

/// One kind of file.
pub struct CheckedFile {
    /// Its name in the data directory.
    pub name: &'static str,
    /// Its first bytes.
    pub magic: [u8; 4],
}

impl CheckedFile {
    /// Reads the file in a log's directory. `None` if it is missing, unreadable or damaged.
    pub fn load<T: Layout>(&self, directory: &Path) -> Option<T> {
        self.try_load(directory).ok().flatten()
    }

    /// Like [`CheckedFile::load`], but a failed read is an error.
    pub(crate) fn try_load<T: Layout>(&self, directory: &Path) -> io::Result<Option<T>> {
        match std::fs::read(directory.join(self.name)) {
            Ok(bytes) => Ok(self.decode(&bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn decode<T: Layout>(&self, bytes: &[u8]) -> Option<T> {
        let (checked, checksum) = bytes.split_last_chunk::<4>()?;
        if crc32fast::hash(checked) != u32::from_le_bytes(*checksum) {
            return None;
        }
        Decoder::new(checked.strip_prefix(&self.magic)?).take().ok()
    }

    /// Replaces the file, and makes it durable.
    ///
    /// # Errors
    /// The file system has failed. The directory then contains either the old file or the new one.
    pub fn save<T: Layout>(&self, directory: &Path, content: &T) -> io::Result<()> {
        let mut bytes = self.magic.to_vec();
        put(content, &mut bytes);
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        let temporary = directory.join(format!("{}.tmp", self.name));
        let mut file = File::create(&temporary)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        std::fs::rename(temporary, directory.join(self.name))?;
        // Fsync the directory to make the rename durable.
        sync_directory(directory)
    }
}
