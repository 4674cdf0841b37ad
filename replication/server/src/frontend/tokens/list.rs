//! Parses, validates and writes the content of a token file.
//!
//! Bounds: the size of a file is at most [`FILE_BYTES_MAX`].

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use cairnlog_client::text_file::{decode_text, describe_toml_error};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Expiry, Token};

const FILE_BYTES_MAX: u64 = 4 << 20;

/// The content of a token file: TOML with one table for each [`Token`].
///
/// ```toml
/// [[token]]
/// name = "shop"
/// sha256 = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"
/// read = ["orders/", "prices/"]
/// append = "orders/"
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Tokens {
    /// The tokens, in the order of the file.
    #[serde(default, rename = "token", skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<Token>,
}

impl Tokens {
    /// Reads and validates the file at `path`.
    ///
    /// # Errors
    /// The file cannot be read, is longer than 4 MiB, or is not valid.
    pub fn read(path: &Path) -> Result<Tokens, TokenFileError> {
        let unreadable = |error| TokenFileError::Unreadable { path: path.to_owned(), error };
        let mut bytes = Vec::new();
        // Read one byte more than the limit, to detect a file that exceeds it.
        File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
            .map_err(unreadable)?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(TokenFileError::TooLong { path: path.to_owned() });
        }

        let text = decode_text(bytes).map_err(unreadable)?;
        Tokens::parse(&text)
            .map_err(|error| TokenFileError::Invalid { path: path.to_owned(), error })
    }

    /// Parses and validates the text of a token file.
    ///
    /// # Errors
    /// The text is invalid. The error describes the first problem.
    pub fn parse(text: &str) -> Result<Tokens, InvalidTokens> {
        let parsed: Tokens = toml::from_str(text).map_err(|error| syntax_error(text, &error))?;

        for token in &parsed.tokens {
            if !token.has_valid_hash() {
                return Err(InvalidTokens::Hash { name: token.name.clone() });
            }
            if token.expiry() == Expiry::Invalid {
                return Err(InvalidTokens::Expiry { name: token.name.clone() });
            }
        }
        Ok(parsed)
    }

    /// The text of a file with these tokens. Appending it to another token file adds them there.
    #[must_use]
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("TOML can represent strings and lists of strings")
    }
}

impl From<Vec<Token>> for Tokens {
    fn from(tokens: Vec<Token>) -> Tokens {
        Tokens { tokens }
    }
}

fn syntax_error(text: &str, error: &toml::de::Error) -> InvalidTokens {
    let (line, message) = describe_toml_error(text, error);
    InvalidTokens::Syntax { line, message }
}

/// A token file cannot be used. An operator has to correct it.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TokenFileError {
    /// The file cannot be opened or read, or is not UTF-8.
    #[error("{}: {error}", .path.display())]
    Unreadable {
        /// The token file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
    /// The file is longer than 4 MiB.
    #[error("{}: the token file exceeds the limit of {FILE_BYTES_MAX} bytes", .path.display())]
    TooLong {
        /// The token file.
        path: PathBuf,
    },
    /// The content of the file is invalid.
    #[error("{}: {error}", .path.display())]
    Invalid {
        /// The token file.
        path: PathBuf,
        /// The first mistake.
        error: InvalidTokens,
    },
}

/// A mistake in the text of a token file.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum InvalidTokens {
    /// The text is not valid TOML, or a field is missing, unknown or of the wrong type.
    #[error("line {line}: {message}")]
    Syntax {
        /// The number of the line, counted from 1.
        line: usize,
        /// The message of the parser.
        message: String,
    },
    /// [`Token::sha256`] is not a SHA-256 hash in lowercase hexadecimal digits.
    #[error("the `sha256` of the token {name:?} is not 64 lowercase hexadecimal digits")]
    Hash {
        /// The name of the token.
        name: String,
    },
    /// [`Token::expires`] is not a time.
    #[error("the `expires` of the token {name:?} is not a timestamp like 2027-12-31T23:59:59Z")]
    Expiry {
        /// The name of the token.
        name: String,
    },
}
