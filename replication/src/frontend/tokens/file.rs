//! The tokens that a running server accepts: its token file as of the last successful reload.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Token, TokenFileError, Tokens, hash_of, hashes_are_equal};

/// A token file, loaded into memory.
#[derive(Debug)]
pub(crate) struct TokenFile {
    path: PathBuf,
    /// Holds the only long-lived strong reference to each token, so dropping a token here revokes
    /// it. A reload replaces the list as a whole, so a lookup holds the lock only to clone the
    /// `Arc`.
    tokens: Mutex<Arc<Vec<Arc<Token>>>>,
}

impl TokenFile {
    pub(crate) fn open(path: &Path) -> Result<TokenFile, TokenFileError> {
        let file = TokenFile { path: path.to_owned(), tokens: Mutex::default() };
        file.reload()?;
        Ok(file)
    }

    /// Reads the file again. An unchanged token keeps its `Arc`, so that requests in flight keep
    /// their permissions.
    pub(crate) fn reload(&self) -> Result<(), TokenFileError> {
        let in_file = Tokens::read(&self.path)?.tokens;
        let previous = Arc::clone(&self.tokens.lock());
        let previous_by_hash: HashMap<&str, &Arc<Token>> =
            previous.iter().map(|token| (token.sha256.as_str(), token)).collect();

        let mut tokens = Vec::with_capacity(in_file.len());
        for token in in_file {
            match previous_by_hash.get(token.sha256.as_str()) {
                Some(&previous) if **previous == token => tokens.push(Arc::clone(previous)),
                _ => tokens.push(Arc::new(token)),
            }
        }
        *self.tokens.lock() = Arc::new(tokens);
        Ok(())
    }

    /// The token with this secret, even if it has expired.
    pub(crate) fn find(&self, secret: &str) -> Option<Arc<Token>> {
        self.find_by_hash(&hash_of(secret))
    }

    pub(crate) fn find_by_hash(&self, hash: &str) -> Option<Arc<Token>> {
        let tokens = Arc::clone(&self.tokens.lock());

        // No early return: the duration must not reveal which token matches (TOKENS-1).
        let mut found = None;
        for token in tokens.iter() {
            if hashes_are_equal(&token.sha256, hash) {
                found = Some(Arc::clone(token));
            }
        }
        found
    }
}
