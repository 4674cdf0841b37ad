//! The secret in a server's directory, and the proof that a client can read it.
//!
//! Invariants
//!  SECRET-1. The secret never leaves its file. A proof is an HMAC of keying material that TLS
//!      exports, so it is worthless on any other connection. Test: `a_proof_fits_one_connection`.
//!  SECRET-2. A client reads only files that have the form of a secret, whatever path a server
//!      names. Test: `other_files_are_no_secret`.
//!  SECRET-3. A server replaces a secret that is missing, damaged, or open to all users.
//!      Test: `a_secret_stays_until_it_is_unusable`.
//!
//! Crash: the file is not synced. A secret that is lost or cut is made anew.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
#[cfg(unix)]
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use ring::hmac;

use crate::text_file::decode_text;
use crate::wire::login::PROOF_BYTES;

/// The file has this text, and then two random numbers of 128 bits in hexadecimal digits.
const PREFIX: &str = "cairnlog-secret-";
const DIGITS: usize = 64;
/// Enough for a secret that an editor has saved as UTF-16.
const FILE_BYTES_MAX: u64 = 256;

/// A server's secret, as the key for proofs. Its `Debug` output omits the key.
#[derive(Clone, Debug)]
pub(super) struct Secret {
    key: hmac::Key,
}

impl Secret {
    fn of_text(text: &str) -> Secret {
        Secret { key: hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes()) }
    }

    /// Reads a secret (SECRET-2).
    pub(super) fn read(path: &Path) -> io::Result<Secret> {
        let invalid = || io::Error::new(ErrorKind::InvalidData, "the file is not a valid secret");
        if !path.metadata()?.is_file() {
            return Err(invalid());
        }
        let mut bytes = Vec::new();
        open_without_waiting(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        let text = decode_text(bytes).map_err(|_| invalid())?;
        let digits = text.trim().strip_prefix(PREFIX).ok_or_else(invalid)?;
        if digits.len() != DIGITS || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(invalid());
        }
        Ok(Secret::of_text(text.trim()))
    }

    /// Reads the secret of a server, or stores a new one (SECRET-3).
    pub(super) fn read_or_create(path: &Path) -> io::Result<Secret> {
        use ErrorKind::{InvalidData, NotFound, PermissionDenied};
        match Secret::read(path) {
            Ok(secret) if !is_open_to_all(path)? => Ok(secret),
            Ok(_) => Secret::create(path),
            Err(error) if matches!(error.kind(), NotFound | InvalidData | PermissionDenied) => {
                Secret::create(path)
            }
            Err(error) => Err(error),
        }
    }

    fn create(path: &Path) -> io::Result<Secret> {
        let text = format!("{PREFIX}{:032x}{:032x}", random()?, random()?);
        let temporary = path.with_extension("tmp");
        // A file that is left over may have another mode.
        let _ = fs::remove_file(&temporary);
        let store = || {
            let mut file = create_private(&temporary)?;
            writeln!(file, "{text}")?;
            fs::rename(&temporary, path)
        };
        store().inspect_err(|_| {
            let _ = fs::remove_file(&temporary);
        })?;
        Ok(Secret::of_text(&text))
    }

    /// The proof for the connection that has this keying material (SECRET-1).
    pub(super) fn prove(&self, binding: &[u8]) -> [u8; PROOF_BYTES] {
        hmac::sign(&self.key, binding).as_ref().try_into().expect("SHA-256 has 32 bytes")
    }

    /// Compares in constant time.
    pub(super) fn is_proven_by(&self, proof: &[u8], binding: &[u8]) -> bool {
        hmac::verify(&self.key, binding, proof).is_ok()
    }
}

fn random() -> io::Result<u128> {
    let mut bytes = [0; size_of::<u128>()];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(u128::from_le_bytes(bytes))
}

/// Opens a file without blocking, because the path may have become a FIFO since it was checked.
fn open_without_waiting(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    options.custom_flags(rustix::fs::OFlags::NONBLOCK.bits().cast_signed());
    options.read(true).open(path)
}

/// Creates a file with mode 640, like the files of the log. If the group cannot read the file
/// `lock` beside it, the mode is 600.
fn create_private(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    match path.with_file_name("lock").metadata() {
        Ok(lock) if lock.mode() & 0o040 == 0 => options.mode(0o600),
        _ => options.mode(0o640),
    };
    options.write(true).create_new(true).open(path)
}

#[cfg(unix)]
fn is_open_to_all(path: &Path) -> io::Result<bool> {
    Ok(path.metadata()?.mode() & 0o006 != 0)
}

#[cfg(not(unix))]
fn is_open_to_all(_path: &Path) -> io::Result<bool> {
    Ok(false)
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use cairnlog_engine::offline::SECRET_FILE_NAME;

    use super::*;

    /// SECRET-1.
    #[test]
    fn a_proof_fits_one_connection() {
        let secret = Secret::of_text("one");
        let proof = secret.prove(b"this connection");
        assert!(secret.is_proven_by(&proof, b"this connection"));
        assert!(!secret.is_proven_by(&proof, b"another connection"));
        assert!(!Secret::of_text("two").is_proven_by(&proof, b"this connection"));
    }

    /// SECRET-2.
    #[test]
    fn other_files_are_no_secret() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join(SECRET_FILE_NAME);
        for text in ["", "hunter2", PREFIX, &"a".repeat(DIGITS)] {
            fs::write(&path, text).unwrap();
            assert_eq!(Secret::read(&path).unwrap_err().kind(), ErrorKind::InvalidData);
        }
        assert_eq!(Secret::read(scratch.path()).unwrap_err().kind(), ErrorKind::InvalidData);
        fs::write(&path, format!("\u{feff}{PREFIX}{}\r\n", "a".repeat(DIGITS))).unwrap();
        Secret::read(&path).unwrap();
    }

    /// SECRET-3.
    #[test]
    fn a_secret_stays_until_it_is_unusable() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join(SECRET_FILE_NAME);
        let proof = || Secret::read_or_create(&path).unwrap().prove(b"");
        let first = proof();
        assert_eq!(proof(), first);
        assert_eq!(path.metadata().unwrap().mode() & 0o137, 0);

        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let second = proof();
        assert_ne!(second, first);
        assert!(!is_open_to_all(&path).unwrap());

        fs::write(&path, "").unwrap();
        let third = proof();
        assert_ne!(third, second);
        assert_eq!(Secret::read(&path).unwrap().prove(b""), third);
    }
}
