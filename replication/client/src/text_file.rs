//! Decodes the text that users save, and explains characters that only look like those of ASCII.
//!
//! Invariants
//!  TEXT-1. Only a byte order mark selects an encoding, and no character is replaced.
//!          Test: `a_stream_is_decoded_by_its_mark`.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read};

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

/// Maximum size of one read from a stream.
const CHUNK_BYTES: usize = 256 << 10;
/// The length of the longest byte order mark.
const MARK_BYTES_MAX: usize = 3;

/// The content of a file as text: UTF-8, or what its byte order mark says. The mark is removed.
///
/// # Errors
/// The content is not valid in that encoding.
pub fn decode_text(bytes: impl AsRef<[u8]>) -> io::Result<String> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes.as_ref());
    if !is_malformed {
        return Ok(text.into_owned());
    }
    let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
    Err(malformed(valid.split('\n').count(), encoding))
}

/// Like [`decode_text`], where only UTF-8 is allowed. It copies nothing.
///
/// # Errors
/// The content has another encoding.
pub fn decode_utf8(bytes: &[u8]) -> Result<&str, String> {
    let (encoding, mark_bytes) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    if encoding != UTF_8 {
        return Err(format!("it is encoded as {}: save it as UTF-8", encoding.name()));
    }
    str::from_utf8(&bytes[mark_bytes..])
        .map_err(|_| "it is not valid UTF-8: save it as UTF-8".to_owned())
}

/// Reads lines as they arrive. Removes a byte order mark, and converts to UTF-8 if the mark says
/// UTF-16. All other bytes stay as they are. Invalid UTF-16 is an error, after the text before it.
pub fn decode_stream(input: impl Read) -> impl Read {
    TextStream { input, step: Step::Mark, ready: VecDeque::new(), line: 1 }
}

fn malformed(line: usize, encoding: &'static Encoding) -> io::Error {
    let message = format!("line {line} is not valid {}: save the file as UTF-8", encoding.name());
    io::Error::new(ErrorKind::InvalidData, message)
}

struct TextStream<R> {
    input: R,
    step: Step,
    /// Bytes that were read or decoded, and not returned yet.
    ready: VecDeque<u8>,
    /// The number of the line that is being decoded.
    line: usize,
}

/// The state of a `TextStream`: what it does when the bytes in `ready` are used up.
enum Step {
    /// Look for a byte order mark.
    Mark,
    /// Pass the input through unchanged.
    Bytes,
    /// Convert the input from UTF-16.
    Decode(Decoder),
    Malformed(&'static Encoding),
    End,
}

impl<R: Read> TextStream<R> {
    /// Reads once, and adds to `bytes`. Returns `true` at the end of the input.
    fn read_chunk(&mut self, bytes: &mut Vec<u8>) -> io::Result<bool> {
        let start = bytes.len();
        bytes.resize(start + CHUNK_BYTES, 0);
        let length = loop {
            match self.input.read(&mut bytes[start..]) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        bytes.truncate(start + length);
        Ok(length == 0)
    }

    fn read_mark(&mut self) -> io::Result<()> {
        let mut start = Vec::new();
        let mut has_ended = false;
        // A short first line must not wait for the second.
        while !has_ended && start.len() < MARK_BYTES_MAX && !start.contains(&b'\n') {
            has_ended = self.read_chunk(&mut start)?;
        }
        let (encoding, mark_bytes) = Encoding::for_bom(&start).unwrap_or((UTF_8, 0));
        start.drain(..mark_bytes);
        if encoding == UTF_8 {
            self.ready = start.into();
            self.step = if has_ended { Step::End } else { Step::Bytes };
        } else {
            self.step = Step::Decode(encoding.new_decoder_without_bom_handling());
            self.decode(&start, has_ended);
        }
        Ok(())
    }

    fn decode(&mut self, bytes: &[u8], is_last: bool) {
        let Step::Decode(decoder) = &mut self.step else { return };
        let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
        let mut text = String::with_capacity(capacity.expect("a chunk is short"));
        let (result, _) = decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
        if result != DecoderResult::InputEmpty {
            self.step = Step::Malformed(decoder.encoding());
        } else if is_last {
            self.step = Step::End;
        }
        self.line += text.matches('\n').count();
        self.ready = text.into_bytes().into();
    }
}

impl<R: Read> Read for TextStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.ready.is_empty() {
            match self.step {
                Step::Mark => self.read_mark()?,
                Step::Bytes => return self.input.read(buffer),
                Step::Decode(_) => {
                    let mut chunk = Vec::new();
                    let has_ended = self.read_chunk(&mut chunk)?;
                    self.decode(&chunk, has_ended);
                }
                Step::Malformed(encoding) => return Err(malformed(self.line, encoding)),
                Step::End => return Ok(0),
            }
        }
        self.ready.read(buffer)
    }
}

/// The number of the line of `text` that has a mistake, and a message.
pub fn describe_toml_error(text: &str, error: &toml::de::Error) -> (usize, String) {
    let text_before = error.span().map_or("", |span| &text[..span.start]);
    let line = text_before.split('\n').count();
    let lookalike = text.lines().nth(line - 1).and_then(describe_lookalike);
    (line, lookalike.unwrap_or_else(|| error.message().to_owned()))
}

/// Describes the first character of a line of TOML that is invisible, or only looks like a space or
/// a quote. Strings and comments may contain such characters.
#[must_use]
pub fn describe_lookalike(line: &str) -> Option<String> {
    // TOML allows this byte nowhere.
    if line.contains('\0') {
        let text = "it has a zero byte, as in UTF-16 without a byte order mark: save the file as \
                    UTF-8";
        return Some(text.to_owned());
    }
    let mut open_quote = None;
    for (column, character) in (1_usize..).zip(line.chars()) {
        if open_quote.is_some() {
            open_quote = open_quote.filter(|quote| *quote != character);
            continue;
        }
        let (name, advice) = match character {
            '#' => return None,
            '"' | '\'' => {
                open_quote = Some(character);
                continue;
            }
            '\u{a0}' | '\u{202f}' => ("a no-break space", "replace it with a plain space"),
            '\u{2018}'..='\u{201f}' => ("a typographic quote", "replace it with \""),
            '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
                ("an invisible character", "remove it")
            }
            _ if character.is_whitespace() && !character.is_ascii() => {
                ("a Unicode space", "replace it with a plain space")
            }
            _ => continue,
        };
        let code = u32::from(character);
        return Some(format!("column {column} has {name} (U+{code:04X}); {advice}"));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one byte with each read, and fails where a pipe would wait.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if self.0.is_empty() {
                return Err(ErrorKind::WouldBlock.into());
            }
            self.0.read(&mut buffer[..1])
        }
    }

    fn read_all(input: impl Read) -> (Vec<u8>, io::Result<usize>) {
        let mut text = Vec::new();
        let result = decode_stream(input).read_to_end(&mut text);
        (text, result)
    }

    #[test]
    fn a_stream_is_decoded_by_its_mark() {
        for (bytes, expected) in [
            (&b""[..], &b""[..]),
            (b"\n", b"\n"),
            (b"a\n", b"a\n"),
            (b"a\0\n\0M\xfcller\n", b"a\0\n\0M\xfcller\n"),
            (b"\xef\xbb\xbfa\n\xfc\n", b"a\n\xfc\n"),
            (b"\xff\xfe", b""),
            (b"\xff\xfe\n\x01\x3d\xd8\0\xde\n\0", "\u{10a}\u{1f600}\n".as_bytes()),
            (b"\xfe\xff\0\xfc\0\n", "\u{fc}\n".as_bytes()),
        ] {
            let (text, result) = read_all(bytes);
            assert!(text == expected && result.is_ok(), "{bytes:?}: {text:?} {result:?}");
            assert_eq!(read_all(Trickle(bytes)).0, expected, "{bytes:?}");
        }
        assert_eq!(read_all(&b"\xef\xbb"[..]).0, b"\xef\xbb");
    }

    #[test]
    fn invalid_utf16_ends_a_stream_after_the_valid_text() {
        for bytes in [&b"\xff\xfea\0\n\0b"[..], b"\xff\xfea\0\n\0\0\xdcb\0\n\0"] {
            let (text, result) = read_all(bytes);
            assert_eq!(text, b"a\n");
            let message = "line 2 is not valid UTF-16LE: save the file as UTF-8";
            assert_eq!(result.unwrap_err().to_string(), message);
            assert_eq!(decode_text(bytes).unwrap_err().to_string(), message);
        }
    }
}
