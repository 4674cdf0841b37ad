//! The patterns to which members subscribe, and the topics that match them.
//!
//! A compiled pattern is never kept, because a thousand of them would exceed the groups' memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use regex_lite::{Regex, RegexBuilder};

use super::consumer::TopicName;
use super::re2::translate;

pub const PATTERNS_MAX: usize = 1_000;
const PATTERN_BYTES_MAX: usize = 4_096;
const COMPILED_BYTES_MAX: usize = 256 << 10;
/// Estimates of what is allocated beside the text. Patterns share the names of their matches.
const PATTERN_BYTES: usize = 128;
const MATCH_BYTES: usize = 64;

/// The listed topics that match a pattern.
pub type Matches = Arc<[TopicName]>;

/// Compiles a pattern in the syntax of RE2 so that it matches whole names. The error is for users.
pub fn compile_pattern(pattern: &str) -> Result<Regex, String> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(format!("a pattern has at most {PATTERN_BYTES_MAX} bytes"));
    }
    let build = |pattern: &str| {
        let built = RegexBuilder::new(pattern).size_limit(COMPILED_BYTES_MAX).build();
        built.map_err(|error| format!("the pattern is invalid, or too large: {error}"))
    };
    let pattern = translate(pattern).map_err(|error| format!("the pattern is invalid: {error}"))?;
    // The parentheses around it could complete an invalid pattern.
    build(&pattern)?;
    build(&format!("^(?:{pattern})$"))
}

/// The patterns in use. One has no matches until a lookup has listed the topics for it.
#[derive(Debug, Default)]
pub(super) struct Patterns {
    known: BTreeMap<String, Option<Matches>>,
    pub(super) bytes: usize,
}

pub(super) fn pattern_bytes(pattern: &str) -> usize {
    PATTERN_BYTES + pattern.len()
}

impl Patterns {
    pub(super) fn has(&self, pattern: &str) -> bool {
        self.known.contains_key(pattern)
    }

    pub(super) fn is_full(&self) -> bool {
        self.known.len() >= PATTERNS_MAX
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.known.keys()
    }

    pub(super) fn matches(&self, pattern: &str) -> Option<Matches> {
        self.known.get(pattern)?.clone()
    }

    pub(super) fn add(&mut self, pattern: &str) {
        if !self.has(pattern) {
            self.known.insert(pattern.to_owned(), None);
            self.bytes += pattern_bytes(pattern);
        }
    }

    pub(super) fn retain(&mut self, is_used: impl Fn(&str) -> bool) {
        self.known.retain(|pattern, matches| {
            let is_used = is_used(pattern);
            if !is_used {
                self.bytes -= pattern_bytes(pattern) + match_bytes(matches.as_ref());
            }
            is_used
        });
    }

    /// Returns false if the matches would take all patterns above `bytes_max`.
    pub(super) fn update(&mut self, pattern: &str, new: Matches, bytes_max: usize) -> bool {
        let Some(old) = self.known.get_mut(pattern) else { return true };
        let bytes = self.bytes - match_bytes(old.as_ref()) + match_bytes(Some(&new));
        let fits = bytes <= bytes_max.max(self.bytes);
        if fits {
            *old = Some(new);
            self.bytes = bytes;
        }
        fits
    }
}

fn match_bytes(matches: Option<&Matches>) -> usize {
    matches.map_or(0, |matches| MATCH_BYTES * matches.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names() {
        let matches = |pattern, name| compile_pattern(pattern).unwrap().is_match(name);
        assert!(matches("orders\\..*", "orders.eu") && matches("(^a.*)|(^b)", "b"));
        assert!(!matches("orders", "orders.eu") && !matches("a|b", "ab"));
        assert!(matches("\\Qa.b\\E-\\d+", "a.b-17") && !matches("\\Qa.b", "axb"));
        assert!(matches("\\\\Q|a", "a"));
    }

    #[test]
    fn patterns_mean_what_they_mean_in_re2() {
        // A pattern, a name that matches, and one that does not.
        for [pattern, matching, other] in [
            [r"a[\w-.]+", "a.eu-1", "a"],
            [r"[\d-z]+", "1-z", "a"],
            [r"[\s-a]", "-", "A"],
            [r"a{|b{,2}|c{01}|d{2}", "dd", "c"],
            [r"[[a]", "a", "b"],
            [r"[]a-]+", "a-", "b"],
            [r"[a&&b~~c]+", "abc", "d"],
            [r"[+--]", "-", "."],
            [r"[^[:digit:]_]", "a", "1"],
            [r"\141\55\x62\x{63}\0?", "a-bc", "141"],
            [r"\pL\p{Lu}\p{^L}[\PL\p{Greek}]", "aB1-", "ab1-"],
            [r"\p{Greek}|\p{Any}{2}", "a.", "a"],
            [r"\<a|b\_", "b_", "a"],
            [r"(?P<1st>a)(?<b>b)(?)(?ii)c(?s-i:d)", "abCd", "abCD"],
        ] {
            let compiled = compile_pattern(pattern).unwrap();
            assert!(compiled.is_match(matching) && !compiled.is_match(other), "{pattern}");
        }
    }

    #[test]
    fn invalid_and_large_patterns_are_refused() {
        let invalid = ["a)(b", "[", "[]", "a\\", "\\p{Alpha}", "\\1", "\\xé", "(?=a)", "[a-\\d]"];
        for pattern in invalid.into_iter().chain(["(a{1000}){1000}", &"a".repeat(4097)]) {
            assert!(compile_pattern(pattern).is_err(), "{pattern}");
        }
    }
}
