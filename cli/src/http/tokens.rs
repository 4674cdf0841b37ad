//! The file of access tokens: TOML, with a table for each token. It has only hashes, so its readers
//! cannot use the tokens.
//!
//! A token is 32 random bytes. Its SHA-256 hash cannot be guessed, so it needs no salt.
//!
//! Invariants
//!  T1. The time of a look-up does not depend on how much of a token is right.   `Token::is`
//!  T2. A changed file is used within [`LOOK`]. While it cannot be read, the tokens before it stay.
//!                                                          test `a_changed_file_is_used` in
//!                                                          tests/http.rs
//!  T3. A reader that waits gets no more records when its token is revoked.
//!                                                          test `a_revoked_token_reads_no_more` in
//!                                                          tests/http.rs
//!
//! Bounds: [`FILE_BYTES_MAX`].

use std::collections::HashMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use cairnlog_replication::events::now_ms;
use chrono::DateTime;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Deserializer, Serialize};
use toml::value::Datetime;

use super::access::Right;

/// Time between two looks at the file.
pub(super) const LOOK: Duration = Duration::from_secs(5);
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Shows what it is, for people and for tools that search for secrets.
const TOKEN_START: &str = "cairnlog_";
const TOKEN_BYTES: usize = 32;

/// A token, without its secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Token {
    pub(crate) name: String,
    /// The hash, as hexadecimal digits.
    pub(crate) sha256: String,
    /// When it ends, for example `2027-12-31T23:59:59Z`. Without a zone, it is UTC. A date alone is
    /// its beginning.
    #[serde(default, deserialize_with = "time", skip_serializing_if = "Option::is_none")]
    pub(crate) expires: Option<String>,
    /// The starts of the names of the streams that it may read.
    #[serde(default, deserialize_with = "texts", skip_serializing_if = "Vec::is_empty")]
    pub(crate) read: Vec<String>,
    #[serde(default, deserialize_with = "texts", skip_serializing_if = "Vec::is_empty")]
    pub(crate) append: Vec<String>,
    #[serde(default, deserialize_with = "texts", skip_serializing_if = "Vec::is_empty")]
    pub(crate) manage: Vec<String>,
}

impl Token {
    pub(super) fn may(&self, right: Right, stream: &str) -> bool {
        let prefixes = match right {
            Right::Read => &self.read,
            Right::Append => &self.append,
            Right::Manage => &self.manage,
        };
        prefixes.iter().any(|prefix| stream.starts_with(&**prefix))
    }

    fn ends_ms(&self) -> Option<i64> {
        let text = self.expires.as_ref()?;
        let with = |rest| DateTime::parse_from_rfc3339(&format!("{text}{rest}")).ok();
        let time = ["", "Z", "T00:00:00Z"].into_iter().find_map(with);
        Some(time.map_or(0, |time| time.timestamp_millis()))
    }

    pub(super) fn has_ended(&self) -> bool {
        let now_ms = i64::try_from(now_ms()).unwrap_or(i64::MAX);
        self.ends_ms().is_some_and(|ends_ms| ends_ms <= now_ms)
    }

    fn is(&self, hash: &str) -> bool {
        let differences =
            self.sha256.bytes().zip(hash.bytes()).fold(0, |all, (a, b)| all | (a ^ b));
        std::hint::black_box(differences) == 0
    }

    /// Makes the secret of this token. It is stored nowhere.
    pub(crate) fn make(&mut self) -> Result<String, String> {
        let mut bytes = [0; TOKEN_BYTES];
        let random = ring::rand::SystemRandom::new();
        ring::rand::SecureRandom::fill(&random, &mut bytes)
            .map_err(|_| "the system has no random numbers".to_owned())?;
        let secret = format!("{TOKEN_START}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes));
        self.sha256 = hash(&secret);
        Ok(secret)
    }
}

/// A time as a text, or as TOML has it.
fn time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a time like 2027-12-31T23:59:59Z")]
    enum Time {
        Text(String),
        Value(Datetime),
    }
    Ok(Some(match Time::deserialize(deserializer)? {
        Time::Text(text) => text,
        Time::Value(time) => time.to_string(),
    }))
}

/// A list of texts, or one text.
fn texts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of texts like [\"orders/\"]")]
    enum Texts {
        One(String),
        All(Vec<String>),
    }
    Ok(match Texts::deserialize(deserializer)? {
        Texts::One(text) => vec![text],
        Texts::All(texts) => texts,
    })
}

fn hash(secret: &str) -> String {
    let hash = digest(&SHA256, secret.as_bytes());
    hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Tokens {
    #[serde(default, rename = "token", skip_serializing_if = "Vec::is_empty")]
    pub(crate) tokens: Vec<Token>,
}

impl Tokens {
    /// Reads a file.
    ///
    /// # Errors
    /// A sentence with the path.
    pub(crate) fn read(path: &Path) -> Result<Tokens, String> {
        let wrong = |error: String| format!("{}: {error}", path.display());
        let mut text = String::new();
        let file = std::fs::File::open(path).map_err(|error| wrong(error.to_string()))?;
        let read = file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text);
        read.map_err(|error| wrong(error.to_string()))?;
        if text.len() as u64 > FILE_BYTES_MAX {
            return Err(wrong(format!("it has more than {FILE_BYTES_MAX} bytes")));
        }
        Tokens::parse(&text).map_err(wrong)
    }

    pub(crate) fn parse(text: &str) -> Result<Tokens, String> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let all: Tokens = toml::from_str(text).map_err(|error| {
            let line = error.span().map_or(1, |span| text[..span.start].lines().count().max(1));
            format!("line {line}: {}", error.message())
        })?;
        for token in &all.tokens {
            let name = &token.name;
            if token.sha256.len() != 64
                || !token.sha256.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'))
            {
                return Err(format!("sha256 of the token {name:?} has not 64 digits from 0 to f"));
            }
            if token.ends_ms() == Some(0) {
                return Err(format!(
                    "expires of the token {name:?} is no time like 2027-12-31T23:59:59Z"
                ));
            }
        }
        Ok(all)
    }

    pub(crate) fn to_text(&self) -> String {
        toml::to_string(self).expect("it has only texts")
    }
}

/// The file of a server.
#[derive(Debug)]
pub(crate) struct TokenFile {
    path: PathBuf,
    tokens: Mutex<Arc<Vec<Arc<Token>>>>,
}

impl TokenFile {
    /// # Errors
    /// As for [`Tokens::read`].
    pub(crate) fn open(path: &Path) -> Result<TokenFile, String> {
        let file = TokenFile { path: path.to_owned(), tokens: Mutex::default() };
        file.refresh()?;
        Ok(file)
    }

    /// Reads the file again. Tokens that did not change stay the same objects, so requests on their
    /// way keep their rights.
    pub(super) fn refresh(&self) -> Result<(), String> {
        let read = Tokens::read(&self.path)?.tokens;
        let old = Arc::clone(&self.tokens.lock());
        let old: HashMap<&str, &Arc<Token>> =
            old.iter().map(|token| (&*token.sha256, token)).collect();
        let unchanged = |new: &Token| old.get(&*new.sha256).copied().filter(|old| ***old == *new);
        let new = read.into_iter().map(|new| match unchanged(&new) {
            Some(token) => Arc::clone(token),
            None => Arc::new(new),
        });
        *self.tokens.lock() = Arc::new(new.collect());
        Ok(())
    }

    /// The token with this secret.
    pub(super) fn find(&self, secret: &str) -> Option<Arc<Token>> {
        let tokens = Arc::clone(&self.tokens.lock());
        let hash = hash(secret);
        // All are compared, so that the time does not tell which one it is.
        tokens.iter().fold(
            None,
            |found, token| if token.is(&hash) { Some(Arc::clone(token)) } else { found },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_hashes_only() {
        let mut token =
            Token { name: "shop".to_owned(), read: vec!["orders/".to_owned()], ..Token::default() };
        let secret = token.make().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("tokens.toml");
        let text = Tokens { tokens: vec![token] }.to_text();
        assert!(!text.contains(&secret), "{text}");
        std::fs::write(&path, format!("\u{feff}{}", text.replace('\n', "\r\n"))).unwrap();
        let file = TokenFile::open(&path).unwrap();
        let found = file.find(&secret).unwrap();
        assert!(found.may(Right::Read, "orders/eu") && !found.may(Right::Read, "order"));
        assert!(!found.may(Right::Append, "orders/eu") && !found.has_ended());
        assert!(file.find(&secret[1..]).is_none() && file.find("").is_none());
    }

    #[test]
    fn mistakes_are_named() {
        let hash = "0".repeat(64);
        for (text, expected) in [
            ("[[token]]\nname = 1", "line 2: "),
            ("[[token]]\nname = \"a\"\nsha256 = \"1\"", "sha256 of the token \"a\""),
            (
                &format!("[[token]]\nname = \"a\"\nsha256 = \"{hash}\"\nexpires = \"soon\""),
                "expires of the token",
            ),
            (
                &format!("[[token]]\nname = \"a\"\nsha256 = \"{hash}\"\nwrite = []"),
                "unknown field `write`",
            ),
            ("[[token]]\nname = \"a\"\nread = 7", "line 3: expected a list of texts"),
            ("[[token]]\nexpires = 2027", "line 2: expected a time like 2027-12-31T23:59:59Z"),
        ] {
            let error = Tokens::parse(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn texts_and_dates_stand_alone() {
        let parse = |rest: &str| {
            let head = "[[token]]\nname = \"a\"\nsha256 = ";
            let hash = "0".repeat(64);
            Tokens::parse(&format!("{head}\"{hash}\"\n{rest}")).unwrap().tokens.remove(0)
        };
        assert_eq!(parse("read = \"jobs/\"\nappend = [\"a\", \"b\"]").read, ["jobs/"]);
        let ends = |text: &str| parse(&format!("expires = {text}")).ends_ms().unwrap();
        let day = 1_830_211_200_000;
        let evening = 1_830_276_000_000;
        for text in ["2027-12-31", "\"2027-12-31\"", "2027-12-31T01:00:00+01:00"] {
            assert_eq!(ends(text), day, "{text}");
        }
        for text in ["2027-12-31T18:00:00", "2027-12-31 18:00:00Z", "\"2027-12-31T18:00:00Z\""] {
            assert_eq!(ends(text), evening, "{text}");
        }
    }

    #[test]
    fn a_token_ends() {
        let token = |expires: &str| Token { expires: Some(expires.to_owned()), ..Token::default() };
        assert!(
            token("2020-01-01T00:00:00Z").has_ended()
                && !token("2999-01-01T00:00:00+01:00").has_ended()
        );
    }
}
