//! Explains the mistakes in a text file that its author cannot see in an editor: the encoding, and
//! characters that look like those of ASCII.

use std::io::{self, ErrorKind};

/// Whether `bytes` begin like UTF-16: with its byte order mark, or with ASCII between zeros.
#[must_use]
pub fn is_utf16(bytes: &[u8]) -> bool {
    let has_byte_order_mark = matches!(bytes, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    has_byte_order_mark
        || matches!(bytes, [1..=127, 0, 1..=127, 0, ..] | [0, 1..=127, 0, 1..=127, ..])
}

/// The content of a file as text: UTF-8, or what its byte order mark says. The mark is removed.
///
/// # Errors
/// The content is not valid in that encoding.
pub fn decode_text(bytes: impl AsRef<[u8]>) -> io::Result<String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes.as_ref());
    if !is_malformed {
        return Ok(text.into_owned());
    }
    let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
    let line = valid.split('\n').count();
    let message = format!("line {line} is not valid {}: save the file as UTF-8", encoding.name());
    Err(io::Error::new(ErrorKind::InvalidData, message))
}

/// The number of the line of `text` that has a mistake, and a message.
pub(crate) fn describe_toml_error(text: &str, error: &toml::de::Error) -> (usize, String) {
    let text_before = error.span().map_or("", |span| &text[..span.start]);
    let line = text_before.split('\n').count();
    let lookalike = text.lines().nth(line - 1).and_then(describe_lookalike);
    (line, lookalike.unwrap_or_else(|| error.message().to_owned()))
}

/// Describes the first character of a line of TOML that is invisible, or only looks like a space or
/// a quote. Strings and comments may contain such characters.
#[must_use]
pub fn describe_lookalike(line: &str) -> Option<String> {
    let mut open_quote = None;
    for (column, character) in (1_usize..).zip(line.trim_start_matches('\u{feff}').chars()) {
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
